"""The chart, installed by Helm into clusters of one node with a real API server and kubelet."""

import os
import unittest

from real import DEPLOY, MINTMARK, Site, require_namespaces, run

OWN = ["unshare", "-n", "-m", "-p", "-f", "--kill-child", "--mount-proc"]
CASES = [
    *("csi", "strangers", "restart", "rotation", "mtls", "resources", "scale", "tokens", "other-clusters"),
    # After these, an old root authority stays for an hour, so `mtls` could not end.
    *("pod-files", "pod-times", "mtls-files", "istio"),
    # In this order, `recovery` also shows that an upgraded installation refuses to create a second CA.
    *("upgrade", "recovery"),
    *("reinstall", "spire-agent"),
]
WANTED = os.environ.get("CASES", "").split()
# This case has a script of its own, because it needs two clusters.
CLUSTERS = "clusters"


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
    @unittest.skipIf(WANTED == [CLUSTERS], "not selected")
    def test_pods_get_identities_and_nobody_else(self):
        self.script("kubernetes.sh", *(case for case in WANTED or CASES if case != CLUSTERS))

    @unittest.skipIf(WANTED and CLUSTERS not in WANTED, "not selected")
    def test_two_clusters_share_external_servers_but_not_their_identities(self):
        self.script("kubernetes/clusters.sh")


if __name__ == "__main__":
    unittest.main()
