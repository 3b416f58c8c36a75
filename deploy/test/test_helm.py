"""The chart, installed into a real cluster by several versions of Helm and from rendered manifests."""

import os
import unittest

from real import require_namespaces
from test_kubernetes import Scenario


class Helm(unittest.TestCase):
    def test_every_way_to_install_gives_a_pod_its_identity_or_fails(self):
        require_namespaces()
        Scenario("helm", [os.environ["HELM_TEST_TOOLS"]], "kubernetes/helm.sh").run()


if __name__ == "__main__":
    unittest.main()
