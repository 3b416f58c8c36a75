"""Reads the test cluster, for scripts whose arguments are the directory of node.sh and the API server's address."""

import contextlib
import http.client
import json
import ssl
import sys
from typing import Any

ADDRESS = sys.argv[2]
tls = ssl.create_default_context(cafile=f"{sys.argv[1]}/ca.crt")
# The test CA has no key usage extension, which Python 3.13 would require.
tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
tls.load_cert_chain(f"{sys.argv[1]}/admin.crt", f"{sys.argv[1]}/admin.key")


def list_objects(path: str) -> Any:
    """Queries the API server directly: on a busy machine, starting kubectl takes so long that queries pile up."""
    with contextlib.closing(http.client.HTTPSConnection(ADDRESS, 443, context=tls, timeout=5)) as api:
        api.request("GET", path)
        return json.load(api.getresponse())["items"]
