"""Fails if a local HTTPS server resumes sessions, or keeps a busy connection open.

Usage: HOST:PORT EXPORT-DIRECTORY requests|stream|download [SESSION-SECONDS]
"""

import contextlib
import http.client
import os
import socket
import ssl
import sys
import time

PATIENCE_SECONDS = 40
address, directory, traffic = sys.argv[1:4]
host, port = address.split(":")
session_seconds = float(sys.argv[4]) if sys.argv[4:] else 0.0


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
    plain = socket.create_connection((host, int(port)), 10)
    connection = tls.wrap_socket(plain, session=session)
    request(connection)
    return connection


def main() -> None:
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        tls = context(version)
        with connect(tls) as connection:
            session = connection.session
        expiry = time.monotonic() + session_seconds
        # Each resumption may renew the session, so follow the chain to its end.
        while True:
            is_expired = time.monotonic() >= expiry
            with connect(tls, session) as connection:
                session = connection.session
                if not connection.session_reused:
                    break
            assert not is_expired, f"resumed with {version.name}"
    deadline = time.monotonic() + PATIENCE_SECONDS
    with connect(context(ssl.TLSVersion.TLSv1_3)) as connection, contextlib.suppress(ConnectionError, ssl.SSLError):
        if traffic == "stream":
            connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nPadding: ")
        elif traffic == "download":
            connection.sendall(b"GET /?rate=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        while True:
            assert time.monotonic() < deadline, "the connection stays open"
            if traffic != "requests":
                connection.sendall(b"x")
            else:
                request(connection)
            time.sleep(0.2)


main()
