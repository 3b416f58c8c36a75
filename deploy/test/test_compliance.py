"""Detection rules in the tools of others, and reports where nobody knows the cluster."""

import json
import re
import subprocess
import tempfile
import unittest

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from real import DEPLOY, MINTMARK, ROOT, Site, installed, run

# These would download lists of attacks.
OFFLINE = ["--exclude", "attacktag", "--exclude", "d3_fendtag"]


def verify(file, key):
    """Checks a report as somebody who has nothing but the file and the key."""
    with tempfile.TemporaryDirectory() as home:
        command = [MINTMARK, "report", "verify", file, "--vkey", key]
        return subprocess.run(command, env={"HOME": home}, cwd=home, capture_output=True, text=True)


class Compliance(unittest.TestCase):
    def test_sigma_takes_our_rules_and_the_one_of_the_guide(self):
        sigma = installed("sigma", "sigma-cli")
        rules = DEPLOY / "detections"
        run(sigma, "check", *OFFLINE, "--fail-on-issues", rules)
        convert = (sigma, "convert", "--target", "loki", "--without-pipeline")
        queries = run(*convert, rules)
        self.assertGreater(queries.count("count_over_time"), 3)
        self.assertRegex(queries, r"repeats ?>= ?100")
        released = run(*convert, "--file-pattern", "*.yaml", rules)
        self.assertCountEqual(released.splitlines(), queries.splitlines())
        guide = (ROOT / "docs/guides/compliance.md").read_text()
        rule = re.search(r"(    title: .*?mintmark_response.*?\n)", guide, re.S)[1]
        with tempfile.TemporaryDirectory() as folder:
            file = f"{folder}/mass-ban.yaml"
            with open(file, "w") as out:
                out.write(re.sub("^    ", "", rule, flags=re.M))
            run(MINTMARK, "audit", "detect", "--file", rules / "normal-day.jsonl", "--rules", file)

    def test_a_report_verifies_without_the_cluster_and_an_altered_one_does_not(self):
        with Site() as site:
            site.cluster()
            site.mintmark("jwt", "fetch", "--audience", "a")
            key = json.loads(site.mintmark("audit", "verify", "-o", "json"))["vkey"]
            for form in "html", "json":
                report = site.mintmark("report", "soc2", "--since", "90d", "-o", form)
                file = site.folder / f"report.{form}"
                file.write_text(report)
                self.assertEqual(verify(file, key).returncode, 0, verify(file, key).stderr)
                file.write_text(report.replace("SOC 2", "SOC 3", 1))
                self.assertEqual(verify(file, key).returncode, 8)
            inventory = site.mintmark("report", "crypto", "-o", "cyclonedx")
            self.assertIsNone(JsonStrictValidator(SchemaVersion.V1_6).validate_str(inventory))


if __name__ == "__main__":
    unittest.main()
