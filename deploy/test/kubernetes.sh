#!/usr/bin/env bash
# Starts a Kubernetes cluster of one node, whose API server, kubelet and containers are real. Then it tries cases, which are the
# files of kubernetes/cases: first `notes`, which installs the chart.
#     unshare -n -m -p -f --kill-child --mount-proc kubernetes.sh FOLDER BINARY CGROUP [CASE…]
set -euo pipefail
folder=$1 binary=$2 cgroup=$3
cases=(notes "${@:4}")
cd "$(dirname "$0")/../.."
. deploy/test/podman.sh
. deploy/test/images.sh
images=(localhost/mintmark:test localhost/mintmark-setup:test localhost/pause:test localhost/spire-agent:test localhost/mtls:test)
podman tag localhost/mintmark localhost/mintmark:test
podman tag localhost/mintmark-setup localhost/mintmark-setup:test
# An image with one program.
program() {
  tar -C "$(dirname "$(command -v "$1")")" -c "$1" | podman import -q --change "ENTRYPOINT $2" - "localhost/$3:test"
}
program catatonit '["/catatonit", "-P"]' pause
program spire-agent '["/spire-agent"]' spire-agent

# An image for pods that talk to each other: mtls.py, with a copy of Python and of the libraries that it needs.
read -r python modules <<<"$(python3 -c 'import os, sys, sysconfig; print(os.path.realpath(sys.executable), sysconfig.get_path("stdlib"))')"
mapfile -t libraries < <(ldd "$python" "$modules"/lib-dynload/*.so | grep -o '/[^ :]*[.]so[^ :]*' | sort -u)
mkdir "$folder/mtls"
tar --hard-dereference -chf "$folder/mtls/python.tar" --exclude=test --exclude='*-packages' --exclude=__pycache__ --exclude='config-*' \
  "$python" "$modules" "${libraries[@]}"
cp deploy/test/kubernetes/mtls.py "$folder/mtls/"
printf 'FROM localhost/mintmark-setup\nADD python.tar mtls.py /\n' >"$folder/mtls/Containerfile"
podman build -q --pull=never --network host -t localhost/mtls:test "$folder/mtls"
podman save -q --multi-image-archive -o "$folder/images.tar" "${images[@]}"

explain() {
  tail -n 20 "$folder"/*.log
  kubectl get -A pods,persistentvolumeclaims,events -o wide
  for pod in $(kubectl -n mintmark get pods -o name); do kubectl -n mintmark logs --prefix --tail 30 "$pod"; done
}
trap '[ $? = 0 ] || explain' EXIT
. deploy/test/kubernetes/node.sh

# The same binary is a plugin of kubectl.
mkdir "$folder/kubectl-plugins"
ln -s "$binary" "$folder/kubectl-plugins/kubectl-mintmark"
PATH=$folder/kubectl-plugins:$PATH

ask() { kubectl -n mintmark exec ca-server-0 -- mintmark "$@"; }
# Fails, and says that the case is left out, where kubelets write no certificates into pods.
needs_pod_certificates() {
  [[ $(kubectl get --raw /apis/certificates.k8s.io/v1) != *'"podcertificaterequests"'* ]] || return 0
  echo "$case is left out: Kubernetes $(kubectl get --raw /version | grep -o 'v1[^"]*') has no Pod Certificates"
  return 1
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

# This pod is there before any agent.
kubectl apply -f deploy/test/kubernetes/client.yaml
fetch() { kubectl -n default exec client -- mintmark x509 fetch; }

for case in "${cases[@]}"; do
  echo "== $case"
  . "deploy/test/kubernetes/cases/$case.sh"
done
