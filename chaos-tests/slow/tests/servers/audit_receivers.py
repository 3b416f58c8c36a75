"""Receives leaves as a program of others would: OTLP by its own package, webhooks by the library of Standard Webhooks.

Usage: audit_receivers.py HOST PORT KEY FILE. Writes the leaves that it took to FILE, one on each line. Every receiver is
out of order at first, and the webhook refuses leaf 7 until it has come alone.
"""

import collections
import http.server
import json
import sys
import threading

from opentelemetry.proto.collector.logs.v1 import logs_service_pb2 as otlp
from standardwebhooks import Webhook

host, port, key, path = sys.argv[1:]
out = open(path, "a", buffering=1)
lock = threading.Lock()
asked = collections.Counter()
refused_alone = set()


def of_otlp(body, headers):
    assert headers["content-type"] == "application/x-protobuf"
    request = otlp.ExportLogsServiceRequest.FromString(body)
    for resource in request.resource_logs:
        assert resource.resource.attributes[0].value.string_value == "mintmark"
        for scope in resource.scope_logs:
            for record in scope.log_records:
                assert record.time_unix_nano > 0 and record.severity_number in (9, 13)
                assert record.body.string_value
                values = {one.key: one.value for one in record.attributes}
                assert values["action"].string_value
                yield {"log": values["log"].string_value, "index": values["index"].int_value}


def of_webhook(body, headers):
    leaves = Webhook(key).verify(body, headers)
    indexes = {leaf["index"] for leaf in leaves}
    if 7 in indexes and 7 not in refused_alone:
        if indexes == {7}:
            refused_alone.add(7)
        raise ValueError("this leaf is refused")
    return leaves


READERS = {"/v1/logs": ("otlp", of_otlp), "/mintmark": ("webhook", of_webhook)}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        name, read = READERS[self.path]
        body = self.rfile.read(int(self.headers["content-length"]))
        with lock:
            asked[name] += 1
            if asked[name] == 1:
                self.wfile.write(b"220 mail.example.org ESMTP\r\n")
                return
            if asked[name] == 2:
                self.send_error(503)
                return
            headers = {name.lower(): value for name, value in self.headers.items()}
            try:
                leaves = list(read(body, headers))
            except ValueError as error:
                self.send_error(400, str(error))
                return
            for leaf in leaves:
                out.write(json.dumps({"receiver": name, **leaf}) + "\n")
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


http.server.ThreadingHTTPServer((host, int(port)), Handler).serve_forever()
