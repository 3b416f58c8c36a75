"""The Helm chart: rendered by helm, checked against the schemas of Kubernetes, and its configurations tried by real servers."""

import os
import re
import shutil
import tomllib
import unittest

from real import DEPLOY, MINTMARK, Site, get, installed, port, run, until

CHART = DEPLOY / "chart"
BASE = ["--set", "trustDomain=example.org,image=registry.example.org/mintmark:1"]
THREE = [*BASE, "--set", "servers.count=3"]
MORE = [*THREE, "--set", f"trustDomainKey={'5f' * 32}"]
KEK = ["--set", "servers.kekSecret=m-kek"]
PRODUCTION = [*MORE, "--set", "upstreamSecret=root,backupRecipients[0]=age1x,backupClaim=backups,monitoring=true,monitoringLabels.release=p",
              "--set", "serverPodSpec.priorityClassName=high,agentPodSpec.nodeSelector.pool=a,serverResources.limits.memory=1Gi"]
CERT_MANAGER = [*BASE, "--set", "upstreamCertManager.issuer=corp,upstreamCertManager.issuerKind=ClusterIssuer,upstreamCertManager.rootsConfigMap=roots"]
KEY_SERVICE = [*BASE, "--set", "servers.filesSecret=kms,servers.serviceAccountAnnotations.role=servers,servers.podLabels.identity=cloud"]
HUB = [*THREE, "--set", "servers.kubeconfigsSecret=clusters,servers.allowExec=true,servers.loadBalancer.enabled=true",
       "--set", "servers.loadBalancer.annotations.scheme=internal,servers.loadBalancer.sourceRanges={10.0.0.0/8}"]
CONNECTED = [*BASE, "--set", "clusterName=east,externalServers={ca.example.org:8081,[fd00::1]:8081},podIdentityPrefix=/clusters/east"]
PROXY = [*BASE, "--set", "serverEnv[0].name=HTTPS_PROXY,serverEnv[0].valueFrom.secretKeyRef.name=proxy,serverEnv[0].valueFrom.secretKeyRef.key=url",
         "--set", "agentEnv[0].name=NO_PROXY,agentEnv[0].value=.corp.example.org"]
BUCKET = [*BASE, "--set", "auditArchive.url=s3://audit/ca,auditArchive.region=eu-west-1,auditArchive.endpoint=https://s3.example.org"]
ARCHIVE_CLAIM = [*THREE, "--set", "auditArchive.claim=audit"]
STEPS = {"an archive in a bucket": BUCKET, "an archive on a volume": ARCHIVE_CLAIM,
         "a proxy": PROXY, "servers for other clusters": HUB, "external servers": CONNECTED, "a cloud user": [*CONNECTED, "--set", "externalServersUser=ca"],
         "external servers, and no agents": [*CONNECTED, "--set", "agents=false,podCertificates.enabled=true,monitoring=true"],
         "one server": BASE, "three servers": THREE, "three servers that others approved": MORE, "no agents": [*MORE, "--set", "agents=false"], "a key in a Secret": [*BASE, *KEK],
         "without volumes for pods": [*BASE, "--set", "csiDriver="], "production": PRODUCTION, "cert-manager": CERT_MANAGER, "a key service": KEY_SERVICE,
         "maintenance": [*THREE, *KEK, "--set", "servers.maintenanceImage=busybox"],
         "a private authority, and SELinux": [*MORE, "--set", "servers.caConfigMap=roots,selinuxImage=ubi"]}


def helm(*arguments):
    return run(installed("helm", "helm"), *arguments)


def configurations(*values):
    """The configuration files of a release, by name."""
    text = helm("template", "m", CHART, *values, "--show-only", "templates/config.yaml")
    files = re.findall(r"^  (\S+\.toml): \|\n((?:    .*\n)+)", text, flags=re.M)
    return {name: re.sub("^    ", "", content, flags=re.M) for name, content in files}


def outside(configuration):
    """The same without what a server does in Kubernetes."""
    return re.sub(r"(?m)^kubernetes[.].*\n", "", configuration)


