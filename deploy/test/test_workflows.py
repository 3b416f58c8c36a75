"""The workflows for GitHub: they are valid, leave all work to scripts, and keep secrets from third-party code."""

import os
import re
import unittest

import yaml

from real import ROOT, installed, run

ACTIONLINT = "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"
WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.y*ml"))
# These build nothing and run no artifact, which test_publish.py checks for the scripts.
TRUSTED = {".ci/preflight", ".ci/publish", "actions/checkout", "actions/download-artifact", "actions/deploy-pages"}


def jobs(file) -> dict[str, dict]:
    """The jobs of a workflow, with the settings that they inherit."""
    workflow = yaml.safe_load(file.read_text())
    inherited = {"permissions": workflow.get("permissions", "write-all"), "inherited-env": workflow.get("env")}
    return {name: inherited | job for name, job in workflow["jobs"].items()}


def programs(job: dict) -> set[str]:
    return {re.split("[ @]", step.get("run") or step["uses"])[0] for step in job["steps"]}


def is_privileged(job: dict) -> bool:
    return "environment" in job or "write" in str(job["permissions"]) or bool(re.search(r"\bsecrets\b|github\.token", str(job)))


class Workflows(unittest.TestCase):
    def test_actionlint_finds_nothing(self):
        self.assertEqual(run(installed("go", "Go"), "run", ACTIONLINT, *WORKFLOWS, cwd=ROOT), "")

    def test_each_step_calls_one_script_of_the_repository(self):
        commands = [command for file in WORKFLOWS for command in re.findall(r"\brun: (.*)", file.read_text())]
        self.assertTrue(commands)
        for command in commands:
            self.assertRegex(command, r"^\.ci/[\w-]+( [\w/-]+| \$\{\{ matrix\.\w+ \}\})*$")
            self.assertTrue(os.access(ROOT / command.split()[0], os.X_OK), command)

    def test_no_job_with_a_secret_or_write_access_runs_third_party_code(self):
        # Any step can tamper with the later ones, so a job is the smallest boundary.
        privileged = {(file.name, name): job for file in WORKFLOWS for name, job in jobs(file).items() if is_privileged(job)}
        self.assertIn(("release.yaml", "publish"), privileged)
        for name, job in privileged.items():
            self.assertEqual(programs(job) - TRUSTED, set(), name)
            self.assertFalse(job.keys() & {"container", "services"}, name)

    def test_actions_are_pinned_and_leave_no_token_behind(self):
        for step in (step for file in WORKFLOWS for job in jobs(file).values() for step in job["steps"] if "uses" in step):
            self.assertRegex(step["uses"], r"^actions/[\w/-]+@[0-9a-f]{40}$")
            if step["uses"].startswith("actions/checkout"):
                self.assertIs(step["with"]["persist-credentials"], False)


class ReleaseOrder(unittest.TestCase):
    jobs = jobs(ROOT / ".github/workflows/release.yaml")

    def before(self, name: str) -> set[str]:
        return {earlier for needed in self.jobs[name].get("needs", []) for earlier in {needed} | self.before(needed)}

    def test_preconditions_come_first_and_signing_comes_last(self):
        for name in self.jobs.keys() - {"preflight"}:
            self.assertIn("preflight", self.before(name), name)
        self.assertEqual(self.before("publish"), self.jobs.keys() - {"publish"})
        checks = {program for name in self.before("publish") for program in programs(self.jobs[name])}
        self.assertLessEqual({".ci/vet", ".ci/try-release"}, checks)
        self.assertFalse([program for program in checks if "cache" in program])

    def test_a_rehearsal_has_neither_secrets_nor_write_access(self):
        for name, job in self.jobs.items():
            for step in job["steps"]:
                if "github.event_name == 'push'" not in (job.get("if"), step.get("if")):
                    self.assertNotIn("write", str(job["permissions"]), name)
                    self.assertNotIn("secrets", str([step, job.get("env"), job["inherited-env"]]), name)


if __name__ == "__main__":
    unittest.main()
