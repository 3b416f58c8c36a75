"""The binaries work with the loader and libraries of glibc 2.34."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from machine import MINTMARK, PATIENCE, image


class OldestGlibc(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(image("glibc", "2.34") / "lib64", self.root / "lib64")
        for directory in ("dev", "proc", "tmp"):
            (self.root / directory).mkdir()
        (self.root / "dev/null").touch()
        shutil.copy(MINTMARK, self.root)
        shutil.copy(MINTMARK.with_name("mintmark-pkcs11"), self.root)
        self.assertIn("version 2.34", self.output("/lib64/libc.so.6"))

    def output(self, command: str) -> str:
        isolated = ["env", "-i", "unshare", "--pid", "--kill-child", "--mount-proc", f"--root={self.root}"]
        return subprocess.check_output([*isolated, *command.split()], text=True, timeout=PATIENCE)

    def test_a_cluster_issues_an_svid(self) -> None:
        self.assertIn('"verified": true', self.output("/mintmark dev --exec -- /mintmark x509 fetch -o json"))

    def test_the_pkcs11_helper_loads(self) -> None:
        self.assertNotIn("not found", self.output("/lib64/ld-linux-x86-64.so.2 --list /mintmark-pkcs11"))
