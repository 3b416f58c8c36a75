# Configures containerd, the kubelet and kube-proxy for the node $node in the caller's namespaces. $node_addresses and
# $pod_network have one comma-separated item for each IP family.
# The node's files are in $node_folder, and the cluster's in $folder.
mkdir -p /var/lib/kubelet
mount --make-rshared /
# The kubelet would set these for the whole machine.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
  file=$node_folder/$(basename "${setting%=*}")
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done

mkdir -p "$node_folder/networks.d"
ranges='' routes=''
for network in ${pod_network/,/ }; do
  ranges+=",[{\"subnet\": \"$network\"}]"
  if [[ $network = *:* ]]; then routes+=',{"dst": "::/0"}'; else routes+=',{"dst": "0.0.0.0/0"}'; fi
done
cat >"$node_folder/networks.d/pods.conflist" <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam":
  {"type": "host-local", "ranges": [${ranges#,}], "routes": [${routes#,}]}}]}
END
cat >"$node_folder/containerd.toml" <<END
version = 2
root = "$node_folder/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$node_folder/networks.d"
END

# The kubelet neither checks free space nor deletes images.
cat >"$node_folder/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: "${node_addresses%,*}"
tlsCertFile: $folder/kubelet.crt
tlsPrivateKeyFile: $folder/kubelet.key
# By default, an outage of the API server would take two minutes to affect the agents.
authentication: {x509: {clientCAFile: $folder/ca.crt}, webhook: {cacheTTL: 5s}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: $node_folder/plugins
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
failCgroupV1: false
makeIPTablesUtilChains: false
resolvConf: ""
clusterDNS: ["$api_address"]
clusterDomain: cluster.local
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
END
controllers=(/sys/fs/cgroup/*/)
[ ! -e /sys/fs/cgroup/cgroup.procs ] || controllers=(/sys/fs/cgroup/)
for controller in "${controllers[@]}"; do mkdir -p "$controller$cgroup"; done

start() { "$@" >>"$node_folder/$1.log" 2>&1 & }
# Retries a command until it succeeds. Only the last attempt prints its output.
answers() {
  local end=$((SECONDS + 180))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || { "$@"; return; }
    # Most attempts start kubectl, which would keep a core busy without a pause.
    sleep 1
  done
}
# Runs a command that must fail with the message in the first argument.
fails_with() { ! "${@:2}" >"$folder/failure" 2>&1 && grep "$1" "$folder/failure"; }

start_containerd() {
  start containerd -c "$node_folder/containerd.toml"
  answers ctr version
  [ -n "$(ctr -n k8s.io images list -q)" ] || ctr -n k8s.io images import "$folder/images.tar"
}

start_kubelet() {
  start kubelet --config="$node_folder/kubelet.yaml" --kubeconfig="$folder/$node.conf" --hostname-override="$node" \
    --node-ip="$node_addresses"
  kubelet_pid=$!
  # The size of the connection tracking table would apply to the whole machine.
  start kube-proxy --proxy-mode=nftables --kubeconfig="$folder/admin.conf" --hostname-override="$node" --conntrack-max-per-core=0
  proxy_pid=$!
}

stop_kubelet() {
  # kube-proxy may have exited, because its Node was deleted.
  kill "$kubelet_pid" "$proxy_pid" || true
  wait "$kubelet_pid" "$proxy_pid" || true
}
