"""What `.ci/release` makes of a binary that was built before: files that can be checked, installed and loaded."""

import functools
import http.server
import json
import os
import pathlib
import re
import tempfile
import threading
import unittest

from real import DEPLOY, MINTMARK, ROOT, installed, require_namespaces, run
from runbooks import follow_all, restore_without_a_package

IMAGE = "registry.example.org/Mint/Mark"


class Release(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="mm")))
        cls.release = cls.folder / "release"
        run("minisign", "-G", "-W", "-p", cls.folder / "public", "-s", cls.folder / "secret")
        signed = {**os.environ, "MINTMARK_SIGNING_KEY": str(cls.folder / "secret"), "ADVISORIES": "by-hand", "IMAGE": IMAGE}
        run(ROOT / ".ci/release", cls.release, MINTMARK, env=signed)
        [cls.package] = cls.release.glob("*.deb")

    def test_every_file_is_in_the_signed_checksums(self):
        run("minisign", "-V", "-p", self.folder / "public", "-m", self.release / "SHA256SUMS")
        checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=self.release)
        named = {line.split(":")[0] for line in checked.splitlines()}
        self.assertEqual(named, {file.name for file in self.release.iterdir() if not file.name.startswith("SHA256SUMS")})

    def test_the_address_of_the_folder_and_the_key_are_enough_to_get_an_identity(self):
        served = functools.partial(http.server.SimpleHTTPRequestHandler, directory=self.release)
        with http.server.ThreadingHTTPServer(("127.0.0.1", 0), served) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            home = {**os.environ, "MINTMARK_BIN": str(self.folder / "bin")}
            address = f"http://127.0.0.1:{server.server_port}"
            run("sh", self.release / "install.sh", address, self.folder / "public", env=home)
            times = run(DEPLOY / "test/first-steps", address, self.folder / "public")
            server.shutdown()
        self.assertRegex(times, r"first SVID: \d+ ms\nmutual TLS: \d+ ms")
        self.assertRegex(run(self.folder / "bin/mintmark-pkcs11", "--version"), r"^mintmark-pkcs11 \d")
        self.assertIn("verified", run(self.folder / "bin/mintmark", "dev", "--exec", "--", "mintmark", "x509", "fetch"))

    def test_the_list_of_libraries_has_those_that_are_linked_and_no_paths_of_this_machine(self):
        text = (self.release / "mintmark.cdx.json").read_text()
        libraries = {one["name"] for one in json.loads(text)["components"]}
        self.assertLessEqual({"rustls", "openraft", "aws-lc-rs", "mimalloc"}, libraries)
        self.assertNotIn("criterion", libraries)
        self.assertIn('"cryptoki"', (self.release / "mintmark-pkcs11.cdx.json").read_text())
        self.assertNotIn(str(ROOT), text)

    def test_the_archive_and_both_packages_issue_an_svid(self):
        self.assertEqual(run(ROOT / ".ci/try-release", self.release, "archive", "deb", "rpm").count("verified"), 3)

    def test_an_image_passes_only_with_a_static_binary(self):
        if "INTERP" in run("readelf", "--program-headers", MINTMARK):
            self.assertRaisesRegex(AssertionError, "statically linked", run, ROOT / ".ci/try-release", self.release, "image")
        else:
            self.assertIn("verified", run(ROOT / ".ci/try-release", self.release, "image"))

    def test_a_rehearsal_needs_only_loopback_and_leaves_the_release_unchanged(self):
        require_namespaces()
        before = run("sh", "-c", "sha256sum *", cwd=self.release)
        isolated = ["unshare", "-n", "sh", "-c", 'ip link set lo up && "$@"', "sh"]
        page = run(*isolated, ROOT / ".ci/publish", "--rehearse", self.release, env={**os.environ, "IMAGE": IMAGE})
        self.assertIn(f"helm install ca oci://{IMAGE.lower()}/charts/mintmark", page)
        self.assertEqual(run("sh", "-c", "sha256sum *", cwd=self.release), before)

    def test_both_packages_have_the_same_files(self):
        [rpm] = self.release.glob("*.rpm")
        # After a link's own path comes that of its target.
        debian = {line.split()[5][1:] for line in run("dpkg-deb", "-c", self.package).splitlines() if not line.startswith("d")}
        others = run("rpm", "-qp", "--nosignature", "-l", rpm).split()
        # Each has its own folder for the Z shell, and only one names folders of its own.
        site = "/usr/share/zsh/site-functions/"
        others = {path.replace(site, "/usr/share/zsh/vendor-completions/") for path in others}
        self.assertEqual(others & debian, debian)
        self.assertLessEqual({"/usr/bin/mintmark", "/usr/bin/mintmark-pkcs11", "/usr/share/man/man1/mintmark-entry-create.1.gz"}, debian)

    def test_the_chart_names_the_image_of_the_archive(self):
        image = f"{IMAGE.lower()}:{re.search(r'^version = .(.*).$', (ROOT / 'Cargo.toml').read_text(), flags=re.M)[1]}"
        chart = self.release / "mintmark-chart.tgz"
        self.assertIn(f'image: "{image}"', run(installed("helm", "helm"), "template", "m", chart, "--set", "trustDomain=example.org"))
        copied = self.folder / "image"
        run("skopeo", "copy", "--all", f"oci-archive:{self.release / 'mintmark-images.tar'}:{image}", f"oci:{copied}:here")
        config = json.loads(run("skopeo", "inspect", "--config", f"oci:{copied}:here"))
        self.assertEqual((config["config"]["Entrypoint"], config["config"]["User"]), (["mintmark"], "65532:65532"))

    def test_equal_programs_give_equal_packages_and_images_wherever_they_are_made(self):
        made = []
        program = self.folder / "program"
        program.write_bytes(b"any")
        (self.folder / "mintmark-pkcs11").write_bytes(b"other")
        manual = self.folder / "manual"
        for name in ("man/a.1", "completions/bash", "completions/fish", "completions/zsh"):
            (manual / name).parent.mkdir(parents=True, exist_ok=True)
            (manual / name).write_text(name)
        for place, umask, zone in (("one", 0o022, "UTC"), ("two", 0o077, "Asia/Tokyo")):
            folder = self.folder / place
            folder.mkdir()
            settings = {"env": {**os.environ, "SOURCE_DATE_EPOCH": "1700000000", "TMPDIR": str(folder), "TZ": zone}, "umask": umask}
            for architecture in ("x86_64", "aarch64"):
                run(DEPLOY / "packages", folder, program, "1.2.3", architecture, manual, **settings)
            both = [f"amd64={program}", f"arm64={program}"]
            run(DEPLOY / "container/archive.py", folder / "images.tar", "m:1", program, *both, **settings)
            made.append(run("sh", "-c", "sha256sum *", cwd=folder))
        self.assertEqual(len(made[0].splitlines()), 5, made[0])
        self.assertEqual(*made)

    def test_the_package_installs_and_its_server_starts(self):
        require_namespaces()
        run("unshare", "-n", "-m", DEPLOY / "test/systemd.sh", self.folder, self.package)

    def test_callers_wait_while_the_packaged_agent_restarts(self):
        require_namespaces()
        with tempfile.TemporaryDirectory(prefix="mm") as folder:
            run("unshare", "-n", "-m", DEPLOY / "test/agent-restart.sh", folder, self.package)

    def test_installed_servers_are_saved_as_the_runbooks_say(self):
        require_namespaces()
        follow_all(self, self.package)

    def test_a_server_without_a_package_is_backed_up_and_restored(self):
        require_namespaces()
        restore_without_a_package(self, pathlib.Path(MINTMARK))

    def test_a_key_in_the_sources_stops_a_release(self):
        key = self.folder / "key.pem"
        run("openssl", "genpkey", "-algorithm", "ed25519", "-out", key)
        with self.assertRaisesRegex(AssertionError, "Private Key"):
            run(ROOT / ".ci/secrets", key)


if __name__ == "__main__":
    unittest.main()
