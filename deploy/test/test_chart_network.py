"""The chart's listeners, Services, Ingresses and NetworkPolicies. kubernetes/cases/network.sh sends traffic through them."""

import tomllib
import unittest

from real import Site, installed, run
from test_chart import BASE, CHART, CONNECTED, configurations, helm
from test_chart_pods import Object, render

EXPOSED = [
    *("--set", "openid.url=https://id.example.org/prod,federation.url=https://bundle.example.org:9443,servers.ingress.host=ca.example.org"),
    *(f"--set={endpoint}.{kind}.enabled=true" for endpoint in ("servers", "openid", "federation") for kind in ("ingress", "loadBalancer")),
    *("--set", "networkPolicy.enabled=true,ipFamilyPolicy=PreferDualStack"),
]


def allowed(policy: Object, direction: str) -> dict[int, list[Object] | None]:
    """Returns the peers of each allowed port, or None for any peer."""
    return {port["port"]: rule.get("from", rule.get("to")) for rule in policy["spec"].get(direction, []) for port in rule["ports"]}


class Network(unittest.TestCase):
    def test_the_objects_are_valid(self) -> None:
        rendered = self.enterContext(Site()).folder / "rendered.yaml"
        more = "openid.ingress.tlsSecret=id,openid.ingress.className=public,federation.tlsSecret=web,kubeletCaConfigMap=kubelets"
        rendered.write_text(helm("template", "m", CHART, *BASE, *EXPOSED, "--set", more))
        run(installed("kubernetes-validate", "kubernetes-validate"), "--strict", rendered)

    def test_nothing_is_exposed_or_restricted_by_default(self) -> None:
        self.assertNotRegex(helm("template", "m", CHART, *BASE), "kind: (Ingress|NetworkPolicy)|ipFamilyPolicy|(openid|federation).listen")

    def test_no_listener_is_limited_to_ipv4_unless_the_values_say_so(self) -> None:
        self.assertNotIn("0.0.0.0", helm("template", "m", CHART, *BASE, *EXPOSED))
        own = configurations(*BASE, "--set-string", 'servers.config=listen.api = "0.0.0.0:8081"')
        self.assertEqual(tomllib.loads(own["m-server-0.toml"])["listen"]["api"], "0.0.0.0:8081")

    def test_each_load_balancer_and_ingress_leads_to_its_listener(self) -> None:
        objects = render(CHART, *BASE, *EXPOSED)
        config = tomllib.loads(objects["ConfigMap", "m-server"]["data"]["m-server-0.toml"])
        internal = [one["port"] for one in objects["Service", "m"]["spec"]["ports"]]
        for name, host, port, path in (("external", "ca", 8081, None), ("openid", "id", 443, "/prod"), ("federation", "bundle", 9443, None)):
            listener = int(config[name]["listen"].split(":")[-1]) if name in config else 8081
            [balanced] = objects["Service", f"m-{name}"]["spec"]["ports"]
            self.assertEqual((balanced["port"], balanced["targetPort"]), (port, listener))
            [rule] = objects["Ingress", f"m-{name}"]["spec"]["rules"]
            [route] = rule["http"]["paths"]
            self.assertEqual((rule["host"], route.get("path")), (f"{host}.example.org", path))
            self.assertEqual(route["backend"]["service"], {"name": "m", "port": {"number": listener}})
            self.assertIn(listener, internal)
        self.assertEqual({one["spec"]["ipFamilyPolicy"] for one in objects.values() if one["kind"] == "Service"}, {"PreferDualStack"})

    def test_values_that_cannot_work_are_refused(self) -> None:
        for mistake, message in {
            "openid.ingress.enabled=true": "openid.url is missing",
            "federation.tlsSecret=web": "federation.url is missing",
            "openid.url=http://id.example.org": "openid.url",
            "servers.ingress.enabled=true": "servers.ingress.host",
            "servers.ingress.tlsSecret=web": "tlsSecret",
            "openid.url=https://id.example.org,openid.tlsSecret=a,openid.ingress.tlsSecret=b": "not both",
            "kubeletCaConfigMap=kubelets,verifyKubelet=false": "verifyKubelet=true",
        }.items():
            with self.subTest(mistake), self.assertRaisesRegex(AssertionError, f"(?s)Error: .*{message}"):
                helm("template", "m", CHART, *BASE, "--set", mistake)

    def test_the_api_is_open_to_all_only_if_it_is_exposed_without_a_list_of_peers(self) -> None:
        def peers(*arguments: str, **policy: object) -> list[Object] | None:
            objects = render(CHART, *BASE, *arguments, networkPolicy={"enabled": True, **policy})
            return allowed(objects["NetworkPolicy", "m-server"], "ingress")[8081]

        own = peers() or []
        self.assertEqual([one["podSelector"]["matchLabels"]["app.kubernetes.io/component"] for one in own], ["server", "agent"])
        office = {"ipBlock": {"cidr": "192.0.2.0/24"}}
        for exposure in ("--set=servers.loadBalancer.enabled=true", "--set=istio=ambient"):
            self.assertIsNone(peers(exposure))
            self.assertEqual(peers(exposure, apiFrom=[office]), [*own, office])

    def test_agents_may_reach_external_servers_and_be_scraped(self) -> None:
        objects = render(CHART, *CONNECTED, "--set", "externalServers={ca.example.org:443,[fd00::1]:9081}", monitoring=True,
                         networkPolicy={"enabled": True, "agentEgress": [{"ports": [{"port": 3128}]}]})
        [policy] = (one for one in objects.values() if one["kind"] == "NetworkPolicy")
        self.assertEqual(allowed(policy, "egress"), dict.fromkeys((53, 5353, 10250, 443, 9081, 3128)))
        self.assertEqual(allowed(policy, "ingress"), {8080: [{"namespaceSelector": {}}]})


if __name__ == "__main__":
    unittest.main()
