#!/usr/bin/env bash
# Installs the chart in every supported way, each time into a cluster without its CRDs, and checks that a pod gets its identity.
#     unshare -n -m -p -f --kill-child --mount-proc helm.sh FOLDER BINARY CGROUP TOOLS
# TOOLS contains the conda-forge packages that deploy/test/run installs. The newest Helm is on PATH.
set -euo pipefail
folder=$1 binary=$2 cgroup=$3 tools=$4
cd "$(dirname "$0")/../../.."
chart=$PWD/deploy/chart
PATH=$tools/kubernetes-server-1.34.3/bin:$PATH
# Release 0.4.
git archive 8236f01 deploy | tar -x -C "$folder"
old_chart=$folder/deploy/chart
git archive --prefix=0.5/ bd58217 deploy | tar -x -C "$folder"

. deploy/test/podman.sh
. deploy/test/images.sh
build_hsm_image localhost/mintmark
for image in localhost/mintmark{,-hsm}; do podman tag "$image" "$image:test"; done
tar -C "$(dirname "$(command -v catatonit)")" -c catatonit |
  podman import -q --change 'ENTRYPOINT ["/catatonit", "-P"]' - localhost/pause:test
podman save -q --multi-image-archive -o "$folder/images.tar" localhost/{mintmark,mintmark-hsm,pause}:test
rm -rf "$folder/storage"

explain() {
  kubectl get -A pods,persistentvolumeclaims,events
  for pod in $(kubectl -n mintmark get pods -o name); do kubectl -n mintmark logs --prefix --tail 30 "$pod" || true; done
}
trap '[ $? = 0 ] || explain' EXIT
. deploy/test/kubernetes/node.sh

