"""The Ansible role, used as its guide describes, on machines with real systemd."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
import textwrap
import tomllib
import unittest

from installed import DOCS, Machines, block
from real import DEPLOY, MINTMARK, ROOT, installed, require_namespaces, run, until

# The upgrade tests in chaos-tests put release 0.3 here.
OLD_RELEASE = ROOT / "target/tmp/releases/fa99f90/mintmark"
SERVERS = ["ca1", "ca2", "ca3"]
# The journal of a failed agent shows its ID, which has the same form but is public.
TOKEN = r"(?<!/agent/join_token/)\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
# Replaces the SSH client. Ansible passes the host and the command as the last two arguments.
SSH = """#!/bin/bash
host=${@: -2:1} folder=$(dirname "$0")
[ ! -e "$folder/${host%%.*}.offline" ] || exit 255
exec nsenter -a -t "$(<"$folder/${host%%.*}.pid")" env -i HOME=/root PATH=/usr/bin:/bin sh -c "${@: -1}"
"""
# Holds the lock until another process has opened it (IN_OPEN), and has had time to fail.
HOLD_DPKG_LOCK = """
import ctypes, fcntl, os, time
lock = open(b"/var/lib/dpkg/lock-frontend", "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
libc = ctypes.CDLL(None)
events = libc.inotify_init()
libc.inotify_add_watch(events, lock.name, 0x20)
os.read(events, 4096)
time.sleep(3)
"""


def guide(first):
    """The guide's code block that starts with this text."""
    blocks = re.findall(r"(?:^    .*\n)+", (DOCS / "guides/ansible.md").read_text(), flags=re.M)
    return next(textwrap.dedent(one) for one in blocks if one.strip().startswith(first))


class Controller(unittest.TestCase):
    """An Ansible project, and the machines that it manages."""

    hosts: list[str]

    def setUp(self):
        require_namespaces()
        installed("ansible-playbook", "ansible-core")
        self.machines = self.enterContext(Machines("", self.hosts))
        self.folder = self.machines.folder
        self.project = self.folder / "project"
        self.project.mkdir()
        (self.folder / "ssh").write_text(SSH)
        (self.folder / "ssh").chmod(0o755)
        self.enter = ["nsenter", "-n", "-t", str(self.machines.network.pid)]
        # The network namespace is private, so the port is free.
        self.machines.start("http", *self.enter, "python3", "-m", "http.server", "-b", "127.0.0.1", "-d", self.project, 8000)

    def on(self, machine, command):
        return run(self.folder / "ssh", machine, command)

    def ask(self, machine, command):
        return json.loads(self.on(machine, f"mintmark {command} -o json"))

    def variables(self, path, **values):
        file = self.project / f"{path}.json"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(values))

    def play(self, *arguments, fails_with=None, command="ansible-playbook -i inventory.yml site.yml"):
        """Runs the playbook, and returns the hosts that changed."""
        settings = {"SSH_EXECUTABLE": str(self.folder / "ssh"), "PIPELINING": "1", "SSH_TRANSFER_METHOD": "piped", "SSH_ARGS": "",
                    "REMOTE_USER": "root", "PYTHON_INTERPRETER": "/usr/bin/python3", "HOME": str(self.folder / "ansible"),
                    "VERBOSITY": "3"}
        environment = {**os.environ, **{f"ANSIBLE_{name}": value for name, value in settings.items()}, "LC_ALL": "C.UTF-8"}
        done = subprocess.run([*self.enter, *command.split(), *arguments], cwd=self.project, env=environment, text=True,
                              stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=900)
        self.output = done.stdout
        # At this verbosity, the output includes every command line and every module's arguments.
        self.assertEqual(re.findall(f".*{TOKEN}.*", self.output), [])
        self.assertEqual(done.returncode != 0, fails_with is not None, self.output[-6000:])
        if fails_with:
            self.assertTrue(re.search(f'"msg": .*{fails_with}', self.output), self.output[-6000:])
        return re.findall(r"^(\w+)\S* +: ok=\d+ +changed=[1-9]", self.output, flags=re.M)

    def package(self, program, version):
        """Builds an uncompressed Debian package, and returns the variables that install it."""
        root = self.folder / version
        shutil.copytree(DEPLOY / "systemd", root / "usr/lib/systemd/system")
        shutil.copytree(DEPLOY / "deb", root / "DEBIAN")
        run("chmod", "-R", "755", root / "DEBIAN")
        control = root / "DEBIAN/control"
        control.write_text(control.read_text().replace("VERSION", version).replace("ARCHITECTURE", "all").replace("SIZE", "1"))
        run("install", "-D", "--strip", program, root / "usr/bin/mintmark")
        file = self.project / f"mintmark_{version}-1_amd64.deb"
        run("dpkg-deb", "--root-owner-group", "-Znone", "--build", root, file)
        return {"mintmark_package": file.name, "mintmark_checksum": hashlib.sha256(file.read_bytes()).hexdigest()}

    def archive(self, program):
        """Serves the binary as an archive, and returns the variables that install it."""
        file = self.project / "mintmark-x86_64.tar.gz"
        with tarfile.open(file, "w:gz", compresslevel=0) as archive:
            archive.add(program, "mintmark")
        return {"mintmark_package": f"http://127.0.0.1:8000/{file.name}", "mintmark_checksum": hashlib.sha256(file.read_bytes()).hexdigest()}

    def evict(self, machine: str) -> None:
        [agent] = [one["id"] for one in self.ask("ca1", "agent list") if f"node/{machine}" in one["names"][0]]
        self.on("ca1", f"mintmark agent evict {agent}")
        until("the agent exits", lambda: "failed" in self.on(machine, "systemctl is-active mintmark-agent || true"))

    def lifetimes(self, unit="server", machines=SERVERS):
        """When each unit last began to stop and last became ready, in microseconds since boot."""
        show = f"systemctl show mintmark-{unit} -P ActiveExitTimestampMonotonic; systemctl show mintmark-{unit} -P ActiveEnterTimestampMonotonic"
        return [[int(time) for time in self.on(machine, show).split()] for machine in machines]


