# A pod without an entry gets no identity, and a pod that is no server cannot become one.
kubectl apply -f deploy/test/kubernetes/stranger.yaml
kubectl -n default wait --for=jsonpath='{.status.phase}'=Failed pod/stranger --timeout=120s
kubectl -n default logs stranger | grep 'MM-3411'
kubectl delete -f deploy/test/kubernetes/stranger.yaml

# Runs a server outside the cluster that shows the token of a pod. It looks for its namespace where pods have it.
mkdir -p /run/secrets/kubernetes.io/serviceaccount
echo mintmark >/run/secrets/kubernetes.io/serviceaccount/namespace
stays_out() {
  local namespace=$1 pod=$2 account=$3 state
  state=$(mktemp -d -p "$folder")
  kubectl -n "$namespace" create token "$account" --audience mintmark-server --bound-object-kind Pod --bound-object-name "$pod" \
    >"$state/token"
  cat >"$state/server.toml" <<END
trust_domain = "example.org"
name = "ca-server-2"
data_dir = "$state/data"
listen.api = "127.0.0.1:0"
listen.peer = "127.0.0.1:0"
kubernetes.kubeconfig = "$KUBECONFIG"
kubernetes.servers.stateful_set = "ca-server"
kubernetes.servers.address = "$(kubectl -n mintmark get pod ca-server-0 -o jsonpath='{.status.podIP}'):8081"
kubernetes.servers.config_map = "ca-cluster"
kubernetes.servers.token_file = "$state/token"
END
  runs_until server "$state" "$pod does not belong to the StatefulSet ca-server"
}
stays_out default client default
# Not even beside the servers.
stays_out mintmark "$(agent_pod metadata.name)" ca-agent
vote 3