class Chart(unittest.TestCase):
    def test_the_record_of_the_cluster_outlives_the_release(self):
        [record] = [one for one in helm("template", "m", CHART, *BASE).split("---") if "\n  name: m-cluster\n" in one]
        self.assertIn("helm.sh/resource-policy: keep", record)

    def test_each_step_of_an_installation_is_valid_and_ends_with_the_next_command(self):
        for step, values in STEPS.items():
            with self.subTest(step), Site() as site:
                helm("lint", "--strict", CHART, *values)
                rendered = site.folder / "rendered.yaml"
                rendered.write_text(helm("template", "m", CHART, *values))
                run(installed("kubernetes-validate", "kubernetes-validate"), "--strict", rendered)
                notes = helm("install", "m", CHART, "--dry-run=client", *values).split("NOTES:")[1]
                self.assertRegex(notes.rstrip().splitlines()[-1], r"^ +(helm|kubectl|--)")

    def test_rendering_is_repeatable_and_names_the_namespace_of_every_object(self):
        for values in ([*PRODUCTION, *KEK], HUB, CONNECTED):
            first, second = (helm("template", "m", CHART, "--namespace", "trust", *values) for _ in range(2))
            self.assertEqual(first, second)
            for one in first.split("\n---\n"):
                if kind := re.search(r"(?m)^kind: (\w+)", one):
                    is_namespaced = not kind[1].startswith(("Cluster", "CSIDriver"))
                    self.assertEqual('\n  namespace: "trust"\n' in one, is_namespaced, one)

    def test_values_that_cannot_work_are_refused(self):
        wrong = {"trustDomain": "Example.org", "image": "", "servers.count": "0", "servers.size": "3", "servers.kekSecret": "A b", "trustDomainKey": "x",
                 "csiDriver": "a/b", "kubeletDir": "var", "serverPodSpec.hostPID": "true", "backupRecipients[0]": "x",
                 "externalServers[0]": "https://ca:8081", "externalServersUser": "ca", "podIdentityPrefix": "east/",
                 "serverEnv[0].name": "POD_NAME", "agentEnv[0].value": "x", "auditArchive.url": "file:///tmp", "auditArchive.region": "eu-west-1",
                 "agentMaxUnavailable": "0", "podLabels.team": "1"}
        for name, value in wrong.items():
            with self.subTest(name), self.assertRaisesRegex(AssertionError, re.split(r"[.[]", name)[0]):
                helm("template", "m", CHART, *MORE, "--set", f"{name}={value}")
        with self.assertRaisesRegex(AssertionError, "podCertificates.signerName is missing"):
            helm("template", "m", CHART, *BASE, "--set", "trustDomain=example,podCertificates.enabled=true")

    def test_servers_restart_when_their_configuration_changes_but_not_when_their_number_does(self):
        def pod(*values):
            rendered = helm("template", "m", CHART, *PRODUCTION, *values, "--show-only", "templates/servers.yaml")
            return rendered.split("\n  template:\n")[1]

        before = pod()
        for change in ("backupRecipients[0]=age1y", "servers.config=sign_in.callback_port = 8400", "agents=false",
                       "customResources.allowRoles=true", f"trustDomainKey={'6a' * 32}"):
            with self.subTest(change):
                self.assertNotEqual(pod("--set", change), before)
        for count in (1, 5):
            with self.subTest(count):
                self.assertEqual(pod("--set", f"servers.count={count}"), before)

    def test_servers_sign_for_pods_where_kubelets_ask_them(self):
        api = ["--api-versions", "certificates.k8s.io/v1/PodCertificateRequest"]
        signer = 'kubernetes.signer_name = "example.org/spiffe"'
        self.assertNotIn(signer, configurations(*BASE)["m-server-0.toml"])
        self.assertNotIn(signer, configurations(*BASE, *api, "--set", "podCertificates.enabled=false")["m-server-0.toml"])
        self.assertIn(signer, configurations(*BASE, *api)["m-server-0.toml"])
        with Site() as site:
            (site.folder / "server.toml").write_text(configurations(*BASE, *api)["m-server-0.toml"])
            run(MINTMARK, "config", "check", site.folder / "server.toml")
        rendered = helm("template", "m", CHART, *BASE, *api, "--show-only", "templates/server-rights.yaml")
        self.assertIn("object.spec.signerName != 'example.org/spiffe'", rendered)
        self.assertIn('resourceNames: ["example.org/*"]', rendered)

    def test_cert_manager_as_the_upstream_gets_its_settings_and_permissions(self):
        settings = tomllib.loads(configurations(*CERT_MANAGER)["m-server-0.toml"])["upstream"]["cert_manager"]
        self.assertEqual((settings["issuer"], settings["issuer_kind"], settings["namespace"]), ("corp", "ClusterIssuer", "default"))
        rendered = helm("template", "m", CHART, *CERT_MANAGER)
        self.assertIn(f"mountPath: {os.path.dirname(settings['roots'])},", rendered)
        self.assertRegex(rendered, r"\[certificaterequests\]\s+verbs: \[create, get, list, delete\]")
        self.assertRegex(rendered, r'\[clusterissuers\]\s+resourceNames: \["corp"\]')
        self.assertNotIn("cert-manager.io", helm("template", "m", CHART, *PRODUCTION))
        for mistake, message in (("upstreamSecret=root", "not both"), ("upstreamCertManager.rootsConfigMap=", "must name a ConfigMap")):
            with self.subTest(mistake), self.assertRaisesRegex(AssertionError, message):
                helm("template", "m", CHART, *CERT_MANAGER, "--set", mistake)

    def test_the_names_that_spire_used_can_be_kept(self):
        files = configurations(*BASE, "--set", "clusterName=prod,customResources.watchClassless=true,customResources.ignoreNamespaces={openshift-.*}")
        server, agent = (tomllib.loads(files[name]) for name in ("m-server-0.toml", "agent.toml"))
        self.assertEqual([*server["attestation"]["k8s_psat"]["clusters"], server["kubernetes"]["cluster"], agent["attestation"]["k8s_psat"]["cluster"]], ["prod"] * 3)
        entries = server["kubernetes"]["entries"]
        self.assertEqual((entries["watch_classless"], entries["ignore_namespaces"]), (True, ["openshift-.*"]))

    def test_a_connected_cluster_gets_agents_and_what_external_servers_need(self):
        values = [*CONNECTED, "--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID", "--set", "podCertificates.enabled=true"]
        rendered = helm("template", "m", CHART, *values)
        self.assertNotRegex(rendered, "(?m)^kind: (StatefulSet|Service|PodDisruptionBudget)$|statefulsets|post-install")
        for expected in ("kind: CSIDriver", "name: mintmark-bundle", "serviceAccountName: mintmark-agent", "name: mintmark-server-token",
                         "[tokenreviews]", "[podcertificaterequests/status]", "[clustertrustbundles]", "{{ .TrustDomain }}/clusters/east/ns/"):
            self.assertIn(expected, rendered)
        files = configurations(*values)
        self.assertEqual([*files], ["agent.toml"])
        self.assertEqual(tomllib.loads(files["agent.toml"])["server_addresses"], ["ca.example.org:8081", "[fd00::1]:8081"])
        with_user = helm("template", "m", CHART, *values, "--set", "externalServersUser=ca")
        self.assertNotRegex(with_user, "kind: Secret|ServiceAccount, name: mintmark-server")
        self.assertEqual(with_user.count('kind: User, name: "ca"'), rendered.count("ServiceAccount, name: mintmark-server"))
        self.assertIn("ServiceAccount, name: mintmark-agent", with_user)

    def test_servers_expose_only_their_api_and_read_the_kubeconfigs_of_other_clusters(self):
        self.assertNotRegex(helm("template", "m", CHART, *BASE), "LoadBalancer|kubeconfigs|allow_exec")
        rendered = helm("template", "m", CHART, *HUB)
        [service] = (one for one in rendered.split("\n---\n") if "type: LoadBalancer" in one)
        self.assertEqual(re.findall(r"port: (\d+)", service), ["8081"])
        self.assertIn('loadBalancerSourceRanges: ["10.0.0.0/8"]', service)
        self.assertIn("secretName: clusters, optional: true", rendered)
        text = configurations(*HUB)["m-server-0.toml"]
        self.assertTrue(tomllib.loads(text)["kubernetes"]["allow_exec"])
        with Site() as site:
            (site.folder / "server.toml").write_text(text)
            run(MINTMARK, "config", "check", site.folder / "server.toml")

    def test_one_value_configures_agents_and_servers_for_istio(self):
        for mode, has_ca in (("sidecar", False), ("ambient", True)):
            files = configurations(*BASE, "--set", f"istio={mode},servers.istioDnsNames={{ca.example.org}}")
            self.assertEqual(tomllib.loads(files["agent.toml"])["sds"], {"default_all_bundles_name": "ROOTCA"})
            served = {"dns_names": ["m.default.svc", "ca.example.org"], "clusters": {"kubernetes": {"node_accounts": ["default:ztunnel"]}}}
            self.assertEqual(tomllib.loads(files["m-server-0.toml"]).get("istio"), served if has_ca else None)
            with Site() as site:
                (site.folder / "server.toml").write_text(files["m-server-0.toml"])
                run(MINTMARK, "config", "check", site.folder / "server.toml")
        with self.assertRaisesRegex(AssertionError, "--scope /ns"):
            helm("template", "m", CHART, *CONNECTED, "--set", "istio=sidecar")

    def test_servers_archive_to_a_bucket_or_a_shared_volume(self):
        bucket = {"url": "s3://audit/ca", "region": "eu-west-1", "endpoint": "https://s3.example.org"}
        rendered = helm("template", "m", CHART, *ARCHIVE_CLAIM)
        self.assertIn("claimName: audit", rendered)
        directory = {"url": "file://" + re.search(r"name: archive, mountPath: (\S+)}", rendered)[1]}
        sink = ["--set-string", 'servers.config=[[audit.file]]\npath = "/var/lib/mintmark/audit.jsonl"']
        for values, expected in ((BUCKET, bucket), (ARCHIVE_CLAIM, directory)):
            text = configurations(*values, *sink)["m-server-0.toml"]
            self.assertEqual(tomllib.loads(text)["audit"]["archive"], expected)
            with Site() as site:
                (site.folder / "server.toml").write_text(text)
                run(MINTMARK, "config", "check", site.folder / "server.toml")
        with self.assertRaisesRegex(AssertionError, "not both"):
            helm("template", "m", CHART, *BUCKET, "--set", "auditArchive.claim=audit")

    def test_the_notes_say_how_long_a_volume_lasts_and_the_default_lasts_a_year(self):
        forecast = (DEPLOY.parent / "lib/events/src/forecast.rs").read_text()
        daily = int(re.search(r"DAILY_BYTES_PER_1000_AGENTS: u64 = (\w+)", forecast)[1])

        def days(*values):
            return int(re.search(r"in about (\d+) days", helm("install", "m", CHART, "--dry-run=client", *BASE, *values))[1])

        # `doctor` warns 60 days in advance.
        self.assertGreater(days(), 365 + 60)
        for size, length in (("512Mi", 2**29), ("10Gi", 10 * 2**30), ("1Ti", 2**40)):
            self.assertEqual(days("--set", f"servers.storage={size}"), length // daily)

    def test_an_upgrade_keeps_the_size_of_the_volumes(self):
        existing = "spec: {volumeClaimTemplates: [{metadata: {name: data}, spec: {resources: {requests: {storage: 10Gi}}}}]}"
        with Site() as site:
            # `lookup` needs a cluster, which kubernetes/cases/upgrade.sh has.
            chart = shutil.copytree(CHART, site.folder / "chart")
            file = chart / "templates/_pods.tpl"
            file.write_text(re.sub(r'lookup "apps/v1" "StatefulSet"( \([^)]*\))+', f'fromYaml "{existing}"', file.read_text()))
            self.assertIn("{storage: 10Gi}", helm("template", "m", chart, *BASE, "--is-upgrade", "--set", "podIdentities=false"))

    def test_an_upgrade_adds_the_default_identity_only_if_that_is_confirmed(self):
        with Site() as site:
            # `lookup` needs a cluster, which kubernetes/helm.sh has.
            chart = shutil.copytree(CHART, site.folder / "chart")
            file = chart / "templates/identities.yaml"
            file.write_text(file.read_text().replace('lookup "v1"', 'list "v1"'))
            upgrade = ["template", "m", chart, *BASE, "--is-upgrade", "--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID"]
            with self.assertRaisesRegex(AssertionError, "confirmPodIdentities=true"):
                helm(*upgrade)
            self.assertIn("ClusterSPIFFEID", helm(*upgrade, "--set", "confirmPodIdentities=true"))
            self.assertNotIn("ClusterSPIFFEID", helm(*upgrade, "--set", "podIdentities=false"))
            file.write_text(file.read_text().replace('lookup "spire', 'list "spire'))
            self.assertIn("ClusterSPIFFEID", helm(*upgrade))

    def test_agents_take_more_lines(self):
        values = ["--set-string", 'agentConfig=sds.default_all_bundles_name = "all"', "--set", "brokers[0].spiffeId=spiffe://a/b,brokers[0].workloads={/ns}"]
        self.assertEqual(tomllib.loads(configurations(*BASE, *values)["agent.toml"])["sds"], {"default_all_bundles_name": "all"})

    def test_an_upgrade_that_reuses_values_needs_none_of_the_newer_ones(self):
        # With --reuse-values, Helm ignores the defaults of the new chart.
        newer = ("priorityQuota", "podLabels", "podAnnotations", "agentMaxUnavailable",
                 "confirmPodIdentities", "serverVolumes", "serverVolumeMounts", "auditArchive",
                 "externalServers", "externalServersUser", "podIdentityPrefix", "agentConfig", "istio", "istioDnsNames", "kubeconfigsSecret", "allowExec", "loadBalancer")
        values = [*PRODUCTION, "--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID"]
        with Site() as site:
            chart = shutil.copytree(CHART, site.folder / "chart")
            defaults = (chart / "values.yaml").read_text()
            (chart / "values.yaml").write_text(re.sub(rf"(?m)^( *)({'|'.join(newer)}):.*\n(\1 .*\n)*", "", defaults))
            self.assertEqual(helm("template", "m", chart, *values), helm("template", "m", CHART, *values))

    def test_agents_get_the_right_that_the_oldest_kubelet_knows(self):
        for values, right in (
            (["--kube-version", "1.36"], "nodes/pods"),
            (["--kube-version", "1.32"], "nodes/proxy"),
            (["--kube-version", "1.36", "--set", "oldestKubelet=v1.32.4-eks-1"], "nodes/proxy"),
            (["--kube-version", "1.36", "--set", "oldestKubelet=1.33"], "nodes/pods"),
        ):
            with self.subTest(values):
                self.assertIn(f"resources: [{right}]", helm("template", "m", CHART, *BASE, *values, "--show-only", "templates/access.yaml"))

    def test_an_agent_may_write_to_its_node_and_be_called_by_pods_where_selinux_is_enforced(self):
        rendered = helm("template", "m", CHART, *BASE, "--set", "selinuxImage=ubi", "--show-only", "templates/agents.yaml")
        self.assertEqual(rendered.count("seLinuxOptions: {type: spc_t, level: s0}"), 2)
        command = re.search(r"command: \[sh, -c, '(.*)', (\S+)\]", rendered)
        self.assertIn(f'socket_path = "{command[2]}/', configurations(*BASE)["agent.toml"])

    def test_agents_let_the_named_proxies_ask_for_pods_and_nobody_else(self):
        self.assertNotIn("broker", tomllib.loads(configurations(*BASE)["agent.toml"]))
        proxy = "brokers[0].spiffeId=spiffe://example.org/proxy,brokers[0].workloads={/ns/shop,/ns/web}"
        broker = tomllib.loads(configurations(*BASE, "--set", proxy)["agent.toml"])["broker"]
        allowed = {"spiffe_id": "spiffe://example.org/proxy", "workloads": ["/ns/shop", "/ns/web"], "references": ["pod"]}
        self.assertEqual(broker["clients"], [allowed])

    def test_an_agent_finds_the_volumes_of_pods_where_its_kubelet_says_they_are(self):
        values = [*BASE, "--set", "kubeletDir=/var/lib/k0s/kubelet"]
        rendered = helm("template", "m", CHART, *values, "--show-only", "templates/agents.yaml")
        for folder in ("pods", "plugins_registry"):
            path = f"/var/lib/k0s/kubelet/{folder}"
            self.assertIn(f"mountPath: {path}", rendered)
            self.assertIn(f"hostPath: {{path: {path}, type: DirectoryOrCreate}}", rendered)
        # Otherwise disks of other pods would stay in use.
        self.assertRegex(rendered, "kubelet/pods, mountPropagation: HostToContainer")
        self.assertNotIn("privileged", rendered)
        self.assertIn('csi.kubelet_dir = "/var/lib/k0s/kubelet"', configurations(*values)["agent.toml"])

    def test_each_pod_gets_an_identity_even_if_helm_does_not_see_the_crd(self):
        api = ["--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID"]
        self.assertIn("ClusterSPIFFEID", helm("template", "m", CHART, *BASE))
        self.assertNotIn("ClusterSPIFFEID", helm("template", "m", CHART, *BASE, *api, "--set", "podIdentities=false"))
        self.assertIn("ClusterSPIFFEID", helm("template", "m", CHART, *BASE, *api, "--is-upgrade"))
        with self.assertRaisesRegex(AssertionError, "helm show crds"):
            helm("template", "m", CHART, *BASE, "--is-upgrade")
        rendered = helm("template", "m", CHART, *BASE, *api, "--show-only", "templates/identities.yaml")
        self.assertIn("spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}", rendered)
        self.assertIn("csi: {driver: csi.spiffe.io, readOnly: true}", rendered)

    def test_pods_get_identities_without_agents_where_kubelets_write_their_certificates(self):
        api = ["--api-versions", "spire.spiffe.io/v1alpha1/ClusterSPIFFEID"]
        alone, files = [*BASE, "--set", "agents=false"], ["--set", "podCertificates.enabled=true"]
        self.assertNotIn("ClusterSPIFFEID", helm("template", "m", CHART, *alone, *api))
        rendered = helm("template", "m", CHART, *alone, *api, *files)
        self.assertIn("kind: ClusterSPIFFEID", rendered)
        # It would wait for a socket, and `helm install` with it.
        self.assertNotIn("m-check", rendered)
        self.assertIn("m-check", helm("template", "m", CHART, *BASE, *api, *files))
        notes = helm("install", "m", CHART, "--dry-run=client", *alone, *files).split("NOTES:")[1]
        self.assertIn("podCertificate: {signerName: example.org/spiffe,", notes)
        self.assertNotIn("agents=true", notes)

    def test_a_server_of_the_chart_takes_an_authority_above_it_and_makes_backups(self):
        text = configurations(*PRODUCTION)["m-server-0.toml"]
        rendered = helm("template", "m", CHART, *PRODUCTION, "--show-only", "templates/servers.yaml")
        folder = re.search(r"name: upstream, mountPath: (\S+),", rendered)[1]
        self.assertIn(f'upstream.disk.key = "{folder}/tls.key"', text)
        self.assertIn("{name: backups, mountPath: /var/backups/mintmark}", rendered)
        self.assertIn('backup.dir = "/var/backups/mintmark"', text)
        without = configurations(*BASE, "--set", "backupRecipients[0]=age1x")["m-server-0.toml"]
        self.assertIn('backup.dir = "/var/lib/mintmark/backups"', without)

    def test_servers_and_agents_receive_their_own_variables(self):
        servers, agents = (helm("template", "m", CHART, *PROXY, "--show-only", f"templates/{name}.yaml") for name in ("servers", "agents"))
        self.assertRegex(servers, r"- name: HTTPS_PROXY\s+valueFrom:\s+secretKeyRef:")
        self.assertRegex(agents, r"- name: NO_PROXY\s+value: .corp.example.org")
        self.assertNotIn("HTTPS_PROXY", agents)
        self.assertNotIn("NO_PROXY", servers)

    def test_a_server_has_more_roots_and_lines_if_asked(self):
        more = [*BASE, "--set", "servers.caConfigMap=roots", "--set-string", "servers.config=sign_in.callback_port = 8400"]
        rendered = helm("template", "m", CHART, *more, "--show-only", "templates/servers.yaml")
        folder, file = re.search(r"name: ca, mountPath: (\S+),", rendered)[1], re.search(r"key: ca.crt, path: ([^}]+)}", rendered)[1]
        self.assertIn(f'"{folder}/{file}"', (DEPLOY.parent / "lib/runtime/src/tls/system_roots.rs").read_text())
        with Site() as site:
            (site.folder / "server.toml").write_text(configurations(*more)["m-server-0.toml"])
            run(MINTMARK, "config", "check", site.folder / "server.toml")

    def test_a_server_takes_its_key_encryption_key_from_a_secret_and_keeps_none_beside_its_data(self):
        self.assertNotIn("kek", "".join(configurations(*BASE).values()))
        rendered = helm("template", "m", CHART, *BASE, *KEK, "--show-only", "templates/servers.yaml")
        folder = re.search(r"name: CREDENTIALS_DIRECTORY, value: (\S+)}", rendered)[1]
        self.assertIn(f"{{name: kek, mountPath: {folder}, readOnly: true}}", rendered)
        self.assertIn("secretName: m-kek, items: [{key: kek, path: kek}]", rendered)
        with Site() as site:
            http = port()
            text = outside(configurations(*BASE, *KEK)["m-server-0.toml"])
            text = re.sub(r"advertise_(api|peer) = .*", lambda kind: f'{kind[1]} = "127.0.0.1:{port()}"', text)
            text = text.replace("[::]:8080", f"127.0.0.1:{http}").replace("/var/lib/mintmark", str(site.folder))
            (site.folder / "server.toml").write_text(text)
            (site.folder / "kek").write_text("5f" * 32)
            more = {"env": {**os.environ, "CREDENTIALS_DIRECTORY": str(site.folder)}}
            site.start("server", MINTMARK, "server", "run", "--config", site.folder / "server.toml", **more)
            until("the server is ready", lambda: get(f"127.0.0.1:{http}/ready"))
            self.assertEqual(list((site.folder / "data").rglob("kek")), [])

    def test_a_second_server_joins_the_first_by_token(self):
        with Site() as site:
            ports = {f"{kind}{server}": port() for kind in ("808", "api", "peer") for server in (0, 1)}

            def start(server, text):
                """On loopback and in a folder of its own, but otherwise as it is."""
                text = re.sub(r'advertise_(api|peer) = .*', lambda kind: f'{kind[1]} = "127.0.0.1:{ports[kind[1] + str(server)]}"', text)
                text = re.sub(r'join.address = .*', f'join.address = "127.0.0.1:{ports["api0"]}"', text)
                text = text.replace("[::]:8080", f"127.0.0.1:{ports[f'808{server}']}")
                text = text.replace("/var/lib/mintmark", f"{site.folder}/{server}").replace("/run/secrets/mintmark", f"{site.folder}/join")
                (site.folder / f"{server}.toml").write_text(text)
                site.start(f"server-{server}", MINTMARK, "server", "run", "--config", site.folder / f"{server}.toml")
                until(f"server {server} is ready", lambda: get(f"127.0.0.1:{ports[f'808{server}']}/ready"))

            def ask(*arguments):
                return run(MINTMARK, "--server-socket", site.folder / "0/data/private/admin.sock", *arguments)

            start(0, outside(configurations(*BASE)["m-server-0.toml"]))
            key = re.search(r"^trust_domain_key_pin: (.*)", ask("cluster", "status", "-o", "yaml"), flags=re.M)[1]
            (site.folder / "join").mkdir()
            (site.folder / "join/m-server-1").write_text(ask("token", "server", "-o", "name"))
            start(1, outside(configurations(*MORE, "--set", f"trustDomainKey={key}")["m-server-1.toml"]))
            until("both vote", lambda: ask("cluster", "status").count("voter, issuing") == 2)


if __name__ == "__main__":
    unittest.main()
