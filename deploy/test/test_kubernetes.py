"""The chart, installed by Helm into clusters with a real API server, kubelet and kube-proxy."""

import os
import unittest

from real import DEPLOY, MINTMARK, Site, require_namespaces, run

OWN = ["unshare", "-n", "-m", "-p", "-f", "--kill-child", "--mount-proc"]
# .ci/kubernetes runs the cases for Pod Certificates separately, with a later Kubernetes.
CASES = [
    *("csi", "strangers", "restart", "rotation", "mtls", "resources", "scale", "tokens", "other-clusters"),
    # After this, an old root authority stays for an hour, so `mtls` could not end.
    "istio",
    # In this order, `recovery` also shows that an upgraded installation refuses to create a second CA.
    *("upgrade", "recovery"),
    *("reinstall", "spire-agent", "guide"),
]
WANTED = os.environ.get("CASES", "").split()
# These two have scripts of their own, because they need a second cluster or node.
SELECTED_CASES = [case for case in WANTED or CASES if case not in ("clusters", "lifecycle")]


class ClusterTest(unittest.TestCase):
    def script(self, name, *cases):
        require_namespaces()
        group = f"mintmark-test-{os.getpid()}"
        # The processes are gone by then, but not their groups.
        self.addCleanup(run, "find", "/sys/fs/cgroup", "-depth", "-path", f"*/{group}*", "-type", "d", "-exec", "rmdir", "{}", "+")
        with Site() as site:
            printed = run(*OWN, DEPLOY / "test" / name, site.folder, MINTMARK, group, *cases)
            notable = [line for line in printed.splitlines() if ", p99 " in line]
            print(printed if WANTED else "\n".join(notable))


class Kubernetes(ClusterTest):
    @unittest.skipUnless(SELECTED_CASES, "not selected")
    def test_pods_get_identities_and_nobody_else(self):
        self.script("kubernetes.sh", *SELECTED_CASES)

    @unittest.skipIf(WANTED and "lifecycle" not in WANTED, "not selected")
    def test_no_request_fails_during_the_lifecycle_of_pods_and_nodes(self) -> None:
        self.script("kubernetes/lifecycle.sh", *os.environ.get("EVENTS", "").split())

    @unittest.skipIf(WANTED and "clusters" not in WANTED, "not selected")
    def test_two_clusters_share_external_servers_but_not_their_identities(self):
        self.script("kubernetes/clusters.sh")


if __name__ == "__main__":
    unittest.main()
