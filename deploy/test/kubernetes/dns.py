"""A name server for the pods of a test. It resolves Services, and the pods of headless Services.

    dns.py FOLDER ADDRESS
"""

import contextlib
import functools
import http.client
import ipaddress
import socket
import struct
import time

from api import ADDRESS, list_objects

# A and AAAA, by IP version.
RECORD_TYPES = {4: 1, 6: 28}


@functools.lru_cache(maxsize=1)
def addresses(second):
    """The addresses of every name, looked up once in a second."""
    found = {}
    for one in list_objects("/api/v1/services"):
        if one["spec"]["clusterIP"] != "None":
            found["{name}.{namespace}.svc.cluster.local".format(**one["metadata"])] = one["spec"]["clusterIPs"]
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
    record_type = int.from_bytes(query[at + 1:at + 3])
    given = [one.packed for one in map(ipaddress.ip_address, found) if RECORD_TYPES[one.version] == record_type]
    header = query[:2] + struct.pack(">5H", 0x8580 if found else 0x8583, 1, len(given), 0, 0)
    return header + query[12:at + 5] + b"".join(struct.pack(">3HIH", 0xC00C, record_type, 1, 1, len(one)) + one for one in given)


with socket.socket(socket.AF_INET6 if ":" in ADDRESS else socket.AF_INET, socket.SOCK_DGRAM) as server:
    server.bind((ADDRESS, 53))
    while True:
        asked, client = server.recvfrom(512)
        # A client retries if it gets no response. Sending fails if its pod was deleted in the meantime.
        with contextlib.suppress(KeyError, OSError, http.client.HTTPException):
            server.sendto(answer(asked), client)
