"""Workloads in containers of podman get their identity by their labels."""

import json
import os
import re
import shutil
import unittest

from real import DEPLOY, MINTMARK, Site, require_namespaces, run, until

# Podman with the settings of podman.sh, in a network and with mounts of its own.
PODMAN = ["unshare", "-n", "-m", "bash", "-c", 'folder=$0; . "$1"; shift; exec podman "$@"']


class Podman(unittest.TestCase):
    def test_a_container_gets_the_identity_that_its_label_selects(self):
        require_namespaces()
        with Site() as site:
            podman = [*PODMAN, site.folder, DEPLOY / "test/podman.sh"]
            image(site.folder / "image")
            run("tar", "-C", site.folder / "image", "-cf", site.folder / "image.tar", ".")
            run(*podman, "import", site.folder / "image.tar", "localhost/web:1")
            socket = site.folder / "podman.sock"
            site.start("podman", *podman, "system", "service", "--time", "0", f"unix://{socket}")
            until("podman listens", socket.exists)

            domain = site.cluster()["trust_domain"]
            site.agent("node", f'workload.docker.socket = "{socket}"\n')
            checked = json.loads(site.mintmark("config", "check", site.folder / "node.toml", "-o", "json"))
            self.assertEqual(checked["warnings"], [])
            selectors = ["docker:label:com.example.app:web", "docker:image_id:localhost/web:1"]
            selectors = [part for selector in selectors for part in ("--selector", selector)]
            web = f"spiffe://{domain}/web"
            site.mintmark("entry", "create", "--parent-id", f"spiffe://{domain}/node/node", "--spiffe-id", web, *selectors)
            until("the agent has the entry", lambda: explain(site, web)["matches"])

            def fetch(*options):
                socket = ["-v", f"{site.folder}/node/public:/agent", "-e", "SPIFFE_ENDPOINT_SOCKET=unix:///agent/api.sock"]
                command = ["localhost/web:1", "/mintmark", "x509", "fetch"]
                return run(*podman, "run", "--rm", "--network", "none", *socket, *options, *command)

            self.assertIn(web, fetch("--label", "com.example.app=web"))
            self.assertNotIn(web, fetch("--label", "com.example.app=other"))


def image(folder):
    """A file system with the binary and its libraries."""
    folder.mkdir()
    run("strip", "-o", folder / "mintmark", MINTMARK)
    for library in re.findall(r"/lib\S+", run("ldd", MINTMARK)):
        (folder / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, folder / library[1:])


def explain(site, identity):
    socket = site.folder / "node/admin/agent.sock"
    asked = run(MINTMARK, "explain", "--spiffe-id", identity, "-o", "json", env={**os.environ, "MINTMARK_AGENT_SOCKET": str(socket)})
    return json.loads(asked)


if __name__ == "__main__":
    unittest.main()
