# Starts a Kubernetes cluster of one node, for a script that `unshare -n -m -p` has given namespaces of its own. Everything is
# in $folder, with the images in images.tar. The node has no kube-proxy: dns.py gives the addresses of pods for a service.
# If there are several clusters, each has its own $pod_network, and an $external_address at which the others reach it.
ip addr add 10.99.0.1/32 dev lo
# Where pods find the API: the first address of services.
ip addr add 10.98.0.1/32 dev lo
for place in /run /var/log /var/lib; do mount -t tmpfs tmpfs "$place"; done
mkdir /var/lib/kubelet
mount --make-rshared /
# The kubelet would set these for the whole machine.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
  file=$folder/$(basename "${setting%=*}")
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done

certificate() {
  local name=$1 subject=$2; shift 2
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj "$subject" \
    -config <(printf '[req]\ndistinguished_name=d\n[d]\n') -keyout "$folder/$name.key" -out "$folder/$name.crt" "$@" 2>/dev/null
}
signed() { certificate "$1" "$2" -CA "$folder/ca.crt" -CAkey "$folder/ca.key" -addext basicConstraints=critical,CA:FALSE -addext "$3"; }
certificate ca /CN=ca -addext basicConstraints=critical,CA:TRUE
signed serving /CN=node "subjectAltName=IP:10.99.0.1,IP:10.98.0.1${external_address:+,IP:$external_address}"
signed admin /O=system:masters/CN=admin extendedKeyUsage=clientAuth
signed node /O=system:nodes/CN=system:node:node extendedKeyUsage=clientAuth
openssl genrsa -out "$folder/accounts.key" 2048 2>/dev/null
for user in admin node; do
  cat >"$folder/$user.conf" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: $user}}]
clusters: [{name: test, cluster: {server: "https://10.99.0.1", certificate-authority: $folder/ca.crt}}]
users: [{name: $user, user: {client-certificate: $folder/$user.crt, client-key: $folder/$user.key}}]
END
done
export KUBECONFIG=$folder/admin.conf HOME=$folder

start() { "$@" >"$folder/$1.log" 2>&1 & }
# Until a command succeeds. Otherwise it says why not.
answers() { for _ in $(seq 300); do if "$@" >/dev/null 2>&1; then return; fi; sleep 0.3; done; "$@"; }

# The API server records when certificates of pods are asked for and answered. answer_times.py reads it.
cat >"$folder/audit.yaml" <<'END'
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: RequestResponse
    verbs: [create, update]
    resources: [{group: certificates.k8s.io, resources: [podcertificaterequests, podcertificaterequests/status]}]
END
# As on GKE, critical pods need a quota in their namespace.
cat >"$folder/admission.yaml" <<'END'
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - resource: pods
          matchScopes: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]
END
start etcd --data-dir "$folder/etcd" --unsafe-no-fsync
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.99.0.1 --secure-port=443 \
  --service-cluster-ip-range=10.98.0.0/24 --admission-control-config-file="$folder/admission.yaml" \
  --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged \
  --client-ca-file="$folder/ca.crt" --tls-cert-file="$folder/serving.crt" --tls-private-key-file="$folder/serving.key" \
  --service-account-issuer=https://10.99.0.1 --service-account-key-file="$folder/accounts.key" \
  --service-account-signing-key-file="$folder/accounts.key" --kubelet-certificate-authority="$folder/ca.crt" \
  --kubelet-client-certificate="$folder/admin.crt" --kubelet-client-key="$folder/admin.key" \
  --kubelet-preferred-address-types=InternalIP --audit-policy-file="$folder/audit.yaml" --audit-log-path="$folder/audit.json"

mkdir "$folder/networks.d"
cat >"$folder/networks.d/pods.conflist" <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam":
  {"type": "host-local", "subnet": "${pod_network:-10.99.1.0/24}", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >"$folder/containerd.toml" <<END
version = 2
root = "$folder/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$folder/networks.d"
END
start containerd -c "$folder/containerd.toml"
answers ctr version
ctr -n k8s.io images import "$folder/images.tar"

# It neither looks at free space nor deletes images.
cat >"$folder/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: 10.99.0.1
tlsCertFile: $folder/serving.crt
tlsPrivateKeyFile: $folder/serving.key
authentication: {x509: {clientCAFile: $folder/ca.crt}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: $folder/plugins
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
failCgroupV1: false
makeIPTablesUtilChains: false
resolvConf: ""
clusterDNS: [10.99.0.1]
clusterDomain: cluster.local
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
END
controllers=(/sys/fs/cgroup/*/)
[ ! -e /sys/fs/cgroup/cgroup.procs ] || controllers=(/sys/fs/cgroup/)
for controller in "${controllers[@]}"; do mkdir "$controller$cgroup"; done
answers kubectl get --raw /readyz
for program in kube-controller-manager kube-scheduler; do
  set -- --kubeconfig="$KUBECONFIG" --leader-elect=false
  [ "$program" = kube-scheduler ] ||
    set -- "$@" --service-account-private-key-file="$folder/accounts.key" --root-ca-file="$folder/ca.crt"
  start "$program" "$@"
done
start kubelet --config="$folder/kubelet.yaml" --kubeconfig="$folder/node.conf" --hostname-override=node --node-ip=10.99.0.1
start python3 deploy/test/kubernetes/dns.py
answers kubectl wait --for=condition=Ready node/node --timeout=1s

# Nothing makes volumes here: these wait for the servers.
make_volumes() {
  local volume
  for volume in "$@"; do
    mkdir "$folder/volume-$volume"
    kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$volume}
spec:
  capacity: {storage: 80Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $folder/volume-$volume}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node]}]}]}
END
  done
}
make_volumes 0 1 2
