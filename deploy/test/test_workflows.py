"""The workflows for GitHub: they are valid, and leave all work to scripts that also run elsewhere."""

import os
import re
import unittest

from real import ROOT, installed, run

ACTIONLINT = "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"
WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yaml"))


class Workflows(unittest.TestCase):
    def test_actionlint_finds_nothing(self):
        self.assertEqual(run(installed("go", "Go"), "run", ACTIONLINT, *WORKFLOWS, cwd=ROOT), "")

    def test_each_step_calls_one_script_of_the_repository(self):
        commands = [command for file in WORKFLOWS for command in re.findall(r"\brun: (.*)", file.read_text())]
        self.assertTrue(commands)
        for command in commands:
            self.assertRegex(command, r"^\.ci/\w+( [\w/-]+| \$\{\{ matrix\.\w+ \}\})*$")
            self.assertTrue(os.access(ROOT / command.split()[0], os.X_OK), command)


if __name__ == "__main__":
    unittest.main()
