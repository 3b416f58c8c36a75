"""The alert rules in a real Prometheus, during outages of real daemons: the right alerts fire, and no others.

Only the rules' durations are shortened. `alerts_test.yaml` tests them at their real length.
"""

import ctypes
import glob
import os
import re
import subprocess
import time
import unittest
from collections.abc import Callable

from real import MINTMARK, Site, get, require_namespaces, run, until
from test_monitoring import RULES, Prometheus

# The length of a rule's minute, in seconds.
MINUTE = 6
CLONE_NEWNET = 0x40000000
FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"
SERVERS = ["server-1", "server-2", "server-3"]
# Each daemon runs in its own group, by which the firewall recognises its packets.
GROUPS = {name: 61000 + index for index, name in enumerate([*SERVERS, "a", "b"])}
# These are correct whatever the outage: there is no backup, and this machine's disk may be nearly full.
UNRELATED = "MintmarkNoBackup|MintmarkDiskNearlyFull"


def shortened(rules: str) -> str:
    seconds = {"m": MINUTE, "h": 60 * MINUTE}
    return re.sub(r"(for: |offset |\[)(\d+)([mh])\b", lambda found: f"{found[1]}{int(found[2]) * seconds[found[3]]}s", rules)


class Outages(unittest.TestCase):
    def setUp(self):
        self.enter_private_network()
        self.site = self.enterContext(Site())
        endpoints = self.site.cluster("--x509-svid-ttl", "1h")
        self.addresses = {server["name"]: server["http"] for server in endpoints["servers"]}
        # `dev` only creates the cluster, because it would restart the servers that a test stops.
        self.stop("dev")
        self.start(*SERVERS)
        self.wait_until_ready(*SERVERS)
        self.site.mintmark("agent", "evict", self.site.mintmark("agent", "list", "-o", "name").strip())
        self.addresses |= {name: self.site.agent(name, group=GROUPS[name]) for name in "ab"}
        rules = self.site.folder / "alerts.yaml"
        rules.write_text(shortened((RULES / "alerts.yaml").read_text()))
        jobs = {"mintmark-server": SERVERS, "mintmark-agent": "ab"}
        self.prometheus = Prometheus(self.site, {job: [self.addresses[name] for name in jobs[job]] for job in jobs}, rules)
        until("all daemons are scraped", lambda: self.prometheus.values("sum(up)") == [5])

    def enter_private_network(self) -> None:
        require_namespaces()
        libc = ctypes.CDLL(None)
        outside = self.enterContext(open("/proc/thread-self/ns/net"))
        self.assertEqual(libc.unshare(CLONE_NEWNET), 0)
        self.addCleanup(libc.setns, outside.fileno(), CLONE_NEWNET)
        run("ip", "link", "set", "lo", "up")

    def start(self, *names: str, **environment: str) -> None:
        for name in names:
            role = "server" if name in SERVERS else "agent"
            directory = self.site.directory / "config" if name in SERVERS else self.site.folder
            self.site.start(name, MINTMARK, role, "run", "--config", directory / f"{name}.toml",
                            group=GROUPS[name], env={**os.environ, **environment})

    def stop(self, *names: str) -> None:
        for name in names:
            self.site.processes[name].terminate()
            self.site.processes[name].wait()

    def wait_until_ready(self, *names: str) -> None:
        until(f"{names} are ready", lambda: all(get(f"{self.addresses[name]}/ready") for name in names))

    def crash(self, name: str) -> None:
        self.site.processes[name].kill()
        # The RestartSec of the systemd units.
        time.sleep(2)
        self.start(name)
        self.wait_until_ready(name)

    def cut_off(self, name: str) -> None:
        """Drops everything that a daemon sends, except its metrics."""
        rule = f"meta skgid {GROUPS[name]} tcp sport != {self.addresses[name].split(':')[1]} drop"
        run("nft", f"add table ip outage; add chain ip outage out {{ type filter hook output priority 0; }}; add rule ip outage out {rule}")

    def leader(self) -> str | None:
        return next((name for name in SERVERS if "\nmintmark_raft_is_leader 1" in (get(f"{self.addresses[name]}/metrics") or "")), None)

    def alerts(self, state: str = ".*", window: str = "") -> set[str]:
        """Alerts in a form such as `Down server-1`."""
        query = f'ALERTS{{alertstate=~"{state}", alertname!~"{UNRELATED}"}}{window}'
        names = {address: name for name, address in self.addresses.items()}
        found = [series["metric"] for series in until(query, lambda: self.prometheus.ask("query", query=query))["result"]]
        return {f"{labels['alertname'].removeprefix('Mintmark')} {names.get(labels.get('instance'), '')}".strip() for labels in found}

    def expect(self, *alerts: str, repeating: Callable[[], object] = lambda: None, optional: tuple[str, ...] = ()) -> None:
        """Waits until these alerts fire and no other is pending, then checks that no other has ever fired."""
        def are_firing() -> bool:
            repeating()
            time.sleep(2)
            return self.alerts("firing") >= set(alerts)

        try:
            until(f"{alerts} fire", are_firing)
            until("no other alert is pending", lambda: self.alerts("pending") <= set(optional))
        finally:
            self.assertEqual(self.alerts("firing", "[1h]") - set(optional), set(alerts))

    def expect_recovery(self) -> None:
        until("all alerts are resolved", lambda: not self.alerts())

    def on_node(self, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "SPIFFE_ENDPOINT_SOCKET": f"unix://{self.site.folder}/{name}/public/api.sock"}
        return subprocess.run([MINTMARK, *arguments], env=environment, capture_output=True, text=True, check=False)

    def test_a_rolling_restart_raises_no_alert(self):
        for name in self.addresses:
            self.stop(name)
            until("the restart is noticed", lambda: f"Down {name}" in self.alerts("pending"))
            self.start(name)
            self.wait_until_ready(name)
            self.on_node("a", "jwt", "fetch", "--audience", name).check_returncode()
        self.expect()

    def test_a_leader_that_always_crashes(self):
        # Elections decide which of the servers crash often enough.
        looping = tuple(f"CrashLooping {name}" for name in SERVERS)
        self.expect("LeaderUnstable", repeating=lambda: self.crash(until("a leader", self.leader)), optional=looping)

    def test_a_follower_in_a_crash_loop(self):
        follower = min(set(SERVERS) - {self.leader()})
        self.expect(f"CrashLooping {follower}", repeating=lambda: self.crash(follower))

    def test_an_agent_in_a_crash_loop(self):
        self.expect("CrashLooping a", repeating=lambda: self.crash("a"))

    def test_a_cut_off_node(self):
        self.cut_off("a")
        self.expect("AgentDisconnected a")
        self.assertIn("no server has been reachable", self.on_node("a", "doctor", "--config", f"{self.site.folder}/a.toml").stdout)
        run("nft", "delete table ip outage")
        self.expect_recovery()

    def test_all_agents_stopped(self):
        self.stop("a", "b")
        self.expect("AllAgentsMissing", "AgentsMissing", "Down a", "Down b")

    def test_a_cut_off_leader(self):
        leader = until("a leader", self.leader)
        self.cut_off(leader)
        self.expect(f"QuorumLost {leader}")

    def test_a_lost_quorum(self):
        self.stop("server-2", "server-3")
        self.expect("QuorumLost server-1", "Down server-2", "Down server-3")
        self.start("server-2", "server-3")
        self.expect_recovery()

    def test_a_server_that_starts_without_a_quorum(self):
        self.stop(*SERVERS)
        self.start("server-1")
        self.expect("QuorumLost server-1", "Down server-2", "Down server-3", "AgentDisconnected a", "AgentDisconnected b")

    def test_a_ca_file_that_expires_in_three_weeks(self):
        certificate = self.site.folder / "ca.pem"
        create = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=ca", "-days", "365",
                  "-keyout", self.site.folder / "ca.key", "-out", certificate]
        [library] = glob.glob(FAKETIME)
        run("env", f"LD_PRELOAD={library}", "FAKETIME=-344d", *create)
        self.stop("server-3", "a")
        self.start("server-3", "a", SSL_CERT_FILE=str(certificate))
        self.expect("CredentialExpiring server-3", "CredentialExpiring a")
        run(*create)
        self.expect_recovery()

    def test_a_wrong_clock(self):
        [library] = glob.glob(FAKETIME)
        self.stop("server-3")
        self.start("server-3", LD_PRELOAD=library, FAKETIME="+30", FAKETIME_DONT_FAKE_MONOTONIC="1")
        self.expect("ClockWrong server-3")


if __name__ == "__main__":
    unittest.main()
