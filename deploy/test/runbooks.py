"""What can happen to installed servers, and the pages that say what to do then."""

import json
import shutil
import unittest
from pathlib import Path

from installed import Machines, block
from real import until


def follow_all(test, package):
    """Two servers, from their backups to the loss of both. A program on a third machine keeps its identity all the time."""
    with Machines(package, ["ca1", "ca2", "ca3"]) as machines:
        machines.on("ca1", "mintmark init --trust-domain example.org --address ca1.example.org")
        # The last step removes another server.
        machines.follow("replace-a-server.md", -1, ca1="ca1", ca4="ca2")
        machines.voters("ca1", 2)
        start_program(machines)
        back_up(test, machines)
        replace_authority(machines)
        lose_the_majority(test, machines)
        lose_everything(machines)
        until("the agent is back", lambda: any(agent["connected"] for agent in listed(machines, "agent list")))
        test.assertEqual(machines.on("ca3", "cat failed 2>/dev/null || true"), "")


def restore_without_a_package(test: unittest.TestCase, binary: Path) -> None:
    """Backs up to a new disk, and restores on a new machine. Both machines have only the binary."""
    with Machines("", ["ca1", "ca2"]) as machines:
        old, new = (Path("/proc", (machines.folder / f"{name}.pid").read_text().strip(), "root") for name in machines.names)
        for root in (old, new):
            shutil.copy(binary, root / "usr/local/bin/mintmark")
        machines.on("ca1", "mintmark init --trust-domain example.org --address ca1.example.org")
        machines.stands_for["age1…"] = machines.on("ca1", "mintmark backup keygen backup-key.txt -o name").strip()
        machines.stands_for["/dev/DISK"] = "-t tmpfs -o mode=755 disk"
        machines.stands_for["--pin PIN"] = f"--pin {listed(machines, 'cluster status')['trust_domain_key_pin']}"
        sink = block("guides/backup.md", "Copy the backups and the audit log", "[[audit.file]]")
        settings = block("guides/backup.md", "Back up", "[backup]") + sink.replace("/var/log/mintmark", "/srv")
        machines.on("ca1", f"cat >>/etc/mintmark/server.toml <<'END'\n{settings}END")
        machines.on("ca1", block("guides/backup.md", "Use a separate disk", "mkdir"))
        until("a backup is made", lambda: machines.findings("ca1").get("backup", {}).get("severity") == "ok")
        warnings = listed(machines, "config check /etc/mintmark/server.toml")["warnings"]
        [warning] = [one for one in warnings if one["id"] in ("audit sinks", "backup-folder")]
        machines.on("ca1", warning["fix"])
        test.assertIn(sink, machines.on("ca1", "cat /etc/mintmark/server.toml"))
        machines.on("ca1", "mintmark x509 mint --spiffe-id spiffe://example.org/last")
        machines.on("ca1", "until grep -qs example.org/last /var/log/mintmark/audit.jsonl; do sleep 0.5; done")
        machines.on("ca1", "systemctl stop mintmark-server; cp /var/lib/mintmark/backups/*.age cluster.age; cp /var/log/mintmark/audit.jsonl .")
        for name in ("cluster.age", "audit.jsonl", "backup-key.txt"):
            shutil.copy(old / "root" / name, new / "root")
        machines.follow("restore.md", ca1="ca2")
        machines.voters("ca2", 1)


def listed(machines, command):
    """What a command lists on the first server."""
    return json.loads(machines.on("ca1", f"mintmark {command} -o json"))


def start_program(machines):
    """It asks for its identity twice a second, and notes each failure."""
    name = "spiffe://example.org/node/web-1"
    token = listed(machines, f"token generate --spiffe-id {name}")
    join = f"--server ca1.example.org:8081 --trust-domain example.org --pin {token['pin']} --token-file -"
    machines.on("ca3", f"echo {token['token']} | mintmark agent init {join}")
    machines.on("ca1", f"mintmark entry create --parent-id {name} --spiffe-id spiffe://example.org/web --selector unix:uid:0")
    machines.on("ca3", "until mintmark x509 fetch; do sleep 0.5; done")
    program = "while sleep 0.5; do mintmark x509 fetch >/dev/null 2>/root/said || cat /root/said >>/root/failed; done"
    machines.on("ca3", f"systemd-run --unit=web bash -c '{program}'")


def replace_authority(machines):
    """The program's next certificate is from an authority that the backup does not know."""
    def serial():
        return machines.on("ca3", "mintmark x509 fetch -o json | grep -m1 serial")
    [old] = [one["id"] for one in listed(machines, "authority list") if one["kind"] == "x509" and one["state"] == "active"]
    before = serial()
    machines.on("ca1", f"mintmark authority taint {old}")
    until("the program has another certificate", lambda: serial() != before)


def back_up(test, machines):
    """Automatic backups, first into a folder that the unit does not open for the server."""
    machines.on("ca1", "mintmark backup keygen backup-key.txt")
    key = machines.on("ca1", "grep -om1 'age1.*' backup-key.txt").strip()
    settings = block("guides/backup.md", "Back up", "[backup]").replace("age1…", key)
    wrong = settings.replace("/var/lib/mintmark/backups", "/var/backups/mintmark")
    test.assertNotEqual(wrong, settings)
    machines.on("ca1", f"cat >>/etc/mintmark/server.toml <<'END'\n{wrong}\nEND\nsystemctl restart mintmark-server")
    refused = until("the failure is told", lambda: machines.findings("ca1").get("backup-failed"))
    test.assertIn("/var/backups/mintmark", refused["what"])
    checked = json.loads(machines.on("ca1", "mintmark config check /etc/mintmark/server.toml -o json"))
    [advice] = [one["fix"] for one in checked["warnings"] if one["id"] == "backup-folder"]
    machines.on("ca1", advice)
    test.assertIn(settings.strip(), machines.on("ca1", "cat /etc/mintmark/server.toml"))
    until("a backup is made", lambda: machines.findings("ca1").get("backup", {}).get("severity") == "ok")
    test.assertNotIn("backup-failed", machines.findings("ca1"))
    machines.on("ca1", "cp /var/lib/mintmark/backups/*.age cluster.age")


def lose_the_majority(test, machines):
    """One server goes on alone, and the other one comes back with its old data."""
    machines.on("ca1", "systemctl stop mintmark-server")
    machines.follow("lost-majority.md", ca2="ca2")
    machines.voters("ca2", 1)
    machines.on("ca1", "systemctl start --no-block mintmark-server")
    # Alone it issues nothing, so only this side has something to tell.
    split = until("the split is told", lambda: machines.findings("ca1").get("split"))
    test.assertIn("ca2", split["what"])
    machines.on("ca1", split["fix"])
    machines.follow("split-cluster.md", ca1="ca1", ca2="ca2")
    machines.voters("ca2", 2)


def lose_everything(machines):
    """A backup brings the cluster back."""
    machines.on("ca1", "mintmark audit tail --from 0 -o json >audit.jsonl")
    status = json.loads(machines.on("ca1", "mintmark cluster status -o json"))
    machines.stands_for["--pin PIN"] = f"--pin {status['trust_domain_key_pin']}"
    for machine in ("ca1", "ca2"):
        machines.on(machine, "systemctl stop mintmark-server")
    machines.follow("restore.md", ca1="ca1")
    machines.voters("ca1", 1)
