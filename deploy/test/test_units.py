"""The package under systemd 247 and this machine's version. Tests run the guides and the advice of errors as printed."""

import json
import os
import re
import shlex
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from installed import DOCS, Machines, block
from real import DEPLOY, MINTMARK, installed, require_namespaces, run, until

GUIDE = "guides/certificate-files.md"
SECTION = "Run the export under systemd"
INIT = "mintmark init --trust-domain example.org --address 127.0.0.1"
CONFIG = "/etc/mintmark/server.toml"
KEK = "/etc/credstore/mintmark-kek"
EXPORT = "mintmark-export@nginx"
AS_USER = "setpriv --reuid www-data --regid www-data --clear-groups"
MINT = "mintmark x509 mint --spiffe-id spiffe://example.org/client --dns-name client.example.org --write client"
REQUEST = (
    "curl -sS --noproxy '*' --resolve www.example.org:8443:127.0.0.1 https://www.example.org:8443"
    " --cacert /etc/nginx/tls/bundle.pem --cert client/svid.pem --key client/svid.key"
)
PACKAGE: Path


def setUpModule() -> None:
    global PACKAGE
    require_namespaces()
    installed("nginx", "nginx")
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="mm")))
    for name in ("man/mintmark.1", "completions/bash", "completions/fish", "completions/zsh"):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()
    run("env", "SOURCE_DATE_EPOCH=0", DEPLOY / "packages", folder, MINTMARK, "1", os.uname().machine, folder)
    [PACKAGE] = folder.glob("*.deb")


