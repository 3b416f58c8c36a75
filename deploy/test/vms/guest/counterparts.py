"""Receivers for the audit sinks, and stand-ins for Docker and the kubelet. All files are in the working directory."""

import json
import ssl
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer, ThreadingUnixStreamServer
from threading import Thread

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain("tls.pem", "tls.key")


def record(sink: str, data: bytes) -> None:
    with open(f"{sink}.received", "ab") as file:
        file.write(data)


class Syslog(BaseRequestHandler):
    def handle(self) -> None:
        with TLS.wrap_socket(self.request, server_side=True) as stream:
            while data := stream.recv(65536):
                record("syslog", data)
            stream.unwrap()


class Http(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        record(self.path.split("/")[1], self.rfile.read(int(self.headers["Content-Length"])))
        self.respond(b"")

    def do_GET(self) -> None:
        """Responds to Docker's `/_ping` and `/containers/ID/json`."""
        container = self.path.split("/")[-2]
        pid = int(Path(f"{container}.pid").read_text()) if container else 0
        self.respond(json.dumps({"State": {"Pid": pid}, "Config": {"Labels": {"id": container}}}).encode())

    def respond(self, body: bytes) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Kubelet(Http):
    def do_GET(self) -> None:
        self.respond(b'{"kind": "PodList", "items": []}')


servers = {handler.__name__.lower(): ThreadingTCPServer(("127.0.0.1", 0), handler) for handler in (Syslog, Http, Kubelet)}
servers["kubelet"].socket = TLS.wrap_socket(servers["kubelet"].socket, server_side=True)
for server in servers.values():
    Thread(target=server.serve_forever).start()
docker = ThreadingUnixStreamServer("docker.sock", Http)
Path("ports.json").write_text(json.dumps({name: server.server_address[1] for name, server in servers.items()}))
docker.serve_forever()
