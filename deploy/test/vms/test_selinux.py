"""The Debian package serves a confined nginx on Debian 12, with SELinux enforcing and the documented rules."""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import DOMAIN
from machine import MINTMARK, PATIENCE, ROOT, Machine, boot, cut_power, until

PACKAGE = """
"$0" man man
mkdir completions
for shell in bash fish zsh; do "$0" completions $shell >completions/$shell; done
SOURCE_DATE_EPOCH=0 "$1/deploy/packages" . "$0" 0.0.0 x86_64 .
"""

# As a proxy, nginx itself is the caller that the agent attests.
NGINX = """
server {
    listen 127.0.0.1:443 ssl http2;
    ssl_certificate     /etc/nginx/tls/svid.pem;
    ssl_certificate_key /etc/nginx/tls/svid.key;
    location / { return 200 hello; }
    location /SpiffeWorkloadAPI/ {
        grpc_pass unix:/run/mintmark/agent/public/api.sock;
        grpc_set_header Host localhost;
        grpc_set_header workload.spiffe.io true;
    }
}
"""

CURL = "curl -sS --cacert /etc/nginx/tls/bundle.pem"
# One gRPC message, whose audience is `db`.
FETCH_TOKEN = rf"""
printf '\0\0\0\0\4\n\2db' | {CURL} -i --data-binary @- -H content-type:application/grpc \
  https://localhost/SpiffeWorkloadAPI/FetchJWTSVID | tr -d '\0'
"""


class Enforcing(unittest.TestCase):
    def setUp(self) -> None:
        packages = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.check_call(["sh", "-ec", PACKAGE, MINTMARK, ROOT], cwd=packages)
        self.machine = self.enterContext(Machine("selinux", "6.1", shares=[packages], selinux=True))
        boot(self.machine)
        run = self.machine.run
        self.assertEqual(run("getenforce"), "Enforcing")
        run(f"mount -t 9p -o ro,trans=virtio,msize=512000 share{self.machine.shares.index(packages)} /mnt")
        run("cp /mnt/*.deb /tmp; dpkg -i /tmp/*.deb")
        run("mintmark init --trust-domain example.org --address 127.0.0.1")
        token = json.loads(run(f"mintmark token create --spiffe-id {DOMAIN}/node -o json"))
        create = f"mintmark entry create --parent-id {DOMAIN}/node"
        run(f"{create} --spiffe-id {DOMAIN}/files --entry-id files --selector unix:uid:0 --dns-name localhost")
        run(f"{create} --spiffe-id {DOMAIN}/nginx --selector unix:user:www-data --selector unix:path:/usr/sbin/nginx")
        run(f"mintmark agent init --trust-domain example.org --server 127.0.0.1:8081 --pin {token['pin']} --token {token['token']}")

    def test_nginx_uses_certificate_files_and_the_workload_api(self) -> None:
        self.check_certificate_files()
        self.check_workload_api()

    def check_certificate_files(self) -> None:
        run = self.machine.run
        self.machine.append("/etc/nginx/conf.d/mintmark.conf", NGINX)
        run("mkdir -p /etc/mintmark/exports")
        self.machine.append("/etc/mintmark/exports/nginx.toml", 'export = [{ dir = "/etc/nginx/tls", reload = "nginx" }]')
        run("systemctl enable mintmark-export@nginx")
        run("systemctl start nginx")
        self.assertIn(":httpd_t:", run("ls -dZ /proc/$(cat /run/nginx.pid)"))
        self.assertEqual(run(f"{CURL} https://localhost"), "hello")
        run("mintmark entry update files --dns-name localhost --dns-name renewed.localhost")
        until("nginx has the new certificate", lambda: run(f"{CURL} https://renewed.localhost"))

    def check_workload_api(self) -> None:
        run = self.machine.run
        self.assertIn("502 Bad Gateway", run(FETCH_TOKEN))
        self.assertIn("api.sock failed (13: Permission denied)", run("cat /var/log/nginx/error.log"))
        [rules] = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/platforms.md").read_text(), re.DOTALL)
        run(f"cd /root\n{rules}", timeout=4 * PATIENCE)
        self.assertIn(f"{DOMAIN}/nginx", run(FETCH_TOKEN))
        # A restart passes the socket through systemd, and a boot creates it again.
        run("systemctl restart mintmark-agent")
        self.assertIn(f"{DOMAIN}/nginx", run(FETCH_TOKEN))
        run("sync")
        cut_power(self.machine)
        boot(self.machine)
        run("systemctl start mintmark-server mintmark-agent nginx")
        until("nginx gets a token after a reboot", lambda: f"{DOMAIN}/nginx" in run(FETCH_TOKEN))
