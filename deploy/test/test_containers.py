"""The images, the chart's pod and compose.yaml, run by podman."""

import unittest

import yaml

from real import DEPLOY, MINTMARK, Site, installed, require_namespaces, run


def pod():
    """The first server's pod as the chart makes it, less what podman has not: probes, names of pods, optional secrets, and Kubernetes."""
    values = ["--set", "trustDomain=example.org,image=localhost/mintmark"]
    rendered = run(installed("helm", "helm"), "template", "m", DEPLOY / "chart", *values).replace("$(POD_NAME)", "m-server-0")
    objects = {one["kind"]: one for one in yaml.safe_load_all(rendered) if one and one["metadata"]["name"] == "m-server"}
    spec = objects["StatefulSet"]["spec"]["template"]["spec"]
    [container] = spec["containers"]
    for name in ("env", "ports", "livenessProbe", "readinessProbe"):
        del container[name]
    missing = ("join", "pod-token")
    container["volumeMounts"] = [one for one in container["volumeMounts"] if one["name"] not in missing]
    [claim] = objects["StatefulSet"]["spec"]["volumeClaimTemplates"]
    data = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
    spec["volumes"] = [data, *(one for one in spec["volumes"] if one["name"] not in missing)]
    spec["hostNetwork"] = True
    files = objects["ConfigMap"]["data"]
    for name, text in files.items():
        files[name] = "\n".join(line for line in text.splitlines() if not line.startswith("kubernetes."))
    return yaml.safe_dump_all([
        objects["ConfigMap"],
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **claim},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "m-server-0"}, "spec": spec},
    ])


class Containers(unittest.TestCase):
    def test_the_pod_gets_ready_and_the_compose_file_starts_a_cluster(self):
        require_namespaces()
        with Site() as site:
            (site.folder / "pod.yaml").write_text(pod())
            run("unshare", "-n", "-m", DEPLOY / "test/containers.sh", site.folder, MINTMARK, site.folder / "pod.yaml")


if __name__ == "__main__":
    unittest.main()
