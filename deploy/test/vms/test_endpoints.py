"""On the oldest kernels, two unprivileged servers and an agent run with every sink and listener, and with hidepid=1."""

import hashlib
import json
import unittest

from cluster import DOMAIN, Node, wait_until_healthy
from machine import MINTMARK, Machine, boot, until

CERTIFICATES = """
cd /var/user
export OPENSSL_CONF=/dev/null
new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}"; }
new ca -addext basicConstraints=critical,CA:TRUE
new tls -CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1,IP:127.0.0.2
mkdir archive
chown user tls.key archive
"""

# This continues the `[listen]` table that `init` writes.
SERVER = """
http = "{address}:8080"
audit_tiles = "everything"
# The servers share one emulated processor.
[raft]
heartbeat_interval = "250ms"
election_timeout = "5s"
[settings]
jwt_issuer = "https://127.0.0.1:8443"
[openid]
listen = "{address}:8443"
certificate = "/var/user/tls.pem"
key = "/var/user/tls.key"
[federation]
listen = "{address}:8444"
certificate = "/var/user/tls.pem"
key = "/var/user/tls.key"
[istio]
dns_names = ["ca.example.org"]
clusters.mesh.node_accounts = ["istio-system:ztunnel"]
[backup]
dir = "/var/user/{number}/backups"
recipients = ["{recipient}"]
[audit]
archive = {{ url = "file:///var/user/archive", interval = "5s" }}
file = [{{ path = "/var/user/file-{number}.received" }}]
syslog = [{{ address = "127.0.0.1:{syslog}", ca = "/var/user/ca.pem" }}]
http = [{{ url = "http://127.0.0.1:{http}/webhook" }}]
otlp = [{{ url = "http://127.0.0.1:{http}/otlp/v1/logs" }}]
"""

AGENT = """
probes_address = "127.0.0.1:8090"
broker.socket_path = "/run/broker/broker.sock"
broker.clients = [{{ spiffe_id = "spiffe://example.org/web", workloads = ["/container"], references = ["process"] }}]
csi.kubelet_dir = "/var/kubelet"
workload.docker.socket = "/var/user/docker.sock"
workload.k8s = {{ kubelet = "127.0.0.1:{kubelet}", kubelet_ca = "/var/user/ca.pem", token_path = "/var/kubelet/token" }}
"""

PAGES = {
    "http://127.0.0.1:8080/": "example.org",
    "http://127.0.0.1:8080/live": "",
    "http://127.0.0.1:8080/ready": "",
    "http://127.0.0.1:8080/metrics": "mintmark_",
    "http://127.0.0.1:8080/audit/{log}/checkpoint": "example.org/audit",
    "https://127.0.0.1:8443/.well-known/openid-configuration": "jwks_uri",
    "https://127.0.0.1:8444/": "x509-svid",
    "http://127.0.0.1:8090/ready": "",
    "http://127.0.0.1:8090/metrics": "mintmark_",
}


class Endpoints(unittest.TestCase):
    def test_linux_5_10_with_cgroup_v1(self) -> None:
        self.check("5.10", cgroups=1)

    def test_linux_6_1_with_cgroup_v2(self) -> None:
        self.check("6.1", cgroups=2)

    def check(self, linux: str, cgroups: int) -> None:
        self.machine = self.enterContext(Machine("endpoints", linux, cgroups))
        self.nodes = [Node(self.machine, number, f"127.0.0.{number}") for number in (1, 2)]
        boot(self.machine)
        self.machine.run("mount -o remount,hidepid=1 /proc")
        self.start_cluster()
        self.check_workloads()
        self.check_listeners()
        self.check_sinks()
        wait_until_healthy(self.nodes)

    def start_cluster(self) -> None:
        first = self.nodes[0]
        self.machine.run(CERTIFICATES)
        self.machine.start("env -C /var/user python3 -S /guest/counterparts.py")
        key = json.loads(self.machine.run("mintmark backup keygen /root/backup.key -o json"))
        ports = json.loads(self.eventually("cat /var/user/ports.json"))
        for node in self.nodes:
            node.init_server(first)
            settings = SERVER.format(address=node.address, number=node.number, **key, **ports)
            self.machine.run(f"sed -i '/^admin_socket/r /dev/stdin' {node.configuration('server')} <<'END'{settings}END")
            node.start("server")
            wait_until_healthy(self.nodes[: node.number])
        first.init_agent()
        self.machine.run("mkdir -p /var/kubelet/{plugins_registry,pods}; echo unused >/var/kubelet/token")
        self.machine.append(first.configuration("agent"), AGENT.format(**ports))
        first.start("agent")

    def eventually(self, script: str) -> str:
        def output() -> str:
            self.nodes[0].assert_no_crash()
            return self.machine.run(script)

        return until(script, output)

    def check_workloads(self) -> None:
        node = self.nodes[0]
        container = "c0" * 32
        node.register("container", f"docker:label:id:{container}")
        node.register("web", f"unix:path:{MINTMARK}", f"unix:sha256:{hashlib.sha256(MINTMARK.read_bytes()).hexdigest()}")
        fetch = f"MINTMARK_DIR={node.directories['agent']} mintmark x509 fetch -o json"
        self.assertEqual([svid["spiffe_id"] for svid in json.loads(self.eventually(fetch))], [f"{DOMAIN}/web"])
        self.assertEqual(node.query("jwt fetch --audience db", "agent")[0]["spiffe_id"], f"{DOMAIN}/web")
        groups = {1: f"{{cpu,memory,pids}}/docker/{container}", 2: f"system.slice/docker-{container}.scope"}
        enter = f"for group in /sys/fs/cgroup/{groups[self.machine.cgroups]}; do mkdir -p $group; echo 0 >$group/cgroup.procs; done"
        self.assertIn(f"{DOMAIN}/container", self.machine.run(f"{enter}; echo $BASHPID >/var/user/{container}.pid; {fetch}"))

    def check_listeners(self) -> None:
        log = self.nodes[0].query("audit verify")["origin"].split("/")[-1]
        for url, text in PAGES.items():
            self.assertIn(text, self.eventually(f"curl -fisS --cacert /var/user/ca.pem {url.format(log=log)}"), url)
        self.machine.run("test -S /run/broker/broker.sock; test -S /var/kubelet/plugins_registry/*")

    def check_sinks(self) -> None:
        # A sink sends the second event only after it has confirmed the delivery of the first.
        for name in ("first-event", "second-event"):
            self.nodes[0].register(name, "unix:uid:65534")
            for sink in ("file-1", "syslog", "webhook", "otlp"):
                self.eventually(f"grep -l {name} /var/user/{sink}.received")
        log = self.nodes[0].query("audit verify")
        verify = f"audit verify /var/user/archive --vkey '{log['vkey']}'"
        until("the archive is complete", lambda: self.nodes[0].query(verify)["checked"] >= log["leaves"])
        self.eventually("ls /var/user/*/backups/*")
