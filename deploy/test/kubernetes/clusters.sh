#!/usr/bin/env bash
# Connects two real Kubernetes clusters, east and west, to three servers outside both, as docs/guides/kubernetes-clusters.md does.
#     unshare -n -m -p -f --kill-child --mount-proc clusters.sh FOLDER BINARY CGROUP
set -euo pipefail
folder=$1 binary=$2 cgroup=$3
cd "$(dirname "$0")/../../.."
source_tree=$PWD domain=spiffe://example.org
. deploy/test/kubernetes/common.sh
# Commands must not find the sockets of this machine's own daemons.
mount -t tmpfs tmpfs /run
ip addr add 10.97.0.1/32 dev lo
echo 1 >/proc/sys/net/ipv4/ip_forward
mkdir "$folder/bin" "$folder/kubeconfigs" "$folder/work"
ln -s "$binary" "$folder/bin/mintmark"
export HOME=$folder PATH=$folder/bin:$PATH MINTMARK_SERVER_SOCKET=$folder/server-1/data/private/admin.sock

# Runs a command as the admin of a cluster.
on() { KUBECONFIG=$folder/$1/external.conf "${@:2}"; }
# Waits until a command succeeds, or else shows why it fails.
eventually() { local end=$((SECONDS + 300)); until "$@" >/dev/null 2>&1; do ((SECONDS < end)) || { "$@"; return; }; sleep 1; done; }
explain() {
  tail -n 25 "$folder"/*.log
  for cluster in east west; do
    on "$cluster" kubectl get -A pods,events -o wide
    on "$cluster" kubectl -n mintmark logs --tail 20 daemonset/mintmark-agent
  done
}
trap '[ $? = 0 ] || { set +e; explain; }' EXIT

number=0
for cluster in east west; do
  number=$((number + 1))
  mkdir "$folder/$cluster"
  ln -s ../images.tar "$folder/$cluster/"
  unshare -n -m deploy/test/kubernetes/connected-node.sh "$folder/$cluster" "$cgroup-$cluster" "$number" >"$folder/$cluster.log" 2>&1 &
done

echo "== servers"
# As behind a load balancer, the servers advertise addresses that the agents cannot reach.
servers=()
start_server() {
  mintmark server run --config "$folder/server-$1/server.toml" >>"$folder/server-$1.log" 2>&1 &
  servers[$1]=$!
}
for server in 1 2 3; do
  mkdir -m 700 "$folder/server-$server"
  cat >"$folder/server-$server/server.toml" <<END
trust_domain = "example.org"
name = "server-$server"
data_dir = "$folder/server-$server/data"
listen = { api = "0.0.0.0:808$server", advertise_api = "127.0.0.1:808$server", peer = "127.0.0.1:809$server" }
kubernetes = { kubeconfig_dir = "$folder/kubeconfigs", allow_exec = true }
END
  if ((server > 1)); then
    (umask 077 && mintmark token server -o name >"$folder/server-$server/token")
    pin=$(mintmark cluster status -o yaml | sed -n 's/^trust_domain_key_pin: //p')
    echo "join = { address = \"127.0.0.1:8081\", token_file = \"$folder/server-$server/token\", pin = \"$pin\" }" >>"$folder/server-$server/server.toml"
  fi
  start_server "$server"
  voters() { [ "$(mintmark cluster status | grep -c 'voter, issuing')" = "$1" ]; }
  eventually voters "$server"
done
for cluster in east west; do eventually test -e "$folder/$cluster/external.conf"; done

echo "== connect"
cd "$folder/work"
helm package "$source_tree/deploy/chart" >/dev/null
mv ./*.tgz mintmark-chart.tgz
# Connects a cluster with the commands that the servers print, and more arguments for Helm.
connect() {
  mintmark kubernetes create "$1" --server-address=10.97.0.1:808{1,2,3} -o json >"$1.json"
  on "$1" bash -ec "$(printed "$1" helm_install) --set image=localhost/mintmark:test ${*:2}"
}
printed() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]].strip())' "$2" <"$1.json"; }
connect east
eventually on east bash -euo pipefail -c "$(printed east create_kubeconfig)"
mv east "$folder/kubeconfigs/"

# West already has the CRDs from another owner, and a node that has not reported its version.
sed 's/served: true/served: true\n      deprecated: true/' "$source_tree"/deploy/chart/crds/*.yaml |
  on west kubectl apply -f -
on west kubectl wait --for=condition=Established crd --all
on west kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "new"}}'
definitions() { on west kubectl get crd -o jsonpath='{.items[*].spec}'; }
before=$(definitions)
connect west --skip-crds --set externalServersUser=servers
[ "$(definitions)" = "$before" ]
on west kubectl delete node new

# The servers authenticate to west with a credential plugin, which returns a client certificate.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=servers -keyout servers.key -out servers.crt \
  -config <(printf '[req]\ndistinguished_name=d\n[d]\n') -CA "$folder/west/ca.crt" -CAkey "$folder/west/ca.key" -addext extendedKeyUsage=clientAuth 2>/dev/null
cat >"$folder/bin/credentials" <<END
#!$python
import json
status = {"clientCertificateData": open("$PWD/servers.crt").read(), "clientKeyData": open("$PWD/servers.key").read()}
print(json.dumps({"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status}))
END
chmod +x "$folder/bin/credentials"
configure() { kubectl config --kubeconfig=west "$@"; }
configure set-cluster west --server=https://10.97.2.2 --certificate-authority="$folder/west/ca.crt" --embed-certs
configure set-credentials servers --exec-command=credentials --exec-api-version=client.authentication.k8s.io/v1 --exec-interactive-mode=Never
configure set-context west --cluster=west --user=servers
configure use-context west
mv west "$folder/kubeconfigs/"

for cluster in east west; do
  on "$cluster" kubectl -n mintmark rollout status daemonset/mintmark-agent --timeout=400s
  on "$cluster" helm -n mintmark test mintmark --logs | grep "$domain/clusters/$cluster/ns/mintmark/sa/default"
done

echo "== mutual TLS through a rotation"
# Starts a pod with a socket: the cluster, its name, its command, and more fields of its spec.
pod() {
  on "$1" kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $2, namespace: default, labels: {app: $2}}
spec:
  ${4-}
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: localhost/mtls:test
      command: [$3]
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///spiffe/api.sock"}]
      volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}, {name: files, mountPath: /files}]
  volumes: [{name: spiffe, csi: {driver: csi.spiffe.io, readOnly: true}}, {name: files, emptyDir: {}}]
END
}
identities() { on "$1" kubectl -n default exec "$2" -- mintmark x509 fetch; }
has() { [[ $(identities "$1" "$2") = *"$domain$3"* ]]; }
pod east mtls "$python, /mtls.py, /files/svid, 10.97.2.2" 'hostNetwork: true'
pod west mtls "$python, /mtls.py, /files/svid, 10.97.1.2" 'hostNetwork: true'
talks() { on "$1" kubectl -n default logs mtls --since=5s --tail=1 | grep '[1-9][0-9]* handshakes, 0 failed'; }
both_talk() { talks east && talks west; }
eventually both_talk
for cluster in east west; do has "$cluster" mtls "/clusters/$cluster/ns/default/sa/default"; done
before=$(mintmark bundle show)
timeout 600 mintmark authority rotate --kind x509 --wait
[ "$(mintmark bundle show)" != "$before" ]
# Only counts from after the rotation are recent enough.
sleep 6
eventually both_talk
both_talk
has_bundle() { [ "$(on "$1" kubectl -n mintmark get configmap mintmark-bundle -o jsonpath='{.data.bundle\.pem}')" = "$(mintmark bundle show)" ]; }
for cluster in east west; do
  eventually has_bundle "$cluster"
  on "$cluster" kubectl -n default delete pod mtls
  pod "$cluster" client 'sleep, infinity'
done

echo "== east's admin asks for west's identities"
for cluster in east west; do eventually has "$cluster" client "/clusters/$cluster/"; done
agent() { echo "$domain/spire/agent/k8s_psat/$1/$(on "$1" kubectl get node node -o jsonpath='{.metadata.uid}')"; }
resource() { on east kubectl apply -f - <<<"{apiVersion: spire.spiffe.io/v1alpha1, kind: $1, metadata: {name: $2}, spec: {$3}}"; }
refused() {
  resource "$@"
  has_event() { on east kubectl get events -A --field-selector "involvedObject.name=$1,type=Warning" -o jsonpath='{.items[*].message}' | grep .; }
  eventually has_event "$2"
  has_event "$2"
}
clients='podSelector: {matchLabels: {app: client}}'
refused ClusterSPIFFEID west-id "spiffeIDTemplate: '$domain/clusters/west/refused', $clients"
refused ClusterSPIFFEID vm-id "spiffeIDTemplate: '$domain/vm/refused', $clients"
refused ClusterSPIFFEID west-name "spiffeIDTemplate: '$domain/clusters/east/refused', dnsNameTemplates: [db.west.example.org], $clients"
refused ClusterStaticEntry west-parent "spiffeID: '$domain/clusters/east/refused', parentID: '$(agent west)', selectors: ['k8s:ns:default']"
refused ClusterStaticEntry west-alias "spiffeID: '$domain/clusters/east/refused', parentID: '$domain/spire/server', selectors: ['k8s_psat:cluster:west']"
[[ $(mintmark entry list -o json) != */refused* ]]
# An operator's entry for both clusters gives east nothing outside its identities either.
for cluster in east west; do
  mintmark entry create --parent-id "$domain/spire/server" --spiffe-id "$domain/nodes" --selector "k8s_psat:cluster:$cluster"
