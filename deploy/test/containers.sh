#!/usr/bin/env bash
# Builds the images and runs them with podman, in a network of its own: first a pod, whose server has to become ready, then
# compose.yaml, whose workload has to get its identity from a cluster of three. In between, a server unseals with SoftHSM.
#     unshare -n -m containers.sh FOLDER BINARY POD
set -euo pipefail
folder=$1 binary=$2 pod=$3
cd "$(dirname "$0")/../.."
. deploy/test/podman.sh
trap 'podman pod rm -af -t 1 >/dev/null 2>&1; podman rm -af -t 1 >/dev/null 2>&1; wait_for_cleanup' EXIT
. deploy/test/images.sh
podman run --rm localhost/mintmark-setup grep -q BEGIN /etc/ssl/certs/ca-certificates.crt

podman kube play --network host "$pod"
is_ready() { python3 -c 'import urllib.request as r; r.urlopen("http://127.0.0.1:8080/ready")' 2>/dev/null; }
for _ in $(seq 60); do if is_ready; then break; fi; sleep 1; done
is_ready || { podman logs m-server-0-server; exit 1; }
podman exec m-server-0-server mintmark cluster status
podman kube down "$pod"

. deploy/test/hsm-container.sh
. deploy/test/container-restore.sh

# Old versions of netavark let the bridge adopt the lowest MAC address of its ports. When a container starts, the others can then
# lose their DNS server, which listens on the bridge, until their ARP entries expire. A bridge with an explicit address keeps it.
podman network create --subnet 10.89.0.0/24 mintmark_default
bridge=$(podman network inspect --format '{{.NetworkInterface}}' mintmark_default)
ip link add "$bridge" address 02:00:00:00:00:01 up type bridge
ip address add 10.89.0.1/24 dev "$bridge"

timeout 120 podman-compose -f deploy/compose/compose.yaml up -d
ip -brief link show "$bridge" | grep " UP .*02:00:00:00:00:01"
for _ in $(seq 120); do
  if podman logs mintmark_workload_1 2>&1 | grep 'spiffe://example.org/workload.*verified' &&
     [ "$(podman exec mintmark_ca1_1 mintmark cluster status | grep -c 'voter, issuing')" = 3 ]; then
    exit 0
  fi
  sleep 1
done
podman ps -a
for name in ca1 setup ca2 agent workload; do podman logs "mintmark_${name}_1"; done
exit 1
