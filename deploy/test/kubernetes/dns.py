"""A name server for the pods of a test. It resolves Services, and the pods of headless Services.

    dns.py FOLDER    the directory with the certificates of node.sh
"""

import contextlib
import functools
import http.client
import json
import socket
import ssl
import struct
import sys
import time
from typing import Any

tls = ssl.create_default_context(cafile=f"{sys.argv[1]}/ca.crt")
# The test CA has no key usage extension, which Python 3.13 would require.
tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
tls.load_cert_chain(f"{sys.argv[1]}/admin.crt", f"{sys.argv[1]}/admin.key")


def list_objects(path: str) -> Any:
    """Queries the API server directly: on a busy machine, starting kubectl takes so long that queries pile up."""
    with contextlib.closing(http.client.HTTPSConnection("10.99.0.1", context=tls, timeout=5)) as api:
        api.request("GET", path)
        return json.load(api.getresponse())["items"]


@functools.lru_cache(maxsize=1)
def addresses(second):
    """The addresses of every name, looked up once in a second."""
    found = {}
    for one in list_objects("/api/v1/services"):
        if (address := one["spec"]["clusterIP"]) != "None":
            found["{name}.{namespace}.svc.cluster.local".format(**one["metadata"])] = [address]
    for one in list_objects("/apis/discovery.k8s.io/v1/endpointslices"):
        about = one["metadata"]
        if "service.kubernetes.io/headless" not in about["labels"]:
            continue
        service = f"{about['labels'].get('kubernetes.io/service-name')}.{about['namespace']}.svc.cluster.local"
        for endpoint in one["endpoints"] or ():
            if endpoint["conditions"]["ready"]:
                for name in (service, f"{endpoint.get('hostname')}.{service}"):
                    found.setdefault(name, []).extend(endpoint["addresses"])
    return found


def answer(query):
    """The answer to a query: after 12 bytes come the labels of the name, a zero, the type and the class."""
    labels, at = [], 12
    while length := query[at]:
        labels.append(query[at + 1:at + 1 + length].decode().lower())
        at += 1 + length
    found = addresses(int(time.monotonic())).get(".".join(labels), [])
    # There are only addresses of IPv4, which are type 1.
    given = found if query[at + 1:at + 3] == b"\0\1" else []
    header = query[:2] + struct.pack(">5H", 0x8580 if found else 0x8583, 1, len(given), 0, 0)
    return header + query[12:at + 5] + b"".join(b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(one) for one in given)


with socket.socket(type=socket.SOCK_DGRAM) as server:
    server.bind(("10.99.0.1", 53))
    while True:
        asked, client = server.recvfrom(512)
        # A client retries if it gets no response. Sending fails if its pod was deleted in the meantime.
        with contextlib.suppress(KeyError, OSError):
            server.sendto(answer(asked), client)
