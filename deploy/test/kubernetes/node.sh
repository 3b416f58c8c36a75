# Starts a Kubernetes cluster of one node, for a script that `unshare -n -m -p` has given namespaces of its own. Everything is
# in $folder, with the images in images.tar. worker.sh adds a second node.
# If there are several clusters, each has its own $pod_network, and an $external_address at which the others reach it.
# IP_FAMILIES is ipv4, ipv6 or dual. With $has_kubelet_ca, kubelet-ca.crt signs the kubelets' certificates instead of ca.crt.
case ${IP_FAMILIES:-ipv4} in
  ipv4) node_addresses=10.99.0.1 api_host=10.99.0.1 pod_network=${pod_network:-10.99.1.0/24} service_network=10.98.0.0/24 ;;
  ipv6) node_addresses=fd00:99::1 api_host='[fd00:99::1]' pod_network=fd00:99:1::/64 service_network=fd00:98::/112 ;;
  dual)
    node_addresses=10.99.0.1,fd00:99::1 api_host=10.99.0.1
    pod_network=10.99.1.0/24,fd00:99:1::/64 service_network=10.98.0.0/24,fd00:98::/112
    ;;
esac
for address in ${node_addresses/,/ }; do ip addr add "$address" dev lo; done
for place in /run /var/log /var/lib; do mount -t tmpfs tmpfs "$place"; done
node=node api_address=${node_addresses%,*} node_folder=$folder
. deploy/test/kubernetes/kubelet.sh

certificate() {
  local name=$1 subject=$2; shift 2
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj "$subject" \
    -config <(printf '[req]\ndistinguished_name=d\n[d]\n') -keyout "$folder/$name.key" -out "$folder/$name.crt" "$@" 2>/dev/null
}
signed() {
  certificate "$1" "$2" -CA "$folder/${4:-ca}.crt" -CAkey "$folder/${4:-ca}.key" -addext basicConstraints=critical,CA:FALSE -addext "$3"
}
for name in ca kubelet-ca; do certificate "$name" "/CN=$name" -addext basicConstraints=critical,CA:TRUE; done
kubelet_ca=${has_kubelet_ca:+kubelet-}ca
signed serving /CN=api "subjectAltName=IP:$api_address,IP:10.98.0.1,IP:fd00:98::1${external_address:+,IP:$external_address}"
signed kubelet /CN=node "subjectAltName=IP:$api_address,IP:10.99.0.2" "$kubelet_ca"
signed admin /O=system:masters/CN=admin extendedKeyUsage=clientAuth
for user in node worker; do signed "$user" "/O=system:nodes/CN=system:node:$user" extendedKeyUsage=clientAuth; done
openssl genrsa -out "$folder/accounts.key" 2048 2>/dev/null
for user in admin node worker; do
  cat >"$folder/$user.conf" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: $user}}]
clusters: [{name: test, cluster: {server: "https://$api_host", certificate-authority: $folder/ca.crt}}]
users: [{name: $user, user: {client-certificate: $folder/$user.crt, client-key: $folder/$user.key}}]
END
done
export KUBECONFIG=$folder/admin.conf HOME=$folder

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
start_api_server() {
  start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$api_address" --secure-port=443 \
    --service-cluster-ip-range="$service_network" --admission-control-config-file="$folder/admission.yaml" \
    --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged \
    --client-ca-file="$folder/ca.crt" --tls-cert-file="$folder/serving.crt" --tls-private-key-file="$folder/serving.key" \
    --service-account-issuer="https://$api_host" --service-account-key-file="$folder/accounts.key" \
    --service-account-signing-key-file="$folder/accounts.key" --kubelet-certificate-authority="$folder/$kubelet_ca.crt" \
    --kubelet-client-certificate="$folder/admin.crt" --kubelet-client-key="$folder/admin.key" \
    --kubelet-preferred-address-types=InternalIP --audit-policy-file="$folder/audit.yaml" --audit-log-path="$folder/audit.json"
  api_server_pid=$!
}
start_api_server

start_containerd
answers kubectl get --raw /readyz
for program in kube-controller-manager kube-scheduler; do
  set -- --kubeconfig="$KUBECONFIG" --leader-elect=false
  [ "$program" = kube-scheduler ] ||
    set -- "$@" --service-account-private-key-file="$folder/accounts.key" --root-ca-file="$folder/ca.crt"
  start "$program" "$@"
done
start_kubelet
start python3 -B deploy/test/kubernetes/dns.py "$folder" "$api_address"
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
