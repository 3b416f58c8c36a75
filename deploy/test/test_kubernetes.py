"""The chart, installed by Helm into a cluster of one node with a real API server and kubelet."""

import os
import subprocess
import unittest

from real import DEPLOY, MINTMARK, Site, run

OWN = ["unshare", "-n", "-m", "-p", "-f", "--kill-child", "--mount-proc"]
CASES = [
    *("csi", "strangers", "restart", "rotation", "mtls", "resources", "scale", "tokens"),
    # After these, an old root authority stays for an hour, so `mtls` could not end.
    *("pod-files", "pod-times", "mtls-files"),
    *("reinstall", "spire-agent"),
]


class Kubernetes(unittest.TestCase):
    def test_pods_get_identities_and_nobody_else(self):
        if subprocess.run([*OWN, "true"], capture_output=True).returncode:
            self.skipTest("this machine allows no namespaces of one's own")
        group = f"mintmark-test-{os.getpid()}"
        # The processes are gone by then, but not their groups.
        self.addCleanup(run, "find", "/sys/fs/cgroup", "-depth", "-path", f"*/{group}*", "-type", "d", "-exec", "rmdir", "{}", "+")
        with Site() as site:
            wanted = os.environ.get("CASES", "").split()
            printed = run(*OWN, DEPLOY / "test/kubernetes.sh", site.folder, MINTMARK, group, *(wanted or CASES))
            notable = [line for line in printed.splitlines() if " is left out: " in line or ", p99 " in line]
            print(printed if wanted else "\n".join(notable))


if __name__ == "__main__":
    unittest.main()
