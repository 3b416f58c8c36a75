"""A pod that talks by mTLS all the time: it answers another pod, and asks it again and again, each time with a new handshake.

    mtls.py FOLDER OTHER-POD            with what the agent gives, which is kept in the folder
    mtls.py FOLDER OTHER-POD BUNDLE     with credentials.pem in the folder and a trust bundle, which the kubelet writes
"""

import contextlib
import pathlib
import socket
import ssl
import subprocess
import sys
import threading
import time

PORT = 8443
folder, other = pathlib.Path(sys.argv[1]), sys.argv[2]
has_agent = len(sys.argv) == 3
if has_agent:
    chain, key, bundle = folder / "svid.0.pem", folder / "svid.0.key", folder / "bundle.0.pem"
else:
    chain, key, bundle = folder / "credentials.pem", None, sys.argv[3]


def context(protocol):
    """Who this pod is, and whom it trusts, as its files say now."""
    while True:
        made = ssl.SSLContext(protocol)
        made.check_hostname = False
        made.verify_mode = ssl.CERT_REQUIRED
        try:
            made.load_cert_chain(chain, key)
            made.load_verify_locations(bundle)
            return made
        except OSError:
            # The files are not there yet, or are just being replaced.
            time.sleep(0.01)


def answer(connection):
    # Whoever asks counts what fails.
    with contextlib.suppress(OSError), context(ssl.PROTOCOL_TLS_SERVER).wrap_socket(connection, server_side=True) as secured:
        secured.sendall(secured.recv(1))


def serve():
    with socket.create_server(("", PORT)) as listener:
        while True:
            threading.Thread(target=answer, args=[listener.accept()[0]], daemon=True).start()


def find(pod):
    """The address of a pod, once it has one: later, only handshakes can fail."""
    while True:
        try:
            return socket.gethostbyname(pod)
        except OSError:
            time.sleep(0.2)


def ask(address):
    connection = socket.create_connection((address, PORT), timeout=20)
    with context(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection) as secured:
        secured.sendall(b"?")
        # A server that refuses the certificate says so only now.
        if not secured.recv(1):
            raise ConnectionError("the other pod ended the connection")


if has_agent:
    subprocess.Popen(["mintmark", "x509", "fetch", "--watch", "--write", folder], stdout=subprocess.DEVNULL)
threading.Thread(target=serve, daemon=True).start()
address = find(other)
done = failed = told = 0
while True:
    try:
        ask(address)
        done += 1
    except OSError as error:
        # Until the first answer, the other pod may still be starting. A certificate that is refused counts even then.
        if done or not isinstance(error, (ConnectionRefusedError, TimeoutError)):
            failed += 1
            print(f"failed: {error!r}", flush=True)
    if time.monotonic() > told + 1:
        told = time.monotonic()
        print(f"{done} handshakes, {failed} failed", flush=True)
    time.sleep(0.1)
