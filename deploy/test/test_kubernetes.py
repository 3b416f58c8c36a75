"""The chart, installed by Helm into clusters with a real API server, kubelet and kube-proxy."""

import dataclasses
import os
import pathlib
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from real import DEPLOY, MINTMARK, ROOT, Site, require_namespaces, run

OWN = ["unshare", "-n", "-m", "-p", "-f", "--kill-child", "--mount-proc"]
LOGS = ROOT / "target/tmp/kubernetes"


@dataclasses.dataclass(frozen=True)
class Scenario:
    """A script with a cluster of its own."""

    name: str
    arguments: list[str]
    script: str = "kubernetes.sh"
    environment: dict[str, str] = dataclasses.field(default_factory=dict)

    def run(self, images: pathlib.Path | None = None) -> None:
        LOGS.mkdir(parents=True, exist_ok=True)
        log = LOGS / f"{self.name}.log"
        group = f"mintmark-test-{os.getpid()}-{self.name}"
        start = time.monotonic()
        with Site() as site, log.open("w") as output:
            site.callback(remove_cgroups, group)
            if images:
                (site.folder / "images.tar").symlink_to(images)
            command = [*OWN, DEPLOY / "test" / self.script, site.folder, MINTMARK, group, *self.arguments]
            status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=os.environ | self.environment)
        printed = log.read_text(errors="replace")
        measurements = [line for line in printed.splitlines() if ", p99 " in line]
        print(f"{self.name} {'FAILED' if status else 'passed'} in {time.monotonic() - start:.0f} s: {log}", *measurements, sep="\n", flush=True)
        if status:
            raise AssertionError(printed)


def remove_cgroups(prefix: str) -> None:
    """Removes the groups that outlive a scenario's processes, without walking those of running scenarios."""
    root = pathlib.Path("/sys/fs/cgroup")
    for group in {path.resolve() for pattern in (f"{prefix}*", f"*/{prefix}*") for path in root.glob(pattern)}:
        run("find", group, "-depth", "-type", "d", "-delete")


# The longest come first, because only a few run at once.
SCENARIOS = [
    # In this order, `recovery` also shows that an upgraded installation refuses to create a second CA.
    Scenario("runbooks", ["upgrade", "recovery"]),
    Scenario("pod-certificates", ["pod-files", "pod-times", "mtls-files"],
             environment={"PATH": os.pathsep.join(filter(None, [os.environ.get("POD_CERTIFICATES_BIN"), os.environ["PATH"]]))}),
    # After `istio`, an old root authority stays for an hour, so `mtls` could not end.
    Scenario("features", ["csi", "strangers", "restart", "rotation", "mtls", "resources", "scale", "tokens", "other-clusters", "istio"]),
    Scenario("installations", ["reinstall", "spire-agent", "guide", "trust-domain"]),
    Scenario("ipv6", ["csi", "network", "outages"], environment={"IP_FAMILIES": "ipv6"}),
    Scenario("dual-stack", ["network", "file-modes", "zones", "subchart"], environment={"IP_FAMILIES": "dual"}),
    Scenario("clusters", [], "kubernetes/clusters.sh"),
    Scenario("lifecycle", os.environ.get("EVENTS", "").split(), "kubernetes/lifecycle.sh"),
]


def select(names: list[str]) -> list[Scenario]:
    """Returns the named scenarios, and one for the remaining names, which are cases."""
    scenarios = [one for one in SCENARIOS if one.name in names or not names]
    cases = [name for name in names if all(name != one.name for one in SCENARIOS)]
    return [*scenarios, Scenario("cases", cases)] if cases else scenarios


class Kubernetes(unittest.TestCase):
    def test_every_scenario_passes(self) -> None:
        require_namespaces()
        folder = self.enterContext(Site()).folder
        run(*OWN, DEPLOY / "test/kubernetes/build-images", folder, MINTMARK)
        # A scenario spends most of its time waiting for Kubernetes.
        with ThreadPoolExecutor(int(os.environ.get("JOBS", "3"))) as pool:
            results = {one.name: pool.submit(one.run, folder / "images.tar") for one in select(os.environ.get("CASES", "").split())}
        for name, result in results.items():
            with self.subTest(name):
                result.result()


if __name__ == "__main__":
    unittest.main()
