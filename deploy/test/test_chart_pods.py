"""The chart's pods in a shared cluster: priorities, placement, pull secrets and metadata."""

import json
import pathlib
import unittest
from typing import Any

import yaml
from real import installed, run
from test_chart import BASE, CHART, helm

Object = dict[str, Any]
LINUX = {"kubernetes.io/os": "linux"}
NODE, CLUSTER = "system-node-critical", "system-cluster-critical"


def render(chart: pathlib.Path, *arguments: str, **values: object) -> dict[tuple[str, str], Object]:
    """Returns a release's objects by kind and name."""
    text = run(installed("helm", "helm"), "template", "m", chart, *arguments, "-f", "-", input=json.dumps(values))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


def pods(part: str, **values: object) -> dict[str, Object]:
    """Returns the `metadata` or `spec` of every pod and pod template, by component."""
    found = (one.get("spec", {}).get("template", one) for one in render(CHART, *BASE, **values).values())
    return {one["metadata"]["labels"]["app.kubernetes.io/component"]: one[part] for one in found if "containers" in one.get("spec", {})}


def field(name: str, **values: object) -> dict[str, Any]:
    return {component: spec.get(name) for component, spec in pods("spec", **values).items()}


def everywhere(value: object) -> dict[str, object]:
    return dict.fromkeys(("server", "agent", "check"), value)


