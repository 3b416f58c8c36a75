"""Calls a server of any trust domain with what the PyPI `spiffe` package gets, and prints the answer.

usage: spiffe_client.py ADDRESS SPIFFE_ID
"""

import http.client
import ssl
import sys
import tempfile

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from spiffe import SpiffeId, X509Source

address, server_id = sys.argv[1], SpiffeId(sys.argv[2])
with X509Source(timeout_in_seconds=60) as source:
    svid = source.get_x509_context().default_svid
    bundle = source.get_bundle_for_trust_domain(server_id.trust_domain)
if bundle is None:
    sys.exit(f"there is no bundle of {server_id.trust_domain}")

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname = False  # SPIFFE IDs count, not host names
authorities = [one.public_bytes(Encoding.PEM) for one in bundle.x509_authorities]
tls.load_verify_locations(cadata=b"".join(authorities).decode())
with tempfile.NamedTemporaryFile() as file:  # the only way in
    key = svid.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write(key + b"".join(one.public_bytes(Encoding.PEM) for one in svid.cert_chain))
    file.flush()
    tls.load_cert_chain(file.name)

server = http.client.HTTPSConnection(address, context=tls, timeout=10)
server.connect()
names = [name for kind, name in server.sock.getpeercert()["subjectAltName"] if kind == "URI"]
if names != [str(server_id)]:
    sys.exit(f"the server is {names}")
server.request("GET", "/")
print(server.getresponse().read().decode(), end="")
