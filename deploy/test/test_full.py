"""How `.ci/full` selects, records and resumes its steps, in a repository whose build tools only log their calls."""

import re
import shutil
import subprocess
import unittest

from real import ROOT, Site, run

TOOLS = """
step() { :; }
add_cargo_tool() { :; }
workspace() { cargo "$@"; }
cargo() { echo "$*" >>target/calls; [ "$1" != doc ] || . target/during-docs; }
"""


def groups() -> dict[str, list[str]]:
    lines = (line.split(": ") for line in run(ROOT / ".ci/full", "--groups").splitlines())
    return {name: steps.split() for name, steps in lines}


class Groups(unittest.TestCase):
    def test_each_step_is_in_exactly_one_group(self):
        defined = re.findall(r"^step_(\w+)\(", (ROOT / ".ci/full").read_text(), re.M)
        self.assertCountEqual([step.replace("-", "_") for steps in groups().values() for step in steps], defined)

    def test_no_group_hides_a_step(self):
        self.assertFalse(groups().keys() & run(ROOT / ".ci/full", "--list").split())

    def test_each_group_has_a_job_and_is_documented(self):
        self.assertCountEqual(re.findall(r"\{group: ([\w-]+)", (ROOT / ".github/workflows/ci.yaml").read_text()), groups())
        for name in groups():
            self.assertIn(f"`{name}`", (ROOT / "CONTRIBUTING.md").read_text())


class Resuming(unittest.TestCase):
    def setUp(self):
        self.root = self.enterContext(Site()).folder
        for directory in (".ci", "target"):
            (self.root / directory).mkdir()
        shutil.copy(ROOT / ".ci/full", self.root / ".ci")
        for script in ("lint-scripts", "macos-check"):
            (self.root / ".ci" / script).symlink_to(shutil.which("true"))
        (self.root / ".ci/tools").write_text(TOOLS)
        (self.root / ".gitignore").write_text("target")
        (self.root / "lib.rs").write_text("sample_or_exhaustive(")
        run("git", "init", cwd=self.root)
        run("git", "add", ".", cwd=self.root)

    def executed(self, name: str, during_docs: str = "true", status: int = 0) -> set[str]:
        (self.root / "target/during-docs").write_text(during_docs)
        done = subprocess.run([self.root / ".ci/full", name], capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done)
        return set(re.findall(r"^(\S+) +\w+ +\d+ s$", done.stdout, re.M))

    def test_a_group_repeats_only_its_failed_steps(self):
        self.assertCountEqual(self.executed("source", "false", status=1), groups()["source"])
        self.assertEqual(self.executed("source"), {"docs"})
        (self.root / "target/calls").unlink()
        self.assertEqual(self.executed("source"), set())
        self.assertFalse((self.root / "target/calls").exists())

    def test_a_named_step_always_runs_and_its_failure_replaces_a_pass(self):
        self.executed("source")
        self.assertEqual(self.executed("docs", "false", status=1), {"docs"})
        self.assertEqual(self.executed("source"), {"docs"})

    def test_any_change_to_the_sources_invalidates_the_results(self):
        self.executed("source")
        for change in ("echo >>lib.rs", "chmod +x lib.rs", "touch new.rs", "git add new.rs && rm new.rs"):
            run("sh", "-c", change, cwd=self.root)
            self.assertCountEqual(self.executed("source"), groups()["source"], change)

    def test_a_step_that_overlaps_an_edit_is_not_recorded(self):
        self.executed("docs", "touch new.rs")
        (self.root / "new.rs").unlink()
        self.assertIn("docs", self.executed("source"))

    def test_an_unknown_name_runs_nothing(self):
        self.assertEqual(self.executed("sorce", status=2), set())


if __name__ == "__main__":
    unittest.main()