class Pods(unittest.TestCase):
    def test_daemons_are_critical_unless_the_values_say_otherwise(self) -> None:
        self.assertEqual(field("priorityClassName"), {"server": CLUSTER, "agent": NODE, "check": None})
        for name in ("high", ""):
            spec = {"priorityClassName": name}
            self.assertEqual(field("priorityClassName", serverPodSpec=spec, agentPodSpec=spec), everywhere(name or None))

    def test_the_quota_covers_exactly_the_critical_classes_in_use(self) -> None:
        cases: list[tuple[Object, list[str] | None]] = [
            ({}, [NODE, CLUSTER]),
            ({"agents": False}, [CLUSTER]),
            ({"externalServers": ["ca.example.org:8081"]}, [NODE]),
            ({"serverPodSpec": {"priorityClassName": NODE}}, [NODE]),
            ({"serverPodSpec": {"priorityClassName": "high"}, "agentPodSpec": {"priorityClassName": ""}}, None),
            ({"priorityQuota": False}, None),
        ]
        for values, classes in cases:
            with self.subTest(values):
                quota = render(CHART, *BASE, **values).get(("ResourceQuota", "m-critical-pods"))
                self.assertEqual(quota and quota["spec"]["scopeSelector"]["matchExpressions"][0]["values"], classes)

    def test_every_pod_has_the_pull_secrets(self) -> None:
        one, other = [{"name": "one"}], [{"name": "other"}]
        for spec in ("serverPodSpec", "agentPodSpec"):
            self.assertEqual(field("imagePullSecrets", **{spec: {"imagePullSecrets": one}}), everywhere(one))
        both = field("imagePullSecrets", serverPodSpec={"imagePullSecrets": other}, agentPodSpec={"imagePullSecrets": one})
        self.assertEqual(both, {**everywhere(one), "server": other})
        notes = helm("install", "m", CHART, "--dry-run=client", *BASE, "--set", "agentPodSpec.imagePullSecrets[0].name=one")
        example = notes.split("echo '")[1].split("'")[0]
        self.assertEqual(yaml.safe_load(example)["spec"]["imagePullSecrets"], one)

    def test_pods_run_on_linux_and_the_test_pod_on_a_node_with_an_agent(self) -> None:
        self.assertEqual(field("nodeSelector"), everywhere(LINUX))
        pool = {"pool": "a"}
        self.assertEqual(field("nodeSelector", agentPodSpec={"nodeSelector": pool}), {**everywhere(LINUX | pool), "server": LINUX})
        required = "requiredDuringSchedulingIgnoredDuringExecution"
        nodes: Object = {"nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]}}}
        apart = nodes | {"podAntiAffinity": {required: [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {}}]}}
        self.assertEqual(field("affinity", agentPodSpec={"affinity": apart}), {"server": None, "agent": apart, "check": nodes})

    def test_the_test_pod_tolerates_only_the_taints_in_the_values(self) -> None:
        anything, one, other = [{"operator": "Exists"}], [{"key": "one"}], [{"key": "other"}]
        self.assertEqual(field("tolerations"), {**everywhere(None), "agent": anything})
        self.assertEqual(field("tolerations", serverPodSpec={"tolerations": one}), {**everywhere(one), "agent": anything})
        both = field("tolerations", serverPodSpec={"tolerations": other}, agentPodSpec={"tolerations": one})
        self.assertEqual(both, {**everywhere(one), "server": other})

    def test_every_container_has_the_requests_and_limits_that_a_quota_requires(self) -> None:
        resources = {kind: {"cpu": "1", "memory": "1Gi"} for kind in ("requests", "limits")}
        for servers in ({}, {"maintenanceImage": "busybox"}):
            specs = pods("spec", serverResources=resources, agentResources=resources, selinuxImage="ubi", servers=servers)
            containers = [one for spec in specs.values() for one in spec["containers"] + spec.get("initContainers", [])]
            self.assertEqual([one.get("resources") for one in containers], [resources] * 4)

    def test_labels_and_annotations_reach_every_pod_but_not_its_selector(self) -> None:
        labels = {"team": "a", "app.kubernetes.io/name": "other"}
        found = pods("metadata", podLabels=labels, podAnnotations={"owner": "c"}, servers={"podLabels": {"team": "b"}})
        self.assertEqual({name: pod["labels"]["team"] for name, pod in found.items()}, {**everywhere("a"), "server": "b"})
        for pod in found.values():
            self.assertEqual((pod["labels"]["app.kubernetes.io/name"], pod["annotations"]["owner"]), ("mintmark", "c"))

    def test_daemons_stay_out_of_the_mesh_that_they_serve_and_the_test_pod_out_of_any(self) -> None:
        opt_out = {"sidecar.istio.io/inject": "false", "istio.io/dataplane-mode": "none"}
        for mode in ("", "sidecar", "ambient"):
            found = pods("metadata", istio=mode)
            outside = {name: opt_out.items() <= pod["labels"].items() for name, pod in found.items()}
            self.assertEqual(outside, {**everywhere(bool(mode)), "check": True})
            self.assertEqual(found["check"]["annotations"]["linkerd.io/inject"], "disabled")

    def test_only_a_single_server_may_always_be_evicted_while_it_is_not_ready(self) -> None:
        for count, policy in ((1, "AlwaysAllow"), (3, None)):
            budget = render(CHART, *BASE, servers={"count": count})["PodDisruptionBudget", "m-server"]
            self.assertEqual(budget["spec"].get("unhealthyPodEvictionPolicy"), policy)

    def test_only_the_values_replace_the_schedulers_spreading_over_zones(self) -> None:
        self.assertEqual(field("topologySpreadConstraints"), everywhere(None))
        racks = [{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}]
        self.assertEqual(field("topologySpreadConstraints", serverPodSpec={"topologySpreadConstraints": racks})["server"], racks)

    def test_probes_tolerate_a_busy_node(self) -> None:
        containers = field("containers")
        for daemon in ("server", "agent"):
            for probe in ("livenessProbe", "readinessProbe"):
                self.assertGreaterEqual(containers[daemon][0][probe]["timeoutSeconds"], 5)

    def test_several_agents_may_restart_at_once(self) -> None:
        for limit in (3, "10%"):
            agents = render(CHART, *BASE, agentMaxUnavailable=limit)["DaemonSet", "m-agent"]
            self.assertEqual(agents["spec"]["updateStrategy"]["rollingUpdate"], {"maxUnavailable": limit})


if __name__ == "__main__":
    unittest.main()
