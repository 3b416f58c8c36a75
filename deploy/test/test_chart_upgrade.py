"""An upgrade from the last release's chart needs no new value, removes no object and changes no immutable field."""

import shutil
import unittest

from real import ROOT, Site, run
from test_chart import BASE, CHART, STEPS
from test_chart_pods import Object, render

# Release 0.6.
LAST_RELEASE = "6fb274f"
UPGRADE = ["--is-upgrade", "--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID"]
INSTALLATIONS = {**STEPS, "a mesh": [*BASE, "--set", "istio=ambient,servers.storage=10Gi,servers.storageClass=fast"]}
# A kind that is missing here fails the test.
IMMUTABLE = {
    "StatefulSet": ["spec.selector", "spec.serviceName", "spec.podManagementPolicy", "spec.volumeClaimTemplates", "spec.revisionHistoryLimit"],
    "DaemonSet": ["spec.selector"],
    "Service": ["spec.clusterIP", "spec.clusterIPs", "spec.ipFamilies", "spec.loadBalancerClass", "spec.healthCheckNodePort"],
    "CSIDriver": ["spec.attachRequired", "spec.volumeLifecycleModes", "spec.podInfoOnMount", "spec.fsGroupPolicy"],
    "RoleBinding": ["roleRef"],
    "ClusterRoleBinding": ["roleRef"],
    "Secret": ["type", "immutable"],
    "ConfigMap": ["immutable"],
    "ResourceQuota": ["spec.scopes"],
    "Pod": ["spec"],
    **{kind: [] for kind in ("ServiceAccount", "Role", "ClusterRole", "PodDisruptionBudget", "ClusterSPIFFEID", "PodMonitor",
                             "PrometheusRule", "ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding")},
}


def lookup(value: Object, path: str) -> object:
    first, _, rest = path.partition(".")
    return lookup(value[first], rest) if rest else value.get(first)


class Upgrade(unittest.TestCase):
    def test_the_same_values_keep_every_object_and_its_immutable_fields(self) -> None:
        folder = self.enterContext(Site()).folder
        run("git", "archive", "-o", folder / "old.tar", LAST_RELEASE, "deploy", cwd=ROOT)
        run("tar", "-xf", "old.tar", cwd=folder)
        old_chart = folder / "deploy/chart"
        # With --reuse-values, Helm combines the new templates with the old defaults.
        reused = shutil.copytree(CHART, folder / "reused")
        shutil.copy(old_chart / "values.yaml", reused)
        for installation, values in INSTALLATIONS.items():
            with self.subTest(installation):
                old, new = render(old_chart, *values), render(CHART, *values, *UPGRADE)
                self.assertEqual(render(reused, *values, *UPGRADE), new)
                self.assertLessEqual(set(old), set(new))
                for (kind, name), before in old.items():
                    # Hooks are recreated, not updated.
                    if "helm.sh/hook" not in before["metadata"].get("annotations", {}):
                        for path in IMMUTABLE[kind]:
                            self.assertEqual(lookup(new[kind, name], path), lookup(before, path), f"{kind} {name}: {path}")


if __name__ == "__main__":
    unittest.main()
