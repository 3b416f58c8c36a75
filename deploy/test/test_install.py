"""`install.sh`, on a machine that has only busybox and one program that checks signatures. The release is a small one."""

import functools
import http.server
import os
import pathlib
import shutil
import subprocess
import tempfile
import threading
import unittest
import unittest.mock

from real import DEPLOY, installed, run

ARCHIVE = f"mintmark-{os.uname().machine}.tar.gz"
APPLETS = "cat chmod cp grep gunzip gzip head id mkdir mktemp mv rm sed sh sha256sum tail tar tr uname wc wget".split()


class Release(http.server.SimpleHTTPRequestHandler):
    """Serves a folder, and breaks off in the middle of the files that are named in `broken`."""

    broken = ()

    def log_message(self, *_):
        pass

    def copyfile(self, source, output):
        whole = source.read()
        half = pathlib.Path(self.path).name in self.broken
        output.write(whole[: len(whole) // 2] if half else whole)


class Install(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(prefix="mm")))
        self.folder.chmod(0o755)
        self.release, self.home, self.tools = (self.folder / name for name in ("release", "home", "tools"))
        for folder in (self.release, self.home, self.tools):
            folder.mkdir()
        for name in APPLETS:
            (self.tools / name).symlink_to(installed("busybox", "busybox-static"))
        program = self.folder / "mintmark"
        program.write_text('#!/bin/sh\necho "this is mintmark: $1"\n')
        program.chmod(0o755)
        run("tar", "-C", self.folder, "-czf", self.release / ARCHIVE, "mintmark")
        self.key = self.new_key("maintainers")
        self.sign()
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Release, directory=self.release))
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.addCleanup(self.server.server_close)
        self.addCleanup(self.server.shutdown)

    def new_key(self, name):
        run("minisign", "-G", "-W", "-p", self.folder / f"{name}.pub", "-s", self.folder / name)
        return (self.folder / f"{name}.pub").read_text().splitlines()[1]

    def sign(self):
        (self.release / "SHA256SUMS").write_text(run("sha256sum", ARCHIVE, cwd=self.release))
        run("minisign", "-S", "-s", self.folder / "maintainers", "-m", self.release / "SHA256SUMS")

    def install(self, *key, checker="openssl", umask=0o022, **environment):
        """What a user without rights sees; and the program is there if, and only if, the script succeeded."""
        if checker:
            (self.tools / checker).unlink(missing_ok=True)
            (self.tools / checker).symlink_to(installed(checker, checker))
        base = f"http://127.0.0.1:{self.server.server_port}/"
        command = [self.tools / "sh", DEPLOY / "install.sh", base, *key]
        nobody = {"user": 65534, "group": 65534, "extra_groups": []} if os.getuid() == 0 else {}
        if nobody:
            os.chown(self.home, 65534, 65534)
        environment = {"PATH": str(self.tools), "HOME": str(self.home), **environment}
        environment = {name: value for name, value in environment.items() if value is not None}
        done = subprocess.run(command, env=environment, cwd=self.home, umask=umask, capture_output=True, text=True, timeout=60, **nobody)
        self.assertEqual(done.returncode == 0, (self.home / ".local/bin/mintmark").exists(), done)
        return done.returncode, done.stdout + done.stderr

    def test_either_program_can_check_a_release_for_a_user_without_rights(self):
        for checker in ("openssl", "minisign"):
            with self.subTest(checker):
                code, says = self.install(self.key, checker=checker)
                self.assertEqual(code, 0, says)
                self.assertIn("this is mintmark: version", says)
                self.assertIn(f"Try it:  {self.home}/.local/bin/mintmark dev", says)
                (self.tools / checker).unlink()
                shutil.rmtree(self.home / ".local")

    def test_the_key_may_be_a_file_as_people_save_them(self):
        file = self.folder / "saved.pub"
        file.write_bytes(f"\ufeffuntrusted comment: minisign public key\r\n{self.key}\r\n".encode())
        code, says = self.install(MINTMARK_KEY=str(file))
        self.assertEqual(code, 0, says)

    def test_nothing_is_installed_if_the_release_cannot_be_trusted(self):
        archive, sums = self.release / ARCHIVE, self.release / "SHA256SUMS"

        def change(file):
            content = bytearray(file.read_bytes())
            content[len(content) // 2] ^= 1
            file.write_bytes(content)

        wrong = {
            "a changed program": (lambda: change(archive), self.key, "incomplete or was changed"),
            "changed checksums": (lambda: change(sums), self.key, "not made with this key"),
            "a signature that is none": (lambda: (self.release / "SHA256SUMS.minisig").write_text("x\ny\n"), self.key, "not made with this key"),
            "a key of somebody else": (lambda: None, self.new_key("other"), "not made with this key"),
            "no key": (lambda: None, "", "public key of the maintainers is missing"),
            "no signature": ((self.release / "SHA256SUMS.minisig").unlink, self.key, "cannot get"),
        }
        kept = {file: file.read_bytes() for file in self.release.iterdir()}
        for name, (happens, key, expected) in wrong.items():
            for checker in ("openssl", "minisign"):
                with self.subTest(name, checker=checker):
                    happens()
                    code, says = self.install(key, checker=checker)
                    (self.tools / checker).unlink()
                    for file, content in kept.items():
                        file.write_bytes(content)
                    self.assertEqual(code, 1, says)
                    self.assertIn(expected, says)

    def test_a_download_that_breaks_off_installs_nothing_and_the_next_one_works(self):
        for file in ("SHA256SUMS", ARCHIVE):
            with self.subTest(file), unittest.mock.patch.object(Release, "broken", (file,)):
                self.assertEqual(self.install(self.key)[0], 1)
        self.assertEqual(self.install(self.key)[0], 0)

    def script(self, path, text):
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    def test_without_home_the_user_database_names_the_directory(self):
        self.script(self.tools / "getent", 'echo "user:x:$2:1:::/bin/sh"')
        code, says = self.install(self.key, HOME=None)
        self.assertEqual(code, 1, says)
        self.assertIn("set MINTMARK_BIN", says)
        self.script(self.tools / "getent", f'echo "user:x:$2:1::{self.home}:/bin/sh"')
        for home in (None, ""):
            code, says = self.install(self.key, HOME=home)
            self.assertEqual(code, 0, says)

    def test_a_directory_that_is_not_writable_is_named(self):
        code, says = self.install(self.key, MINTMARK_BIN="/proc/bin")
        self.assertEqual(code, 1, says)
        self.assertIn("cannot write to /proc/bin", says)

    def test_cdpath_does_not_redirect_a_relative_directory(self):
        (self.folder / "decoy/.local/bin").mkdir(parents=True)
        code, says = self.install(self.key, MINTMARK_BIN=".local/bin", CDPATH=f"{self.folder}/decoy:.", HOME=None)
        self.assertEqual(code, 0, says)

    def test_the_modes_do_not_depend_on_the_umask(self):
        for umask in (0o000, 0o077, 0o777):
            with self.subTest(oct(umask)):
                code, says = self.install(self.key, umask=umask)
                self.assertEqual(code, 0, says)
                for path in (".local", ".local/bin", ".local/bin/mintmark"):
                    self.assertEqual((self.home / path).stat().st_mode & 0o777, 0o755, path)
                shutil.rmtree(self.home / ".local")

    def test_another_mintmark_that_comes_first_on_path_is_reported(self):
        old, new, link = self.folder / "old", self.home / ".local/bin", self.folder / "link"
        self.script(old / "mintmark", "echo 0.1")
        link.symlink_to(new)
        for path, is_shadowed in ((f"{old}:{new}", True), (old, True), (f"{new}/:{old}", False), (f"{link}:{old}", False)):
            with self.subTest(path):
                code, says = self.install(self.key, PATH=f"{self.tools}:{path}")
                self.assertEqual(code, 0, says)
                self.assertEqual(f"warning: {old}/mintmark comes first on PATH" in says, is_shadowed, says)
                self.assertIn(f"Try it:  {new}/mintmark dev" if is_shadowed else "Try it:  mintmark dev", says)

    def test_a_machine_that_can_check_nothing_is_told_what_to_install(self):
        code, says = self.install(self.key, checker=None)
        self.assertEqual(code, 1)
        self.assertIn("install minisign, or OpenSSL 3", says)


if __name__ == "__main__":
    unittest.main()
