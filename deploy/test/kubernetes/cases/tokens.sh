# Whoever shows a token that is not an agent's, or not any more, gets no identity.

# Runs an agent outside the cluster that shows a token, until it says why it is refused.
refused() {
  local reason=$1 token=$2 state
  state=$(mktemp -d -p "$folder")
  echo "$token" >"$state/token"
  bundle >"$state/bundle.pem"
  cat >"$state/agent.toml" <<END
trust_domain = "example.org"
server_addresses = ["$(kubectl -n mintmark get pod ca-server-0 -o jsonpath='{.status.podIP}'):8081"]
data_dir = "$state/data"
keys_dir = "$state/keys"
cache_key_dir = "off"
socket_path = "$state/public/api.sock"
admin_socket_path = "$state/admin.sock"
trust_bundle_path = "$state/bundle.pem"
attestation.k8s_psat.cluster = "kubernetes"
attestation.k8s_psat.token_path = "$state/token"
END
  runs_until agent "$state" "$reason"
}
bundle() { kubectl -n mintmark get configmap ca-bundle -o jsonpath='{.data.bundle\.pem}'; }

token=$(kubectl -n default create token default --audience spire-server --bound-object-kind Pod --bound-object-name client)
refused 'default:default is not allowed' "$token"

token=$(cat "/var/lib/kubelet/pods/$(agent_pod metadata.uid)/volumes/kubernetes.io~projected/token/spire-agent")
kubectl -n mintmark delete pod "$(agent_pod metadata.name)"
# Kubernetes itself accepts it for ten seconds more.
sleep 11
refused 'the token was rejected' "$token"