class InstalledHost(unittest.TestCase):
    def setUp(self) -> None:
        self.machines = self.enterContext(Machines(PACKAGE, ["ca1"]))

    def shell(self, text: str) -> str:
        """Runs a command once, and requires it to succeed."""
        code, output, errors = self.machines.types("ca1", text)
        if code:
            self.fail(f"{text}\n{output}{errors}\n{self.machines.types('ca1', 'journalctl -n 25 -o cat')[1]}")
        return str(output).strip()

    def refusal(self, text: str) -> str:
        code, _, errors = self.machines.types("ca1", text)
        self.assertNotEqual(code, 0, text)
        return str(errors)

    def wait(self, text: str) -> None:
        self.shell(f"until {text} >/dev/null; do [ $SECONDS -lt 60 ]; sleep 0.5; done")

    def write(self, path: str, text: str) -> None:
        self.shell(f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin {path}")

    def advised_command(self, error: str) -> str:
        return str(re.findall(r"next: .*?`(.*?)`", error)[-1])

    def follow_and_repeat(self, text: str) -> None:
        self.shell(self.advised_command(self.refusal(text)))
        self.shell(text)

    def problems(self, name: str) -> list[dict[str, str]]:
        findings = json.loads(self.machines.types("ca1", "mintmark doctor -o json")[1])
        return [one for one in findings if one["id"] == name and one["severity"] in ("warning", "critical")]

    def apply_fix(self, name: str) -> None:
        [problem] = self.problems(name)
        self.shell(problem["fix"])
        self.assertEqual(self.problems(name), [])

    def join_command(self) -> str:
        return self.shell("mintmark token create --spiffe-id spiffe://example.org/node/a -o json | jq -r .command")

    def show(self, unit: str, name: str) -> str:
        return self.shell(f"systemctl show --value -p {name} {unit}")


class ThisSystemd(InstalledHost):
    def configure_nginx(self) -> None:
        self.shell(INIT)
        self.shell(self.join_command())
        self.shell(MINT)
        [site] = re.findall(r"^    server \{.*?^    \}", (DOCS / GUIDE).read_text(), flags=re.MULTILINE | re.DOTALL)
        self.write("/etc/nginx/sites-enabled/default", site)
        self.write("/etc/mintmark/exports/nginx.toml", block(GUIDE, SECTION, "[[export]]"))

    def test_a_late_identity_does_not_block_the_boot_and_still_starts_nginx(self) -> None:
        self.configure_nginx()
        self.assertEqual(self.show(EXPORT, "TimeoutStartUSec"), "1min 30s")
        self.write(f"/etc/systemd/system/{EXPORT}.service.d/short.conf", "[Service]\nTimeoutStartSec=10s\n")
        self.shell(f"systemctl enable nginx {EXPORT}; timeout 60 systemctl restart multi-user.target; systemctl is-failed nginx")
        self.shell(block(GUIDE, SECTION, "mintmark entry create"))
        self.wait(REQUEST)

    def test_nginx_waits_for_its_files_and_survives_an_upgrade_and_an_outage(self) -> None:
        self.configure_nginx()
        self.refusal("systemctl start nginx")
        self.shell(block(GUIDE, SECTION, "systemctl").replace("systemctl", "systemctl --no-block"))
        [waiting] = until("doctor has the cause", lambda: [one for one in self.problems("export") if "MM-3411" in one["what"]])
        self.assertIn("no entry matches", self.machines.types("ca1", waiting["fix"].split(": ")[-1])[1])
        self.assertRegex(self.shell("systemctl list-jobs"), "nginx.service +start +waiting")
        self.shell(block(GUIDE, SECTION, "mintmark entry create"))
        self.wait("systemctl is-active nginx")
        self.assertEqual(self.shell(REQUEST), "hello")
        self.assertNotIn("Reload", self.shell("journalctl --sync; journalctl -u nginx"))
        self.assertEqual(self.problems("export") + self.problems("release"), [])
        nginx = self.show("nginx", "MainPID")

        # The outdated export keeps its identity, and reloads nginx when the certificate changes.
        self.shell("dpkg -i /mintmark.deb; systemctl restart mintmark-agent")
        self.rename("second")
        self.wait(REQUEST.replace("www", "second"))
        self.apply_fix("release")

        # systemd delays this reload until the export has started.
        self.shell(f"systemctl stop {EXPORT}")
        self.rename("www")
        self.shell(f"mintmark x509 fetch; timeout 30 systemctl start {EXPORT}")
        self.wait(REQUEST)
        self.assertEqual(self.show("nginx", "MainPID"), nginx)

        self.shell(f"systemctl stop nginx {EXPORT} mintmark-agent mintmark-server; systemctl start nginx")
        self.assertEqual(self.shell(REQUEST), "hello")
        self.assertEqual(self.show(EXPORT, "ActiveState"), "active")

        self.shell("cp /etc/mintmark/exports/{nginx,ngnix}.toml; systemctl enable --now mintmark-export@ngnix")
        self.apply_fix("export")

        self.shell("systemctl enable mintmark-export@postgresql@15-main; test -d /etc/systemd/system/postgresql@15-main.service.wants")
        self.assertIn("postgresql@15-main.service", self.show("mintmark-export@postgresql@15-main", "Before"))

        self.shell("dpkg -r mintmark; systemctl restart nginx")
        self.assertEqual(self.show(EXPORT, "ActiveState"), "inactive")
        self.assertEqual(self.shell("find /etc/systemd/system -type l -name 'mintmark*'"), "")

    def rename(self, host: str) -> None:
        [entry] = [one for one in json.loads(self.shell("mintmark entry list -o json")) if one["spiffe_id"].endswith("/web")]
        self.shell(f"mintmark entry update {entry['id']} --dns-name {host}.example.org")

    def test_the_unit_starts_with_and_without_a_stored_key(self) -> None:
        self.write(CONFIG, 'trust_domain = "example.org"\ndata_dir = "/var/lib/mintmark/data"\n'
                   'listen.api = "127.0.0.1:8081"\nlisten.peer = "127.0.0.1:8082"\n')
        self.shell("systemctl start mintmark-server")
        self.apply_fix("kek")
        self.shell(f"mv {KEK} .; systemctl stop mintmark-server; systemctl start --no-block mintmark-server")
        [sealed] = until("the server is sealed", lambda: self.problems("vault"))
        self.assertIn(f"save the key as {KEK}", sealed["fix"])
        self.shell(f"mv mintmark-kek {KEK}; {sealed['fix'].split(', then ')[1]}; {MINT}")

    def test_an_administrators_credential_keeps_working(self) -> None:
        self.shell(f"{INIT}; mv {KEK} /root/kek")
        self.write("/etc/systemd/system/mintmark-server.service.d/override.conf", f"[Service]\n{self.own_credential()}\n")
        self.shell(f"dpkg -i /mintmark.deb; systemctl stop mintmark-server; {INIT}; {MINT}")

    def test_the_guide_passes_a_secret_whose_loss_does_not_stop_the_server(self) -> None:
        [steps] = re.findall("name=secret-id[^`]*", (DOCS / "guides/key-services.md").read_text())
        self.shell(f"{INIT}; echo value >secret-id; {steps}")
        self.assertEqual(self.shell("cat /run/credentials/mintmark-server.service/secret-id"), "value")
        self.shell("rm /etc/credstore/secret-id; systemctl restart mintmark-server")
        self.shell("echo | cmp - /run/credentials/mintmark-server.service/secret-id")

    def own_credential(self) -> str:
        self.shell("mkdir -p /etc/credstore.encrypted; systemd-creds encrypt --with-key=host kek /etc/credstore.encrypted/mintmark-kek")
        return "LoadCredentialEncrypted=mintmark-kek"

    def test_a_first_server_starts_after_each_mistake(self) -> None:
        self.assertEqual(self.advised_command(self.refusal("mintmark doctor")), "mintmark init")
        self.refusal("systemctl start mintmark-server")
        self.assertEqual(self.advised_command(self.shell("journalctl --sync; journalctl -u mintmark-server")), "mintmark init")
        self.assertIn("sudo", self.refusal(f"{AS_USER} {INIT}"))
        self.shell("mkdir -m 700 /etc/mintmark")
        self.follow_and_repeat(INIT.replace("example", "exampel"))
        self.follow_and_repeat(INIT)
        self.assertIn("sudo", self.refusal(f"{AS_USER} {MINT}"))
        self.shell(MINT)

        self.refusal(f"chmod 600 {CONFIG}; chown root /var/lib/mintmark/keys/*; systemctl restart mintmark-server")
        self.apply_fix("running")

        self.shell("systemctl stop mintmark-server; systemd-run -u other systemd-socket-activate -a -l 127.0.0.1:8081 true")
        self.wait("ss -Hlt sport 8081 | grep .")
        self.assertIn("Stop the process that is using it", self.refusal(f"{INIT} --timeout 5s"))
        self.shell(f"systemctl stop other; {INIT}")


class Systemd247(ThisSystemd):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ, SYSTEMD_PACKAGE=os.environ["SYSTEMD_247"]))
        super().setUp()
        self.assertRegex(self.show("", "Version"), "^247")

    def own_credential(self) -> str:
        return "LoadCredential=mintmark-kek:/root/kek"

    def test_callers_wait_while_the_agent_restarts(self) -> None:
        with tempfile.TemporaryDirectory(prefix="mm") as folder:
            run("unshare", "-n", "-m", DEPLOY / "test/agent-restart.sh", folder, PACKAGE)

    def test_a_key_and_a_configuration_from_before_init_are_used(self) -> None:
        """The Ansible role writes both, and so did `init` of earlier releases."""
        remove_drop_in = "rm -r /etc/systemd/system/mintmark-server.service.d; systemctl daemon-reload"
        self.shell(f"{INIT} --only-write; {remove_drop_in}")
        self.refusal("systemctl start mintmark-server")
        self.apply_fix("running")
        self.shell(f"systemctl stop mintmark-server; {remove_drop_in}; {INIT}; {MINT}")