class Rollout(Controller):
    hosts = ["ca1", "web1", "web2", "web3"]

    def inventory(self, *agents: str) -> None:
        groups = {"mintmark_servers": {"hosts": {"ca1": None}}, "mintmark_agents": {"hosts": dict.fromkeys(agents)}}
        (self.project / "inventory.yml").write_text(json.dumps(groups))

    def test_agents_change_in_batches_and_a_bad_change_stops_at_one(self):
        shutil.copytree(DEPLOY / "ansible", self.project, dirs_exist_ok=True)
        self.variables("group_vars/all", mintmark_trust_domain="example.org", mintmark_server_address="127.0.0.1",
                       **self.package(MINTMARK, "1.0.0"))
        self.join_in_batches()
        self.stop_a_bad_change()
        self.pass_over_offline_and_evicted_agents()

    def join_in_batches(self) -> None:
        self.inventory("web1", "web2", "web3", "ca1")
        self.on("web1", f"systemd-run python3 -c '{HOLD_DPKG_LOCK}'")
        self.assertEqual(self.play("-e", "mintmark_create_cluster=true"), self.hosts)
        self.assertIn("RETRYING: [web1]: Install the files", self.output.replace("mintmark : ", ""))
        agents = self.output[self.output.index("PLAY [Mintmark agents]"):]
        joins = [task for task in agents.split("TASK [mintmark : ") if task.startswith(("Create a join token", "Initialize"))]
        hosts = [sorted(re.findall(r"^changed: \[(\w+)", task, flags=re.M)) for task in joins]
        self.assertEqual(hosts, [["web1"]] * 2 + [["web2", "web3"]] * 2 + [["ca1"]] * 2, "tokens are created just before their use")

    def stop_a_bad_change(self) -> None:
        # The web server has this port. The first agent is exempt, so its success proves nothing.
        self.variables("group_vars/mintmark_agents", mintmark_agent_config={"probes_address": "127.0.0.1:8000"})
        self.variables("host_vars/web1", mintmark_agent_config={})
        others = ["web1", "web3", "ca1"]
        before = self.lifetimes("agent", others)
        for _ in range(2):
            self.assertEqual(self.play(fails_with="did not become ready.*--limit web2"), ["web2"])
        self.assertEqual(self.lifetimes("agent", others), before)
        self.variables("group_vars/mintmark_agents", mintmark_agent_config={"log": {"filter": "warn"}})
        self.assertEqual(self.play("--limit", "web2"), ["web2"])

    def pass_over_offline_and_evicted_agents(self) -> None:
        # The whole first batch, and the start of the second.
        offline = ["off1", "off2", "off3", "off4"]
        for name in offline:
            (self.folder / f"{name}.offline").touch()
        self.inventory(*offline, "web1", "web2", "web3", "ca1")
        self.evict("web1")
        self.assertEqual(self.play(fails_with="banned or evicted"), ["ca1", "web3"])


