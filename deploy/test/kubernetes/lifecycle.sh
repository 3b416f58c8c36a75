#!/usr/bin/env bash
# Pods on two nodes exchange mutual TLS traffic through a Service during the events of lifecycle/events.sh, and no request may fail.
#     unshare -n -m -p -f --kill-child --mount-proc lifecycle.sh FOLDER BINARY CGROUP [EVENT…]
set -euo pipefail
folder=$1 binary=$2 cgroup=$3 events=("${@:4}")
# The rotation comes last, when the servers still have a record of the deleted Node's agent.
[ "$#" -gt 3 ] || events=(
  invalid_resources handover short_jobs init_containers_and_hooks container_restart slow_image_pull ephemeral_container
  broken_rollouts upgrade_on_a_full_node drain reboot node_deletion ca_rotation
)
cd "$(dirname "$0")/../../.."
. deploy/test/kubernetes/common.sh

explain() {
  kubectl get -A pods -o wide
  kubectl get -A events --field-selector type=Warning --sort-by lastTimestamp | tail -n 15
  kubectl -n mintmark logs -l app.kubernetes.io/name=mintmark --prefix --tail 20 --ignore-errors
  kubectl -n shop logs -l mode --all-containers --prefix --tail 5 --ignore-errors
}
trap '[ $? = 0 ] || explain' EXIT
has_kubelet_ca=true
. deploy/test/kubernetes/node.sh

boot_worker() {
  ip netns add worker
  ip link add worker type veth peer name uplink netns worker
  ip link set worker up
  ip route add 10.99.0.2 dev worker src 10.99.0.1
  ip route add 10.99.2.0/24 via 10.99.0.2
  ip -n worker -batch - <<'END'
link set lo up
link set uplink up
addr add 10.99.0.2/24 dev uplink
route add default via 10.99.0.1
END
  flock "$folder/worker/power" nsenter --net=/run/netns/worker unshare -m -p -f --mount-proc \
    deploy/test/kubernetes/worker.sh "$folder" "$cgroup-worker" >>"$folder/worker.log" 2>&1 &
}
power_off_worker() {
  echo off >"$folder/worker/control"
  flock "$folder/worker/power" ip link delete worker
  ip netns delete worker
  # The next kubelet would wait several seconds for the container of each stale cgroup.
  answers find /sys/fs/cgroup -depth -path "*/$cgroup-worker/*" -type d -exec rmdir {} +
}
mkdir "$folder/worker"
mkfifo "$folder/worker/control"
boot_worker
answers kubectl wait --for=condition=Ready node/worker --timeout=1s

kubectl create namespace mintmark
kubectl -n mintmark create configmap kubelets --from-file="$folder/kubelet-ca.crt"
helm install ca deploy/chart --namespace mintmark --timeout 10m \
  --set trustDomain=example.org,image=localhost/mintmark:test,kubeletCaConfigMap=kubelets,kubeletCaKey=kubelet-ca.crt >/dev/null

requests=$folder/requests
install -m 666 /dev/null "$requests"
count() { grep -c "$1" "$requests" || true; }
has_more() { [ "$(count "$1")" -gt "$2" ]; }
# Waits for further requests from both clients to the backend on the given node, or to both backends.
traffic_flows() {
  local client backend route
  for client in node worker; do
    for backend in ${1:-node worker}; do
      route="^ok $client $backend"
      answers has_more "$route" $(($(count "$route") + 2)) || { echo "no traffic from $client to $backend"; return 1; }
    done
  done
}
pod_of() { kubectl get pods -l "mode=$1,node=$2" -o jsonpath='{.items[0].metadata.name}'; }

kubectl create namespace shop
kubectl config set-context --current --namespace shop
kubectl create service clusterip backend --tcp 8443
kubectl set selector service backend mode=serve
for mode in serve loop; do
  for host in node worker; do
    sed "/# $mode only/!{/# .* only/d}; s|MODE|$mode|g; s|NODE|$host|g; s|REQUESTS|$requests|" \
      deploy/test/kubernetes/lifecycle/deployment.yaml | kubectl create -f -
  done
  kubectl wait deployments --all --for=condition=Available --timeout=2m
done
traffic_flows

. deploy/test/kubernetes/lifecycle/events.sh
# The remaining events also run after a failure, because starting the cluster takes minutes.
failed_events=() failures=0
for event in "${events[@]}"; do
  echo "== $event (${SECONDS}s)"
  # As the condition of an `if`, the event would ignore `set -e`.
  ("$event") &
  if ! { wait "$!" && traffic_flows && ! has_more ^failed "$failures"; }; then
    echo "FAILED: $event"
    failed_events+=("$event")
    explain || true
    traffic_flows || true
    sed -n '/^failed/p' "$requests" | tail -n "+$((failures + 1))" | sort | uniq -c
    failures=$(count ^failed)
  fi
done
echo "$(count ^ok) requests succeeded, $(count ^failed) failed; failed events: ${failed_events[*]:-none}"
[ "${#failed_events[@]}" = 0 ]

echo "== Requests do fail when the identity is deleted"
kubectl delete clusterspiffeid mintmark-ca
for client in node worker; do answers grep "^failed $client" "$requests"; done
