"""Fails if a local HTTPS server resumes sessions, or keeps a busy connection open.

Usage: PORT EXPORT-DIRECTORY requests|stream
"""

import contextlib
import http.client
import os
import socket
import ssl
import sys
import time

PATIENCE_SECONDS = 40
port, directory, traffic = sys.argv[1:]


def context(version: ssl.TLSVersion) -> ssl.SSLContext:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE  # only the server's checks are under test
    tls.maximum_version = version
    tls.load_cert_chain(os.path.realpath(f"{directory}/combined.pem"))
    return tls


def request(connection: ssl.SSLSocket) -> None:
    connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
    response = http.client.HTTPResponse(connection)
    response.begin()
    assert response.read().startswith(b"hello"), response.status


def connect(tls: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    plain = socket.create_connection(("127.0.0.1", int(port)), 10)
    connection = tls.wrap_socket(plain, session=session)
    request(connection)
    return connection


def main() -> None:
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        tls = context(version)
        with connect(tls) as first, connect(tls, first.session) as second:
            assert not second.session_reused, f"resumed with {version.name}"
    deadline = time.monotonic() + PATIENCE_SECONDS
    with connect(context(ssl.TLSVersion.TLSv1_3)) as connection, contextlib.suppress(ConnectionError, ssl.SSLError):
        if traffic == "stream":
            connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nPadding: ")
        while True:
            assert time.monotonic() < deadline, "the connection stays open"
            if traffic == "stream":
                connection.sendall(b"x")
            else:
                request(connection)
            time.sleep(0.2)


main()
