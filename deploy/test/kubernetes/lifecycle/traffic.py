#!/usr/bin/env python3
"""Mutual TLS traffic through the Service `backend`. Each request uses a new handshake, and is never retried.

traffic.py serve NAME    responds with NAME, using the files of the sidecar
traffic.py loop NAME     sends ten requests a second, using the files of the sidecar
traffic.py once NAME     fetches an SVID itself, and sends one request

Clients append `ok NAME BACKEND` or `failed NAME ERROR` to a file on the host, which outlives their pods.
"""

import os
import pathlib
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time

PORT = 8443
PEER = ("URI", "spiffe://example.org/ns/shop/sa/default")
SIDECAR_FILES = ("/tls/combined.pem", "/tls/combined.pem", "/tls/bundle.pem")


def handshake(connection: socket.socket, files: tuple[str, str, str], *, is_server: bool) -> ssl.SSLSocket:
    """Authenticates both sides with the current contents of the files."""
    chain, key, bundle = files
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    # OpenSSL opens the certificate and the key separately, so a renewal in between would cause a mismatch.
    with tempfile.NamedTemporaryFile() as snapshot:
        snapshot.write(b"".join(pathlib.Path(path).read_bytes() for path in {chain, key}))
        snapshot.flush()
        context.load_cert_chain(snapshot.name)
    context.load_verify_locations(bundle)
    secured = context.wrap_socket(connection, server_side=is_server)
    names = (secured.getpeercert() or {}).get("subjectAltName", ())
    if PEER not in names:
        raise ConnectionError(f"unexpected peer: {names}")
    return secured


def respond(connection: socket.socket, name: str) -> None:
    try:
        with connection, handshake(connection, SIDECAR_FILES, is_server=True) as secured:
            secured.sendall(name.encode())
    except (ssl.SSLEOFError, ConnectionResetError):
        # The readiness probe only connects. A real client records its own failure.
        pass


def record(line: str) -> None:
    with open("/requests", "a") as requests:
        requests.write(f"{line}\n")


def request(name: str, files: tuple[str, str, str]) -> None:
    try:
        with (
            socket.create_connection((os.environ["BACKEND_SERVICE_HOST"], PORT), timeout=20) as connection,
            handshake(connection, files, is_server=False) as secured,
        ):
            backend = secured.recv(100).decode()
        record(f"ok {name} {backend}" if backend else f"failed {name} empty response")
    except OSError as error:
        record(f"failed {name} {error!r}")


def main(mode: str, name: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    if mode == "serve":
        with socket.create_server(("", PORT)) as listener:
            while True:
                threading.Thread(target=respond, args=[listener.accept()[0], name], daemon=True).start()
    while mode == "loop":
        request(name, SIDECAR_FILES)
        time.sleep(0.1)
    directory = tempfile.mkdtemp()
    fetch = subprocess.run(["mintmark", "x509", "fetch", "--write", directory], capture_output=True, text=True, check=False)
    if fetch.returncode:
        record(f"failed {name} {fetch.stderr!r}")
    else:
        request(name, (f"{directory}/svid.0.pem", f"{directory}/svid.0.key", f"{directory}/bundle.0.pem"))


if __name__ == "__main__":
    main(*sys.argv[1:])
