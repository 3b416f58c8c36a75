#!/usr/bin/env bash
# Runs a second node, `worker`, for the cluster of node.sh, in a network namespace with the address 10.99.0.2.
#     unshare -m -p -f --mount-proc worker.sh FOLDER CGROUP
# Writing `restart` to the pipe FOLDER/worker/control restarts the kubelet. Any other line acts like a power cut: processes, mounts
# and /run are lost, and /var/lib remains for the next boot.
set -euo pipefail
folder=$1 cgroup=$2
node=worker node_addresses=10.99.0.2 api_address=10.99.0.1 node_folder=$folder/worker pod_network=10.99.2.0/24
mount -t tmpfs tmpfs /run
for directory in lib log; do
  mkdir -p "$node_folder/$directory"
  mount --bind "$node_folder/$directory" "/var/$directory"
done
. deploy/test/kubernetes/kubelet.sh
start_containerd
start_kubelet
while [ "$(<"$node_folder/control")" = restart ]; do
  stop_kubelet
  start_kubelet
done
