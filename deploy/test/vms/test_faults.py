"""Three machines with different kernels, each with a server, an agent and a workload, go through an upgrade and faults."""

import hashlib
import json
import os
import re
import time
import unittest
from collections.abc import Sequence
from pathlib import Path

from cluster import Node, wait_until_healthy
from machine import MINTMARK, SUITES, Machine, boot, cut_power, until

RELEASE_0_6 = Path(os.environ["RELEASE_0_6"]).resolve()
KINDS = ("x509", "jwt", "entry")


def results(kind: str, *nodes: Node) -> list[str]:
    return [value for node in nodes for value in re.findall(rf"<{kind} (\S+)>", node.machine.logged())]


def wait_for_service(nodes: Sequence[Node], kinds: Sequence[str] = KINDS, calls: int = 2) -> None:
    """Waits for further successful calls on each node. The first may have started before the fault."""
    targets = {(kind, node): len(results(kind, node)) + calls for kind in kinds for node in nodes}
    until(f"calls succeed: {kinds}", lambda: all(len(results(*key)) >= count for key, count in targets.items()))


def connect(node: Node) -> None:
    node.machine.run(f"ip address add {node.address}/24 dev eth0; ip link set eth0 up")


def start_workload(node: Node) -> None:
    until("the agent serves an SVID", lambda: node.query("x509 fetch", "agent"))
    node.machine.run("touch /run/working")
    node.pids["workload"] = node.machine.start(f"/guest/workload {node.directories['agent']} {node.directories['server']}")


def stop_workload(node: Node) -> None:
    node.machine.run("rm /run/working")
    node.machine.wait(node.pids.pop("workload"))


def restore_power(*nodes: Node) -> None:
    boot(*(node.machine for node in nodes))
    for node in nodes:
        connect(node)
        node.start("server")
        node.start("agent")
    for node in nodes:
        start_workload(node)


class Disk(unittest.TestCase):
    def test_a_power_cut_loses_a_completed_write_unless_it_was_flushed(self) -> None:
        machine = self.enterContext(Machine("disk", "5.10"))
        boot(machine)
        machine.run("sync")
        write = "dd of=/dev/vda bs=4096 oflag=direct conv=sync"
        machine.run(f"echo flushed | {write},fsync; echo unflushed | {write}")
        self.assertEqual(machine.run("dd if=/dev/vda bs=4096 count=1 iflag=direct | head -n 1"), "unflushed")
        cut_power(machine)
        with machine.disk.open("rb") as disk:
            self.assertEqual(disk.readline(), b"flushed\n")


class ThreeKernels(unittest.TestCase):
    def setUp(self) -> None:
        machines = [self.enterContext(Machine("faults", linux, shares=[RELEASE_0_6.parent])) for linux in SUITES]
        self.nodes = [Node(machine, number, f"192.0.2.{number}") for number, machine in enumerate(machines, 1)]
        boot(*machines)
        for node in self.nodes:
            connect(node)
            node.machine.install(RELEASE_0_6)
            node.init_server(self.nodes[0])
            node.start("server")
            self.leader = wait_until_healthy(self.nodes[: node.number])
        for node in self.nodes:
            node.init_agent()
            node.register(f"web-{node.number}", "unix:uid:0")
            node.start("agent")
        for node in self.nodes:
            start_workload(node)
        wait_for_service(self.nodes)

    def others(self, excluded: Node) -> list[Node]:
        return [node for node in self.nodes if node is not excluded]

    def test_workloads_are_served_and_nothing_acknowledged_is_lost(self) -> None:
        for event in (self.upgrade, self.degrade_network, self.pause_leader, self.cut_leader, self.cut_all):
            event()
            self.leader = wait_until_healthy(self.nodes)
            wait_for_service(self.nodes)
            counts = {name: len(results(name, *self.nodes)) for kind in KINDS for name in (kind, f"no-{kind}")}
            print(f"after {event.__name__}: {counts}", flush=True)
        for node in self.nodes:
            stop_workload(node)
        for node in self.nodes:
            self.assert_nothing_lost(node)
        self.assertEqual(results("no-x509", *self.nodes), [])

    def upgrade(self) -> None:
        self.assertRegex(self.leader.query("cluster status")["version"], r"^0\.6\.")
        for node in self.nodes:
            node.stop("server")
            node.machine.install(MINTMARK)
            wait_for_service([node], ["jwt"])
            node.start("server")
            wait_until_healthy(self.nodes)
        for node in self.nodes:
            # Without systemd, nothing holds the socket during the restart.
            stop_workload(node)
            node.stop("agent")
            node.start("agent")
            start_workload(node)
        self.leader.query("cluster finish-upgrade")
        self.assertGreater(self.leader.query("cluster status")["format"], 9)

    def degrade_network(self) -> None:
        for node in self.nodes:
            node.machine.run("tc qdisc add dev eth0 root netem delay 150ms 20ms loss 5%")
        wait_for_service(self.nodes, calls=8)
        for node in self.nodes:
            self.assertRegex(node.machine.run("tc -s qdisc show dev eth0; tc qdisc delete dev eth0 root"), r"dropped [1-9]")

    def pause_leader(self) -> None:
        self.leader.machine.pause()
        # Long enough for its clock to fall behind by more than the cluster tolerates.
        time.sleep(10)
        wait_for_service(self.others(self.leader))
        self.leader.machine.resume()
        until("the server notices its clock", lambda: "clock_skewed" in str(self.leader.query("cluster status")["members"]))
        wait_for_service([self.leader], ["x509"])
        self.leader.machine.set_clock()

    def cut_leader(self) -> None:
        self.leader.register("before-leader-cut", "unix:uid:65534")
        cut_power(self.leader.machine)
        wait_for_service(self.others(self.leader))
        restore_power(self.leader)

    def cut_all(self) -> None:
        """No server can repair another, so only flushed writes survive."""
        self.leader.register("before-outage", "unix:uid:65534")
        cut_power(*(node.machine for node in self.nodes))
        restore_power(*self.nodes)

    def assert_nothing_lost(self, node: Node) -> None:
        entries = {entry["id"] for entry in node.query("entry list")}
        self.assertEqual({"before-leader-cut", "before-outage", *results("entry", *self.nodes)} - entries, set())
        events = node.machine.run(f"MINTMARK_DIR={node.directories['server']} mintmark audit list -o json")
        issuances = [json.loads(line).get("issuance", {}) for line in events.splitlines()]
        self.assertEqual(set(results("x509", *self.nodes)) - {issuance.get("serial") for issuance in issuances}, set())
        hashes = {hashlib.sha256(token.rpartition(".")[0].encode()).hexdigest() for token in results("jwt", *self.nodes)}
        self.assertEqual(hashes - {issuance.get("svid_hash") for issuance in issuances}, set())
        self.assertTrue(node.query("audit verify")["valid"])
        self.assertEqual(node.query("cluster status")["differing_members"], 0)