values() { printf '%s\n' 'trustDomain: example.org' 'image: localhost/mintmark:test' "$@" >"$folder/values.yaml"; }
release=(--namespace mintmark --timeout 10m -f "$folder/values.yaml")
has_identity() { kubectl -n mintmark logs ca-check | grep spiffe://example.org/ns/mintmark/sa/default; }
restart_server() {
  kubectl -n mintmark delete pod ca-server-0
  answers kubectl -n mintmark get pod ca-server-0
  kubectl -n mintmark wait pod/ca-server-0 --for=condition=Ready --timeout=5m
}
reset_cluster() {
  # The pod needs an agent to unmount its volume.
  kubectl -n mintmark delete pod ca-check
  kubectl delete clusterroles,clusterrolebindings,csidrivers -l app.kubernetes.io/name=mintmark
  kubectl delete namespace mintmark
  kubectl delete -f "$chart/crds"
  kubectl delete persistentvolumes --all
  # A cached SVID or list of APIs would hide a failure.
  rm -rf "$folder"/volume-* "$folder/.kube" /var/lib/mintmark-agent
  make_volumes 0
}

values
for helm in "$tools"/kubernetes-helm-*/bin/helm helm; do
  echo "== Helm $("$helm" version --short)"
  fails_with 'ensure CRDs are installed' "$helm" install ca "$chart" "${release[@]}" --create-namespace --skip-crds
  "$helm" install ca "$chart" "${release[@]}" --create-namespace >/dev/null
  has_identity
  notes=$("$helm" upgrade ca "$chart" "${release[@]}")
  [[ $notes != *WARNING* ]]
  "$helm" -n mintmark test ca | grep 'TEST SUITE: *ca-check'
  reset_cluster
done

echo "== An upgrade repairs a release that has no default identity"
helm=$tools/kubernetes-helm-4.2.0/bin/helm
"$helm" install ca "$old_chart" "${release[@]}" --create-namespace >/dev/null
fails_with NotFound kubectl get clusterspiffeid mintmark-ca
kubectl -n mintmark rollout status daemonset/ca-agent --timeout=5m
fails_with confirmPodIdentities "$helm" -n mintmark upgrade ca "$chart" --reset-then-reuse-values
"$helm" -n mintmark upgrade ca "$chart" --reset-then-reuse-values --set confirmPodIdentities=true | grep 'enables the default pod identity'
"$helm" -n mintmark test ca >/dev/null
has_identity
reset_cluster

echo "== An upgrade from 0.5 succeeds on a full, tainted node, in a namespace with a memory quota"
pause=(kubectl -n default run tenant --image localhost/pause:test --override-type strategic --overrides)
fails_with 'insufficient quota' "${pause[@]}" '{"spec": {"priorityClassName": "system-node-critical"}}'
helm install ca "$folder/0.5/deploy/chart" "${release[@]}" --create-namespace \
  --set 'serverPodSpec.tolerations[0].key=dedicated' >/dev/null
allocatable=$(kubectl get node node -o jsonpath='{.status.allocatable.memory}')
# The server requests 256Mi, and the agent 64Mi.
free=$(($(numfmt --from=auto "$allocatable") - 320 * 2 ** 20))
"${pause[@]}" '{"spec": {"containers": [{"name": "tenant", "resources": {"requests": {"memory": "'$free'"}}}]}}'
kubectl -n default wait pod/tenant --for=condition=Ready --timeout=5m
kubectl taint node node dedicated:NoSchedule
kubectl -n mintmark create quota memory --hard=requests.memory=1Gi
# A pending pod would only sometimes win the race for the old agent's memory. A larger request always needs preemption.
helm -n mintmark upgrade ca "$chart" --reuse-values --set agentResources.requests.memory=65Mi >/dev/null
for daemon in daemonset/ca-agent statefulset/ca-server; do kubectl -n mintmark rollout status "$daemon" --timeout=5m; done
answers fails_with NotFound kubectl -n default get pod tenant
helm -n mintmark test ca >/dev/null
has_identity
kubectl taint node node dedicated-
reset_cluster

echo "== Rendered manifests"
sed -n '/^## Install from rendered/,/^## Mount/s/^    //p' docs/guides/kubernetes.md |
  sed "s|CHART|$chart|; s|KUBERNETES_VERSION|1.34|" >"$folder/commands"
follow_guide() { (cd "$folder" && bash -euo pipefail commands); has_identity; }
keys() { kubectl -n mintmark get secret/ca-kek configmap/ca-cluster -o jsonpath='{.items[*].data}'; }
kubectl create namespace mintmark
kubectl -n mintmark create secret generic ca-kek --from-literal=kek="$(openssl rand -hex 32)"
values 'servers: {kekSecret: ca-kek}'
helm template ca "$chart" "${release[@]}" | fails_with 'ensure CRDs are installed' kubectl apply --dry-run=server -f -
follow_guide
before=$(keys)
follow_guide
kubectl apply --server-side --force-conflicts -f "$folder/mintmark.yaml"
[ "$(keys)" = "$before" ]
restart_server
reset_cluster

echo "== A server unseals with an HSM"
# /var/lib is private to this test.
mkdir -p /var/lib/softhsm/tokens
export SOFTHSM2_CONF=/var/lib/softhsm/softhsm2.conf
echo 'directories.tokendir = /var/lib/softhsm/tokens' >"$SOFTHSM2_CONF"
pin=$(openssl rand -hex 8)
softhsm2-util --init-token --free --label mintmark --pin "$pin" --so-pin "$pin"
pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --token-label mintmark --login --pin "$pin" \
  --keygen --key-type AES:32 --label mintmark-kek --id 01 --sensitive
chown -R 65532:65532 /var/lib/softhsm
kubectl create namespace mintmark
kubectl -n mintmark create secret generic ca-files --from-literal=hsm-pin="$pin"
sed -n '/^image: .*hsm/,/^```/{/^```/!p}' docs/helm.md >"$folder/values.yaml"
helm install ca "$chart" "${release[@]}" --set trustDomain=example.org,image=localhost/mintmark-hsm:test >/dev/null
has_identity
[ -z "$(find "$folder/volume-0" -name kek)" ]
restart_server