done
mintmark entry create --parent-id "$domain/nodes" --spiffe-id "$domain/clusters/west/db" --selector k8s:ns:default
eventually has west client /clusters/west/db
resource ClusterSPIFFEID own "spiffeIDTemplate: '$domain/clusters/east/own', $clients"
eventually has east client /clusters/east/own
found=$(identities east client)
[[ $found != */clusters/west/* ]]

# East's agents claim to be in west.
agents=$(mintmark agent list -o name)
on east kubectl -n mintmark get configmap mintmark-agent -o jsonpath='{.data.agent\.toml}' |
  sed -n '/^trust_domain\|^server_addresses/p' >agent.toml
agent_pod=$(on east kubectl -n mintmark get pods -l app.kubernetes.io/component=agent -o jsonpath='{.items[0].metadata.name}')
on east kubectl -n mintmark create token mintmark-agent --audience=spire-server --bound-object-kind=Pod --bound-object-name="$agent_pod" >token
mintmark bundle show >bundle.pem
cat >>agent.toml <<END
data_dir = "$PWD/agent/data"
keys_dir = "$PWD/agent/keys"
socket_path = "$PWD/agent/public/api.sock"
admin_socket_path = "$PWD/agent/admin.sock"
cache_key_dir = "off"
trust_bundle_path = "$PWD/bundle.pem"
attestation.k8s_psat = { cluster = "west", token_path = "$PWD/token" }
END
mintmark agent run --config agent.toml >"$folder/agent.log" 2>&1 &
impostor=$!
eventually grep 'MM-1220.*token was rejected' "$folder/agent.log"
kill "$impostor" 2>/dev/null || true
[ "$(mintmark agent list -o name)" = "$agents" ]

echo "== west is unreachable"
west_entries() { mintmark entry list -o json | python3 -c '
import json, sys
print(sorted(json.dumps(entry) for entry in json.load(sys.stdin) if "/clusters/west/" in json.dumps(entry)))'; }
before=$(west_entries)
[[ $before = */clusters/west/ns/default/sa/default* ]]
# Packets are dropped, so requests hang. The restart makes a new leader begin without knowing west's pods.
blackhole=(OUTPUT -d 10.97.2.2 -p tcp --dport 443 -j DROP)
iptables -A "${blackhole[@]}"
kill "${servers[@]}"
wait "${servers[@]}" || true
for server in 1 2 3; do start_server "$server"; done
eventually voters 3
pod east late 'sleep, infinity'
eventually has east late /clusters/east/ns/default/sa/default
names_west() { [[ $(mintmark doctor || true) =~ warning\ +kubernetes[^$'\n']*cluster\ west ]]; }
eventually names_west
mintmark doctor | grep -A2 west || true
[ "$(west_entries)" = "$before" ]
iptables -D "${blackhole[@]}"
has west client /clusters/west/ns/default/sa/default
pod west late 'sleep, infinity'
eventually has west late /clusters/west/ns/default/sa/default

echo "== west is disconnected"
mintmark kubernetes delete west
has_no_pod_entries() { [[ $(west_entries) != */clusters/west/ns/* ]]; }
eventually has_no_pod_entries
has east late /clusters/east/ns/default/sa/default
