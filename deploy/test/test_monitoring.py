"""The alert rules, and every query of the dashboard, in a real Prometheus that reads a real cluster."""

import json
import math
import re
import unittest
import urllib.parse

from real import DEPLOY, Site, get, installed, port, run, until

RULES = DEPLOY / "prometheus"


class Prometheus:
    def __init__(self, site, targets, rules=RULES / "alerts.yaml"):
        """`targets` are addresses by job; what else the shipped configuration says stays."""
        text = (RULES / "prometheus.yaml").read_text()
        for job, addresses in targets.items():
            text, count = re.subn(rf"(job_name: {job}\n.*\n.*targets: ).*", rf"\g<1>{json.dumps(addresses)}", text)
            assert count == 1, job
        text = text.replace("[alerts.yaml]", f"[{rules}]")
        config = site.folder / "prometheus.yaml"
        config.write_text(f"global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n{text}")
        self.address = f"127.0.0.1:{port()}"
        site.start("prometheus", installed("prometheus", "prometheus"), f"--config.file={config}",
                   f"--storage.tsdb.path={site.folder}/prometheus", f"--web.listen-address={self.address}")
        until("Prometheus is ready", lambda: get(f"{self.address}/-/ready"))

    def ask(self, path, **query):
        answer = get(f"{self.address}/api/v1/{path}?{urllib.parse.urlencode(query)}")
        return json.loads(answer)["data"] if answer else None

    def values(self, query):
        """The values of a query; none if it finds nothing or no number."""
        found = self.ask("query", query=query)
        values = [float(one["value"][1]) for one in found["result"]] if found else []
        return [] if any(math.isnan(value) for value in values) else values

    def alerts(self):
        return {one["labels"]["alertname"] for one in self.ask("alerts")["alerts"]}


def queries(dashboard):
    """Each query with its variables replaced as Grafana does."""
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            query = target["expr"].replace("$__rate_interval", "15s")
            query = query.replace("$servers", "mintmark-server").replace("$agents", "mintmark-agent")
            yield panel["title"], query


class Monitoring(unittest.TestCase):
    def test_each_alert_fires_when_it_should_and_only_then(self):
        run(installed("promtool", "prometheus"), "test", "rules", RULES / "alerts_test.yaml")
        rules, tests = ((RULES / name).read_text() for name in ("alerts.yaml", "alerts_test.yaml"))
        for name in re.findall(r"alert: (\w+)", rules):
            self.assertIn(name, tests)

    def test_every_query_of_the_dashboard_finds_something_in_a_real_cluster(self):
        with Site() as site:
            servers = site.cluster()["servers"]
            agent = site.agent("a")
            prometheus = Prometheus(site, {"mintmark-server": [one["http"] for one in servers], "mintmark-agent": [agent]})
            dashboard = json.loads((DEPLOY / "grafana/mintmark.json").read_text())
            for variable in dashboard["templating"]["list"][1:]:
                metric = re.fullmatch(r"label_values\((\w+), job\)", variable["definition"])[1]
                until(metric, lambda: prometheus.values(metric))
            count = 0
            for title, query in queries(dashboard):
                def found():
                    site.mintmark("jwt", "fetch", "--audience", f"a{port()}")
                    return prometheus.values(query)
                with self.subTest(title):
                    until(query, found)
                count += 1
            self.assertGreater(count, 15)
            # The disk of this machine may be nearly full, and nobody has made a backup.
            alerts = prometheus.alerts() - {"MintmarkDiskNearlyFull", "MintmarkNoBackup"}
            self.assertEqual(alerts, set(), "a healthy cluster raises no alert")


if __name__ == "__main__":
    unittest.main()
