"""Helm's conventions for names and labels, also when the chart is part of another."""

import json
import pathlib
import shutil
import unittest

from real import Site
from test_chart import BASE, CHART, CONNECTED, PRODUCTION, helm
from test_chart_network import EXPOSED
from test_chart_pods import everywhere, field, pods, render

EVERYTHING = [*PRODUCTION, *EXPOSED, "--set", "podCertificates.enabled=true,istio=ambient"]
REQUIRED = {"trustDomain": "example.org", "image": "image"}


class Conventions(unittest.TestCase):
    def parent(self, *aliases: str) -> pathlib.Path:
        folder: pathlib.Path = self.enterContext(Site()).folder
        shutil.copytree(CHART, folder / "charts/mintmark")
        dependencies = [{"name": "mintmark", "version": "*", "alias": alias, "condition": f"{alias}.enabled"} for alias in aliases]
        (folder / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}))
        return folder

    def test_every_object_has_the_standard_and_common_labels(self) -> None:
        common = {"team": "1", "app.kubernetes.io/name": "other"}
        for values in (EVERYTHING, CONNECTED):
            for (kind, name), one in render(CHART, *values, commonLabels=common).items():
                labels = one["metadata"]["labels"]
                self.assertEqual((labels["team"], labels["app.kubernetes.io/name"]), ("1", "mintmark"), name)
                if kind != "Pod":
                    self.assertEqual(labels["helm.sh/chart"], f"mintmark-{labels['app.kubernetes.io/version']}")
                    self.assertEqual(labels["app.kubernetes.io/managed-by"], "Helm")
        self.assertEqual({name: pod["labels"]["team"] for name, pod in pods("metadata", commonLabels=common).items()}, everywhere("1"))

    def test_overrides_are_equivalent_to_another_release_name_and_namespace(self) -> None:
        for values in (EVERYTHING, CONNECTED):
            expected = helm("template", "m-ca", CHART, "--namespace", "trust", *values)
            for override in ("nameOverride=ca", "fullnameOverride=m-ca"):
                self.assertEqual(helm("template", "m", CHART, *values, "--set", f"{override},namespaceOverride=trust"), expected)

    def test_names_that_yaml_reads_as_other_types_remain_strings(self) -> None:
        objects = render(CHART, *EVERYTHING, fullnameOverride="no", namespaceOverride="123")
        self.assertNotRegex(json.dumps([*objects.values()]), r'(name|instance)": false|namespace": 123')

    def test_a_name_that_is_too_long_for_pods_is_refused(self) -> None:
        with self.assertRaisesRegex(AssertionError, "fullnameOverride"):
            helm("template", "m" * 46, CHART, *BASE)
        helm("template", "m" * 53, CHART, *BASE, "--set", f"fullnameOverride={'m' * 45}")

    def test_a_parent_chart_can_enable_and_disable_it(self) -> None:
        parent = self.parent("ca")
        self.assertEqual(render(parent, ca={"enabled": False}), {})
        self.assertEqual(render(parent, ca={"enabled": True, **REQUIRED}).keys(), render(CHART, *BASE).keys())

    def test_two_copies_in_one_release_select_their_own_pods(self) -> None:
        values = {name: {**REQUIRED, "agents": False, "nameOverride": name} for name in ("a", "b")}
        objects = render(self.parent(*values), **values)
        self.assertNotEqual(objects["Service", "m-a"]["spec"]["selector"], objects["Service", "m-b"]["spec"]["selector"])

    def test_global_pull_secrets_are_the_default(self) -> None:
        values = {"global": {"imagePullSecrets": ["one", {"name": "two"}]}}
        self.assertEqual(field("imagePullSecrets", **values), everywhere([{"name": "one"}, {"name": "two"}]))
        own = [{"name": "own"}]
        self.assertEqual(field("imagePullSecrets", agentPodSpec={"imagePullSecrets": own}, **values), everywhere(own))


if __name__ == "__main__":
    unittest.main()
