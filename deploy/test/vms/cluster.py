"""Servers and agents in guests, set up with the commands of the guides. Servers run without root."""

import json
from collections.abc import Sequence
from typing import Any

from machine import Machine, until

DOMAIN = "spiffe://example.org"
UNPRIVILEGED = "setpriv --reuid 1000 --regid 1000 --clear-groups env HOME=/var/user"


class Node:
    def __init__(self, machine: Machine, number: int, address: str) -> None:
        self.machine = machine
        self.number = number
        self.address = address
        self.directories = {"server": f"/var/user/{number}", "agent": "/var/agent"}
        self.pids: dict[str, int] = {}

    def query(self, arguments: str, daemon: str = "server") -> Any:
        return json.loads(self.machine.run(f"MINTMARK_DIR={self.directories[daemon]} mintmark {arguments} -o json"))

    def configuration(self, daemon: str) -> str:
        return f"{self.directories[daemon]}/{daemon}.toml"

    def start(self, daemon: str) -> None:
        user = UNPRIVILEGED if daemon == "server" else ""
        self.pids[daemon] = self.machine.start(f"{user} mintmark {daemon} run --config {self.configuration(daemon)}")

    def stop(self, daemon: str) -> None:
        self.machine.run(f"kill {self.pids[daemon]}")
        self.machine.wait(self.pids.pop(daemon))

    def assert_no_crash(self) -> None:
        panics = [line for line in self.machine.logged().splitlines() if "panic" in line]
        assert not panics, panics
        for daemon, pid in self.pids.items():
            assert self.machine.run(f"readlink /proc/{pid}/exe || true"), f"the {daemon} exited; see {self.machine.log}"

    def init_server(self, founder: "Node") -> None:
        flags = f"--dir {self.directories['server']} --name {self.number} --address {self.address}"
        if founder is not self:
            token = founder.query("token server")
            flags += f" --join {founder.address}:8081 --pin {token['pin']} --token {token['token']}"
        self.machine.run(f"{UNPRIVILEGED} mintmark init --only-write --trust-domain example.org {flags}")

    def init_agent(self) -> None:
        token = self.query(f"token create --spiffe-id {DOMAIN}/node/{self.number}")
        flags = f"--dir {self.directories['agent']} --server {self.address}:8081 --pin {token['pin']} --token {token['token']}"
        self.machine.run(f"mintmark agent init --only-write --trust-domain example.org {flags}")

    def register(self, name: str, *selectors: str) -> None:
        flags = " ".join(f"--selector '{selector}'" for selector in selectors)
        self.query(f"entry create --entry-id {name} --parent-id {DOMAIN}/node/{self.number} --spiffe-id {DOMAIN}/{name} {flags}")


def wait_until_healthy(nodes: Sequence[Node]) -> Node:
    """Waits until all servers vote and can issue, and returns the leader."""

    def leader() -> Node | None:
        for node in nodes:
            node.assert_no_crash()
        status = nodes[0].query("cluster status")
        healthy = {member["node_id"]: member["name"] for member in status["members"] if member["voter"] and member["issuing"]}
        if len(healthy) < len(nodes):
            return None
        return next((node for node in nodes if str(node.number) == healthy.get(status.get("leader"))), None)

    return until("all servers can issue", leader)