class Commands(InstalledHost):
    """These do not depend on the version of systemd."""

    def test_an_agent_joins_after_a_typo_in_each_flag(self) -> None:
        self.shell(INIT)

        def mistype(flag: str, value: str, cause: str) -> str:
            self.shell("systemctl stop mintmark-agent; rm -rf /etc/mintmark/agent.toml /var/lib/mintmark-agent")
            command = self.join_command()
            self.assertIn(cause, self.refusal(re.sub(rf"{flag} \S+", f"{flag} {value}", command) + " --timeout 5s"))
            return command

        self.shell(mistype("--pin", "abc", "invalid --pin"))
        self.shell(mistype("--token", "00000000-0000-4000-8000-000000000000", "mintmark token create"))
        self.follow_and_repeat(mistype("--trust-domain", "exampel.org", "different trust domain"))

        command = mistype("--pin", "0" * 64, "does not match the pin")
        [stop] = re.findall("(systemctl .*), then rerun", self.refusal(command))
        self.shell(f"{stop}; {command}")

        command = mistype("--server", "127.0.0.1:9", "Connection refused")
        self.assertIn("edit `server_addresses`", self.refusal(f"{command} --timeout 1s"))
        self.shell(f"sed -i s/:9/:8081/ /etc/mintmark/agent.toml; {command}")

    def test_a_second_server_joins_after_a_wrong_address_and_pin(self) -> None:
        self.shell(f"{INIT}:9001 --dir first --name first")
        command = self.shell("MINTMARK_DIR=first mintmark token server -o json | jq -r .command")
        self.refusal(command.replace(":9001", ":9") + " --timeout 2s")
        self.refusal(re.sub(r"--pin \S+", f"--pin {'0' * 64}", command) + " --timeout 2s")
        self.shell(command)

    def test_init_installs_the_export_unit_without_a_package(self) -> None:
        self.shell(f"cp /usr/bin/mintmark /usr/local/bin; dpkg -r mintmark; {INIT}")
        self.shell(self.join_command())
        self.assertIn("nginx.service", self.show(EXPORT, "Before"))

    def root_commands(self, config: str, state: str) -> list[str]:
        """Returns the commands that write to a stopped server's directories."""
        self.shell("rm -f key backup; mintmark backup create backup --recipient $(mintmark backup keygen key -o name)")
        pin = self.shell("mintmark cluster status -o json | jq -r .trust_domain_key_pin")
        return [
            f"mintmark server run --config {config} & until mintmark cluster status; do sleep 0.2; done; kill $!; wait",
            f"rm -r {state}/{{data,keys}}; mintmark backup restore backup --key-file key --pin {pin} --config {config} --accept-lost-denials",
            f"mintmark cluster recover --config {config} --accept-lost-denials",
        ]

    def assert_private_to_the_daemon(self, state: str) -> None:
        self.assertEqual(self.shell(f"find {state}/ -user root -o ! -perm -600 -o -perm /022"), "")

    def test_the_units_accept_what_root_writes_under_any_umask(self) -> None:
        self.shell(f"umask 777; {INIT}")
        self.shell(f"umask 777; {self.join_command()}")
        self.shell(block(GUIDE, SECTION, "mintmark entry create"))
        self.shell(f"umask 777; mintmark export --once --dir /srv/new/tls --owner www-data; {AS_USER} cat /srv/new/tls/*")
        for umask in ("000", "777"):
            for command in self.root_commands(CONFIG, "/var/lib/mintmark"):
                self.shell(f"systemctl stop mintmark-server; umask {umask}; {command}")
                self.assert_private_to_the_daemon("/var/lib/mintmark")
                self.shell("systemctl reset-failed; systemctl start mintmark-server")

    def test_a_users_daemons_accept_what_root_writes(self) -> None:
        self.shell("install -d -o www-data -g www-data /srv/ca")
        self.machines.stands_for["mintmark "] = "env MINTMARK_DIR=/srv/ca mintmark "
        start = f"umask 000; {AS_USER} {INIT} --dir /srv/ca -o json | jq .pid"
        pid = self.shell(start)
        for command in self.root_commands("/srv/ca/server.toml", "/srv/ca/server"):
            self.shell(f"kill {pid}; tail --pid {pid} -s 0.1 -f /dev/null; umask 777; {command}")
            self.assert_private_to_the_daemon("/srv/ca/server")
            pid = self.shell(start)
        join = f"{self.join_command()} --dir /srv/ca"
        self.shell(re.sub(r"--pin \S+", f"--pin {'0' * 64}", f"{AS_USER} {join} --only-write"))
        self.shell(f"chmod 600 /srv/ca/agent.toml; {join} --only-write")
        self.assertEqual(self.shell("stat -c %U:%a /srv/ca/agent.toml"), "www-data:600")
        self.shell(f"{AS_USER} {join}")

    def test_a_user_recovers_its_server_in_a_directory_of_root(self) -> None:
        self.shell("install -d -g www-data -m 2775 /srv/ca /srv/ca/server")
        pid = self.shell(f"{AS_USER} {INIT} --dir /srv/ca -o json | jq .pid")
        self.shell(f"kill {pid}; tail --pid {pid} -s 0.1 -f /dev/null")
        self.shell(f"{AS_USER} mintmark cluster recover --config /srv/ca/server.toml --accept-lost-denials")

    def test_a_development_cluster_stays_usable_after_root_has_run_it(self) -> None:
        dev = "mintmark dev --dir /srv/dev --exec -- true"
        self.shell(f"install -d -o www-data -g www-data /srv/dev; {AS_USER} {dev}")
        # No entry selects root, so the command keeps waiting for an SVID while its daemons write files.
        self.refusal(f"timeout --foreground 10 {dev}")
        self.assertEqual(self.shell("grep -c 'server started' /srv/dev/log/server-1.log"), "2")
        self.assertEqual(self.shell("find /srv/dev -user root ! -perm -004"), "")
        self.shell(f"{AS_USER} {dev}")
