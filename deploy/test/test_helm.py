"""The chart, installed into a real cluster by several versions of Helm and from rendered manifests."""

import os
import unittest

from test_kubernetes import ClusterTest


class Helm(ClusterTest):
    def test_every_way_to_install_gives_a_pod_its_identity_or_fails(self):
        self.script("kubernetes/helm.sh", os.environ["HELM_TEST_TOOLS"])


if __name__ == "__main__":
    unittest.main()
