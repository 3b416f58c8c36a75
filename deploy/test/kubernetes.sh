#!/usr/bin/env bash
# Starts a Kubernetes cluster of one node, whose API server, kubelet and containers are real. Then it tries cases, which are the
# files of kubernetes/cases: first `notes`, which installs the chart.
#     unshare -n -m -p -f --kill-child --mount-proc kubernetes.sh FOLDER BINARY CGROUP [CASE…]
# FOLDER contains the result of kubernetes/build-images.
set -euo pipefail
folder=$1 binary=$2 cgroup=$3
cases=(notes "${@:4}")
cd "$(dirname "$0")/../.."
. deploy/test/kubernetes/common.sh

explain() {
  tail -n 20 "$folder"/*.log
  kubectl get -A pods,persistentvolumeclaims,events -o wide
  for pod in $(kubectl -n mintmark get pods -o name); do kubectl -n mintmark logs --prefix --tail 30 "$pod"; done
}
trap '[ $? = 0 ] || explain' EXIT
. deploy/test/kubernetes/node.sh

ask() { kubectl -n mintmark exec ca-server-0 -- mintmark "$@"; }
# Ends the run unless kubelets can write certificates into pods.
needs_pod_certificates() {
  [[ $(kubectl get --raw /apis/certificates.k8s.io/v1) != *'"podcertificaterequests"'* ]] || return 0
  echo "$case: Kubernetes $(kubectl get --raw /version | grep -o 'v1[^"]*') has no Pod Certificates;" \
    "set KUBERNETES_BIN to 1.37 or later, or select the other cases: .ci/kubernetes CASE…" >&2
  exit 1
}
# Whether these pods, which run mtls.py, have talked in the last seconds, and nothing has failed since they started.
talk() {
  local pod
  for pod in "$@"; do
    if ! kubectl -n default logs "$pod" --since=5s --tail=1 | grep '[1-9][0-9]* handshakes, 0 failed'; then
      kubectl -n default logs "$pod" --tail=20
      return 1
    fi
  done
}
rollout() { kubectl -n mintmark rollout "$1" "$2"; kubectl -n mintmark rollout status "$2" --timeout=300s; }
uninstall_with_volumes() {
  helm -n mintmark uninstall ca --wait
  kubectl -n mintmark delete persistentvolumeclaims --all
  kubectl delete persistentvolumes --all
  rm -r "$folder"/volume-*
  make_volumes 0 1 2
}
# Runs a daemon outside the cluster until it logs a message. Arguments: `server` or `agent`, its directory, and the message.
runs_until() {
  "$binary" "$1" run --config "$2/$1.toml" >"$2/log" 2>&1 &
  answers grep "$3" "$2/log" || { tail "$2/log"; return 1; }
  kill "$!" 2>/dev/null || true
}
agent_pod() { kubectl -n mintmark get pods -l app.kubernetes.io/component=agent -o "jsonpath={.items[0].$1}"; }
# The ID of a pod's first container. Arguments: its namespace and name.
container_of() { kubectl -n "$1" get pod "$2" -o jsonpath='{.status.containerStatuses[0].containerID}' | sed 's|.*/||'; }
pid_of() { ctr -n k8s.io tasks list | awk -v id="$(container_of "$@")" '$1 == id {print $2}'; }
volume_of() { echo "$folder/$(kubectl -n mintmark get pvc "data-ca-server-$1" -o jsonpath='{.spec.volumeName}')"; }
# Restarts the servers with these ordinals on empty volumes. A running server would recreate its socket during `rm -r`, so the
# cordon keeps the new pods waiting.
lose_data() {
  local server volume
  kubectl cordon node
  kubectl -n mintmark delete pod "${@/#/ca-server-}"
  for server in "$@"; do
    volume=$(volume_of "$server")
    rm -r "${volume:?}"/{data,keys}
  done
  kubectl uncordon node
}
. deploy/test/kubernetes/runbook.sh

# This pod is there before any agent.
kubectl apply -f deploy/test/kubernetes/client.yaml
fetch() { kubectl -n default exec client -- mintmark x509 fetch; }

for case in "${cases[@]}"; do
  echo "== $case (${SECONDS}s)"
  . "deploy/test/kubernetes/cases/$case.sh"
done
