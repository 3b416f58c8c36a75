"""The scripts that hold secrets, with a real minisign. Programs that would reach GitHub only log their calls."""

import shutil
import subprocess
import unittest

from real import ROOT, Site, installed, run

# The scripts find no other programs, so they fail if they call Cargo, pip, Go or curl.
UTILITIES = "bash cat dirname find grep head minisign mktemp realpath rm sed sha256sum tail xargs".split()
LOGGED = "cc gh git helm openssl python3 skopeo".split()
LOGGER = """#!/bin/sh
echo "${0##*/} $1${SIGNING_KEY:+ with the key}${GH_TOKEN:+ with the token}" >>"$HOME/calls"
case "$1 $2" in "run list") echo "$PASSED" ;; "release list") echo "$RELEASED" ;; esac
"""


class Publishing(unittest.TestCase):
    def setUp(self):
        self.root = self.enterContext(Site()).folder
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        files = {"Cargo.toml": 'version = "1.2.3"\n', "deploy/chart/Chart.yaml": "version: 1.2.3\nappVersion: 1.2.3\n",
                 "CHANGELOG.md": "## [1.2.3] – 2027-01-02\n", "out/SHA256SUMS": "", "out/mintmark-client-macos.tar.gz": "client",
                 **{f"bin/{name}": LOGGER for name in LOGGED}}
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
            (self.root / name).chmod(0o755)
        for name in UTILITIES:
            (self.root / "bin" / name).symlink_to(installed(name, name))
        self.environment = {
            "PATH": f"{self.root}/bin", "HOME": str(self.root), "SIGNING_KEY": self.generate_key("mintmark"), "GH_TOKEN": "token",
            "IMAGE": "registry.invalid/A/B", "GITHUB_ACTOR": "a", "GITHUB_REPOSITORY": "A/B", "GITHUB_SHA": "abc",
            "GITHUB_EVENT_NAME": "push", "GITHUB_REF_TYPE": "tag", "GITHUB_REF_NAME": "v1.2.3", "PASSED": "push", "RELEASED": "v1.2.2",
        }

    def generate_key(self, name: str) -> str:
        run("minisign", "-G", "-W", "-p", f"{name}.pub", "-s", f"{name}.key", cwd=self.root)
        return (self.root / f"{name}.key").read_text()

    def script(self, command: str, status: int = 0, **environment: str) -> str:
        done = subprocess.run(f".ci/{command}".split(), cwd=self.root, env=self.environment | environment, text=True, check=False,
                              stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.assertEqual(done.returncode, status, done.stdout)
        self.assertNotIn("not found", done.stdout)
        return done.stdout

    def calls(self) -> list[str]:
        # `.ci/tools` probes Python's standard library.
        return [line for line in (self.root / "calls").read_text().splitlines() if line != "python3 -c"]

    def test_publishing_builds_nothing_and_passes_no_secret_to_other_programs(self):
        self.script("publish out")
        self.assertEqual(self.calls(), ["skopeo login", "helm registry", "skopeo copy", "helm push", "gh release with the token"])
        run("minisign", "-V", "-p", "mintmark.pub", "-m", "out/SHA256SUMS", cwd=self.root)
        self.assertIn("mintmark-client-macos", run("sha256sum", "--check", "SHA256SUMS", cwd=self.root / "out"))

    def test_nothing_is_uploaded_with_a_wrong_key_tag_or_flag(self):
        self.script("publish --check-key")
        other = self.generate_key("other")
        for command in ("publish --check-key", "publish out"):
            self.assertIn("does not match mintmark.pub", self.script(command, 1, SIGNING_KEY=other))
            self.assertIn("not a minisign secret key", self.script(command, 1, SIGNING_KEY=""))
        self.assertIn("as v1.2.3", self.script("publish out", 1, GITHUB_REF_NAME="main"))
        for command in ("publish out --rehearse", "publish --rehearse", "publish"):
            self.assertIn("usage", self.script(command, 1))
        self.assertEqual(self.calls(), [])

    def test_each_missing_precondition_stops_a_release(self):
        self.assertEqual(self.script("preflight"), "")
        self.assertIn("as v1.2.3", self.script("preflight", 1, GITHUB_REF_NAME="v1.2.4"))
        self.assertIn("already been released", self.script("preflight", 1, RELEASED="v1.2.3"))
        for passed in ("", "pull_request"):
            self.assertIn("CI has not passed", self.script("preflight", 1, PASSED=passed))
        broken = {"mintmark.pub": "", "CHANGELOG.md": "## [1.2.3] – unreleased", "deploy/chart/Chart.yaml": "version: 1.2.3"}
        for count, (name, text) in enumerate(broken.items(), 1):
            (self.root / name).write_text(text)
            report = self.script("preflight", 1)
            self.assertIn(name, report)
            self.assertEqual(report.count("::error::"), count)

    def test_a_rehearsal_only_warns(self):
        (self.root / "mintmark.pub").unlink()
        report = self.script("preflight", GITHUB_EVENT_NAME="workflow_dispatch", GITHUB_REF_TYPE="branch", GITHUB_REF_NAME="main")
        self.assertRegex(report, r"^::warning::.*mintmark.pub.*\n$")


if __name__ == "__main__":
    unittest.main()
