"""The guides that give a server keys or secrets, under systemd and the shipped unit. Commands and tables are taken from the pages."""

import json
import pathlib
import re
import shlex
import shutil
import unittest

from installed import DOCS, Machines, block
from real import DEPLOY, MINTMARK, installed, require_namespaces, until

CONFIG = "/etc/mintmark/server.toml"
CREDENTIALS = "/run/credentials/mintmark-server.service"
DROP_INS = "/etc/systemd/system/mintmark-server.service.d"
INIT = "mintmark init --trust-domain example.org --address ca1.example.org"
PIN = "735190"
VAULT = "http://127.0.0.1:8200"


def code(page, heading, language="sh"):
    """Returns the first fenced block in this language in a section of a guide."""
    section = (DOCS / f"guides/{page}.md").read_text().split(f"## {heading}\n")[1].split("\n##")[0]
    return re.search(rf"```{language}\n(.*?)```", section, flags=re.S)[1]


class Guides(unittest.TestCase):
    def setUp(self):
        require_namespaces()
        self.machines = self.enterContext(Machines("", ["ca1"]))
        self.machines.stands_for["https://vault.example.org:8200"] = VAULT
        self.root = pathlib.Path("/proc", (self.machines.folder / "ca1.pid").read_text().strip(), "root")
        for program in (MINTMARK, pathlib.Path(MINTMARK).with_name("mintmark-pkcs11")):
            shutil.copy(program, self.root / "usr/bin")
        shutil.copy(DEPLOY / "systemd/mintmark-server.service", self.root / "usr/lib/systemd/system")
        self.shell("systemctl daemon-reload")

    def shell(self, text):
        return self.machines.on("ca1", f"export VAULT_ADDR={VAULT}\n{text}")

    def configure(self, table):
        self.shell(f"echo {shlex.quote(table)} >>{CONFIG}")

    def pass_secret(self, name):
        self.shell(code("key-services", "Pass a secret to the server").replace("name=secret-id", f"name={name}"))

    def set_up_hsm(self):
        self.shell(f"softhsm2-util --init-token --free --label mintmark --pin {PIN} --so-pin 87654321; echo {PIN} >hsm-pin")
        self.shell(code("key-services", "PKCS#11").replace("--login", f"--login --pin {PIN}"))
        self.pass_secret("hsm-pin")
        self.shell(code("key-services", "Under systemd"))

    def set_up_vault(self):
        shutil.copy(installed("vault", "vault"), self.root / "usr/bin")
        self.shell("systemd-run --unit vault --setenv HOME=/root vault server -dev")
        until("Vault is unsealed", lambda: "Root Token" in self.shell("journalctl -u vault"))
        self.shell(code("key-services", "Vault and OpenBao"))
        self.shell(code("key-services", "Connect and log in").replace("=mintmark-kek", "=mintmark-kek,mintmark-upstream"))
        self.pass_secret("secret-id")

    def restart(self):
        # A test restarts more often than systemd's rate limit allows.
        self.shell("systemctl reset-failed; systemctl restart mintmark-server")
        try:
            until("the server issues", lambda: "voter, issuing" in self.shell("mintmark cluster status"))
        except AssertionError:
            self.fail(self.shell("journalctl -u mintmark-server -n 30"))
        self.assertNotEqual(self.shell("stat -c %u /var/lib/mintmark/keys"), "0\n")

    def assert_issues_under(self, root):
        self.shell("mintmark x509 mint --spiffe-id spiffe://example.org/test --write ./test")
        self.shell(f"openssl verify -CAfile {root} -untrusted test/svid.pem test/svid.pem")

    def file_findings(self):
        _, printed, _ = self.machines.types("ca1", f"mintmark config check {CONFIG} -o json")
        return [one for one in json.loads(printed)["warnings"] if one["id"] in ("files", "upstream")]

    def assert_finding(self, severity, what):
        [finding] = self.file_findings()
        self.assertIn(what, finding["what"])
        self.assertEqual(finding["severity"], severity)
        return finding["fix"]

    def test_a_new_cluster_has_its_root_in_an_hsm(self):
        self.shell(f"{INIT} --only-write")
        self.set_up_hsm()
        self.configure(code("root-in-hsm", "2. Configure one server", "toml"))
        self.shell(code("root-in-hsm", "3. Create the root certificate, once"))
        self.assertEqual(self.file_findings(), [])
        self.restart()
        self.shell(code("root-in-hsm", "4. Roll it out"))

        # The running server's copy must not hide that the next start would have no PIN.
        self.shell("mv /etc/credstore/hsm-pin /etc/mintmark/")
        self.assertIn("/etc/credstore/hsm-pin, which does not exist", self.machines.types("ca1", "mintmark doctor -o json")[1])
        self.shell(f"rm {DROP_INS}/hsm-pin.conf; systemctl daemon-reload")
        self.assert_finding("critical", "is not loaded by mintmark-server.service")

        self.shell(f"sed -i.good 's|{CREDENTIALS}|/etc/mintmark|' {CONFIG}")
        fix = self.assert_finding("critical", "is readable only by root")
        self.assertIn(f"{CREDENTIALS}/hsm-pin", fix)
        self.load(fix.split("`")[1])
        self.shell(f"mv {CONFIG}.good {CONFIG}")
        self.assertEqual(self.file_findings(), [])
        self.restart()
        self.shell("mintmark authority rotate --kind x509 --wait")

        self.shell("systemctl stop mintmark-server; systemd-creds encrypt --with-key=host /etc/mintmark/hsm-pin /etc/hsm-pin")
        self.shell("rm /etc/mintmark/hsm-pin")
        self.load("LoadCredentialEncrypted=hsm-pin:/etc/hsm-pin")
        self.shell(f"mintmark server root-certificate --config {CONFIG} --csr root.csr")

    def load(self, setting):
        self.shell(f"printf '[Service]\\n{setting}\\n' >{DROP_INS}/override.conf; systemctl daemon-reload")

    def test_a_running_cluster_moves_to_auto_unseal_and_is_recovered(self):
        self.shell(INIT)
        self.set_up_vault()
        self.set_up_hsm()
        self.configure(code("auto-unseal", "2. Configure each server", "toml"))
        self.shell(code("auto-unseal", "3. Migrate a running cluster"))
        self.shell(f"sed -i /^kek.credential/d {CONFIG}; mintmark doctor; rm /etc/credstore/mintmark-kek")
        self.assertEqual(self.file_findings(), [])

        # Each key service unseals without the other.
        for name in ("hsm-pin", "secret-id"):
            self.shell(f"mv /etc/credstore/{name} .")
            self.assert_finding("warning", "which does not exist")
            self.restart()
            self.shell(f"mv {name} /etc/credstore/")

        self.shell("mintmark backup keygen key; mintmark backup create cluster.age --recipient $(grep -om1 'age1.*' key)")
        pin = json.loads(self.shell("mintmark cluster status -o json"))["trust_domain_key_pin"]
        restore = f"rm -r /var/lib/mintmark/{{data,keys}}; mintmark backup restore cluster.age --key-file key --pin {pin}"
        for command in ("mintmark cluster recover", restore):
            self.shell(f"systemctl stop mintmark-server; {command} --config {CONFIG} --accept-lost-denials")
            self.restart()

        # A world-readable secret is reported, but still works.
        self.shell("install -m 644 /etc/credstore/secret-id /etc/mintmark/")
        self.shell(f"sed -i 's|{CREDENTIALS}/secret-id|/etc/mintmark/secret-id|' {CONFIG}")
        self.assert_finding("warning", "has mode 644")
        self.shell("rm /etc/credstore/hsm-pin")
        self.restart()

    def test_a_deleted_key_is_reported_and_replaced_before_a_restart(self):
        self.shell(INIT)
        self.assertEqual(self.machines.findings("ca1")["unseal"]["severity"], "ok")
        for accident in ("head -c 32 /dev/urandom >", "rm "):
            self.shell(f"{accident}/etc/credstore/mintmark-kek")
            self.assertIn("set `kek.file`", self.machines.findings("ca1")["unseal"]["fix"])
        # The unit's private /tmp does not survive a restart.
        migrate = "mintmark cluster migrate-kek --to local"
        self.shell(f"""sed -i 's|credential = .*|file = "/var/tmp/kek"|' {CONFIG}""")
        self.assertNotEqual(self.machines.types("ca1", migrate)[0], 0)
        self.assertIn("`kek.durable_files`", self.machines.findings("ca1")["kek-migration"]["fix"])
        self.shell(f"sed -i 's|/var/tmp|/var/lib/mintmark/keys|' {CONFIG}; {migrate}")
        self.restart()

    def test_vault_and_a_key_on_disk_are_upstreams(self):
        self.shell(f"{INIT} --only-write; cp {CONFIG} self-signed.toml")
        self.set_up_vault()
        self.shell("vault secrets enable -max-lease-ttl=87600h pki; vault write pki/root/generate/internal common_name=root ttl=87600h")
        self.shell(code("upstream-ca", "Use Vault or OpenBao PKI") + "install -m 644 roots.pem /etc/mintmark/")
        self.configure(code("upstream-ca", "Use Vault or OpenBao PKI", "toml"))
        self.assertEqual(self.machines.findings("ca1")["upstream"]["severity"], "ok")
        self.restart()
        self.assert_issues_under("roots.pem")

        self.shell("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=disk -days 3650 "
                   "-addext keyUsage=critical,keyCertSign,cRLSign -keyout upstream.key -out /etc/mintmark/upstream.pem")
        self.shell(f"systemctl stop mintmark-server; cp self-signed.toml {CONFIG}")
        self.pass_secret("upstream.key")
        self.configure(block("guides/upstream-ca.md", "Use a key on disk", "[upstream.disk]"))
        self.assertEqual(self.file_findings(), [])
        self.restart()
        self.shell("mintmark authority rotate --kind x509 --wait")
        self.assert_issues_under("/etc/mintmark/upstream.pem")

    def test_token_keys_are_published_on_port_443(self):
        self.shell(f"{INIT}; mintmark cluster settings --jwt-issuer https://127.0.0.1")
        self.shell("cd /etc/mintmark; openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=web -addext subjectAltName=IP:127.0.0.1 "
                   "-keyout web.key -out web.pem")
        self.configure(block("guides/tokens.md", "Publish the keys", "[openid]"))
        self.assert_finding("warning", "is readable only by root")
        self.shell(f"cd /etc/mintmark; groupadd -f ssl-cert; chgrp ssl-cert web.key; chmod 640 web.key; mkdir {DROP_INS}")
        self.load(block("guides/tokens.md", "Publish the keys", "[Service]"))
        self.restart()
        self.shell("openssl s_client -connect 127.0.0.1:443 -CAfile /etc/mintmark/web.pem -verify_return_error </dev/null")


if __name__ == "__main__":
    unittest.main()