class Role(Controller):
    hosts = [*SERVERS, "web1"]

    def test_the_life_of_a_cluster(self):
        self.assertTrue(OLD_RELEASE.exists(), "release 0.3 is missing: run `.ci/full upgrades`")
        self.old, self.new = self.package(OLD_RELEASE, "0.3.0"), self.package(MINTMARK, "0.7.0")
        self.create()
        self.run_again()
        self.add_an_agent()
        self.refuse_a_degraded_cluster()
        self.upgrade()
        self.replace_a_lost_disk()
        self.join_with_a_tpm()
        self.back_up_and_restore()

    def create(self):
        run("sh", "-c", guide("cp -r").replace("CHECKOUT", str(ROOT)), cwd=self.project)
        self.inventory = guide("all:").replace("SHA256", self.new["mintmark_checksum"])
        (self.project / "inventory.yml").write_text(self.inventory.replace("web1", "ca3"))
        self.variables("group_vars/all/package", **self.old)
        for name in SERVERS:
            address = self.machines.stands_for[f"{name}.example.org"]
            # The machines share one network namespace.
            listen = {"api": f"{address}:8081", "peer": f"{address}:8082"}
            self.variables(f"host_vars/{name}.example.org", mintmark_server_address=address,
                           mintmark_server_config=f"{{{{ extra | default({{}}) | combine({{'listen': {listen}}}) }}}}")
        create = guide("ansible-playbook")

        self.assertEqual(self.play(fails_with="No server belongs to a cluster"), [])
        (self.folder / "ca1.offline").touch()
        self.assertEqual(self.play("--limit", "ca2*", command=create, fails_with="Cannot reach ca1"), [])
        (self.folder / "ca1.offline").unlink()
        self.assertEqual(self.play("--check", "--limit", "ca3*", command=create), ["ca3"])
        self.on("ca3", "test ! -e /usr/bin/mintmark -a ! -e /etc/mintmark -a ! -e /etc/credstore")

        self.assertEqual(self.play(command=create), SERVERS)
        self.machines.voters("ca1", 3)
        status = self.ask("ca1", "cluster status")
        self.assertEqual(status["version"], "0.3.0")
        self.cluster_id = status["cluster_id"]

    def run_again(self):
        before = self.lifetimes(), self.lifetimes("agent", ["ca3"])
        self.assertEqual(self.play(command=guide("ansible-playbook")), [])
        self.assertEqual((self.lifetimes(), self.lifetimes("agent", ["ca3"])), before)

    def add_an_agent(self):
        (self.project / "inventory.yml").write_text(f"{self.inventory}    ca3.example.org:\n")
        self.variables("host_vars/web1.example.org", **self.archive(OLD_RELEASE))
        self.play("--limit", "web1*", "-e", f"mintmark_checksum={'a' * 64}", fails_with="checksum .* did not match")
        self.on("web1", "test ! -e /usr/local/bin/mintmark")
        self.assertEqual(self.play("--limit", "web1*"), ["web1"])
        names = sorted(name for agent in self.ask("ca1", "agent list") for name in agent["names"])
        self.assertEqual(names, [f"spiffe://example.org/node/{name}.example.org" for name in ("ca3", "web1")])
        self.on("ca1", f"mintmark entry create --parent-id {names[1]} --spiffe-id spiffe://example.org/web --selector unix:uid:0")
        until("the workload has an SVID", lambda: "example.org/web" in self.on("web1", "/usr/local/bin/mintmark x509 fetch || true"))

    def refuse_a_degraded_cluster(self):
        self.on("ca2", "systemctl stop mintmark-server")
        until("ca2 is missed", lambda: any(member["silent"] for member in self.ask("ca1", "cluster status")["members"]))
        self.variables("group_vars/all/package", **self.new)
        self.assertEqual(self.play("-e", "mintmark_timeout=2", fails_with="degraded .*ca2.example.org: does not answer"), [])
        self.assertEqual(self.ask("ca1", "version")["version"], "0.3.0")
        self.assertEqual(self.play("--limit", "ca2*", "-e", json.dumps(self.old)), ["ca2"])

    def upgrade(self):
        extra = {"attestation": {"tpm": {}}, "log": {"level": "info,openraft=warn"},
                 "audit": {"file": [{"path": '/var/log/mintmark/"audit" ü.jsonl'}]}}
        self.variables("group_vars/all/config", extra=extra)
        self.assertEqual(self.play("--limit", "!web1*"), SERVERS)
        self.assertEqual([self.ask(name, "cluster status")["version"] for name in SERVERS], ["0.7.0"] * 3)
        times = [time for lifetime in self.lifetimes() + self.lifetimes("agent", ["ca3"]) for time in lifetime]
        self.assertEqual(times, sorted(times), "each daemon is ready before the next one stops")
        config = tomllib.loads(self.on("ca2", "cat /etc/mintmark/server.toml"))
        self.assertEqual({key: config[key] for key in extra}, extra)

        before = self.lifetimes()
        typo = json.dumps({"extra": {"lgo": {"level": "debug"}}})
        self.assertEqual(self.play("-e", typo, fails_with="failed to validate"), [])
        unusable = json.dumps({"extra": {"upstream": {"disk": {"certificate": "/missing.pem", "key": "/missing.key"}}}})
        self.assertEqual(self.play("-e", unusable, fails_with="failed to validate"), [])
        self.assertRegex(self.output, r"critical +upstream.*MM-3910")
        self.assertEqual(self.lifetimes(), before)

    def replace_a_lost_disk(self):
        self.on("ca1", "systemctl stop mintmark-server && rm -r /var/lib/private/mintmark")
        self.on("ca1", "! systemctl start mintmark-server && journalctl --sync && journalctl -u mintmark-server | grep MM-1015")
        create = guide("ansible-playbook")
        self.assertEqual(self.play(command=create, fails_with="mintmark cluster remove 1"), [])
        self.machines.on("ca2", "mintmark cluster remove 1")
        self.assertEqual(self.play("--limit", "ca1*", command=create), ["ca1"])
        self.machines.voters("ca1", 3)
        self.assertEqual(self.ask("ca1", "cluster status")["cluster_id"], self.cluster_id)

    def join_with_a_tpm(self):
        """An evicted agent stays out until it is let back in, here with an attestor instead of a token."""
        self.evict("web1")
        self.assertEqual(self.play("--limit", "web1*", fails_with="banned or evicted"), [])
        self.on("web1", re.search(r"`(rm \S+)`", self.output[self.output.rindex("banned or evicted"):])[1])

        self.on("web1", "systemd-run -p User=tss -p RuntimeDirectory=swtpm swtpm socket --tpm2 --tpmstate dir=/run/swtpm "
                       "--flags not-need-init,startup-clear --server type=unixio,path=/run/swtpm/tpm,mode=0660")
        self.variables("host_vars/web1.example.org", **self.archive(self.folder / "0.7.0/usr/bin/mintmark"), mintmark_agent_attestor="tpm",
                       mintmark_agent_config={"attestation": {"tpm": {"device": "/run/swtpm/tpm"}}})
        # Release 0.3 cannot read the endorsement key.
        shutil.copy(self.folder / "0.7.0/usr/bin/mintmark", f"/proc/{(self.folder / 'web1.pid').read_text().strip()}/root/tmp")
        key = until("the TPM responds", lambda: self.on("web1", "/tmp/mintmark tpm ek --device /run/swtpm/tpm || true").strip())
        self.machines.on("ca1", f"mintmark cluster finish-upgrade && mintmark tpm create {key}")
        self.assertEqual(self.play("--limit", "web1*"), ["web1"])
        self.assertIn(f"spiffe://example.org/spire/agent/tpm/{key}", [one["id"] for one in self.ask("ca1", "agent list")])
        self.assertEqual(self.play("--limit", "web1*"), [])

    def back_up_and_restore(self) -> None:
        recipient = self.machines.on("ca1", "mintmark backup keygen backup-key.txt -o name").strip()
        settings = block("guides/backup.md", "Back up", "[backup]").replace("age1…", recipient)
        self.variables("group_vars/all/config", extra=tomllib.loads(settings))
        self.assertEqual(self.play("--limit", "ca1*"), ["ca1"])
        self.machines.on("ca1", "until cp /var/lib/mintmark/backups/*.age cluster.age; do sleep 1; done")
        self.machines.on("ca1", "mintmark audit tail --from 0 -o json >audit.jsonl")
        self.machines.stands_for["--pin PIN"] = f"--pin {self.ask('ca1', 'cluster status')['trust_domain_key_pin']}"
        for name in SERVERS:
            self.on(name, "systemctl stop mintmark-server && rm -r /var/lib/mintmark/data /var/lib/mintmark/keys")
        self.on("ca1", "rm -r /etc/mintmark /etc/credstore /var/lib/private/mintmark")
        self.machines.follow("restore.md", ca1="ca1")
        self.play("--limit", "!web1*", command=block("runbooks/restore.md", "With Ansible", "ansible-playbook"))
        self.machines.voters("ca1", 3)
        self.assertEqual(self.ask("ca2", "cluster status")["cluster_id"], self.cluster_id)


if __name__ == "__main__":
    unittest.main()
