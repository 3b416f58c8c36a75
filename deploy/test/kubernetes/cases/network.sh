# With the reference's values, the endpoints respond on every IP family of the cluster. The chart's NetworkPolicies suffice in a
# namespace that denies all traffic, and keep other pods from the remaining ports.
start python3 -B deploy/test/kubernetes/policies.py "$folder" "$api_address"
enforcer=$!
sed -n '/^## Expose/,/^## Network/p' docs/helm.md | sed -n '/^```yaml/,/^```$/{/^```/!p}' >"$folder/endpoints.yaml"
signed web /CN=web subjectAltName=DNS:bundle.example.org
kubectl -n mintmark create secret tls web --cert "$folder/web.crt" --key "$folder/web.key"
helm -n mintmark upgrade ca deploy/chart --reuse-values -f "$folder/endpoints.yaml" \
  --set federation.tlsSecret=web,ipFamilyPolicy=PreferDualStack,networkPolicy.enabled=true >"$folder/notes"
kubectl -n mintmark create -f - <<'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
END
kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
answers bash -ec "$(grep -e --jwt-issuer "$folder/notes")"

client_pid=$(pid_of default client)
request() { nsenter -t "$client_pid" -n curl -fsS --noproxy '*' --max-time 10 "$@"; }
connects() { nsenter -t "$client_pid" -n timeout 2 bash -c ": <>/dev/tcp/${1//[][]/}/$2"; }
is_blocked() { ! connects "$@"; }
# Prints the addresses in a field of an object, as the hosts of URLs. Fails unless there is one for each IP family.
hosts() {
  local found
  found=$(kubectl -n mintmark get "$1" -o "jsonpath={$2}")
  [ "$(wc -w <<<"$found")" = "$(wc -w <<<"${node_addresses/,/ }")" ] && tr ' ' '\n' <<<"$found" | sed '/:/s/.*/[&]/'
}
services=$(hosts service/ca '.spec.clusterIPs[*]')
balancers=$(hosts service/ca-federation '.spec.clusterIPs[*]')
server_hosts=$(hosts pod/ca-server-1 '.status.podIPs[*].ip')
has_issuer() { request "http://$1:8083/.well-known/openid-configuration" | grep '"https://id.example.org"'; }
has_bundle() { request --cacert "$folder/ca.crt" --connect-to "::$1:" https://bundle.example.org | grep x509-svid; }
for host in $services; do answers has_issuer "$host"; done
for host in $balancers; do answers has_bundle "$host"; done
for host in $server_hosts; do
  answers connects "$host" 8081
  for port in 8080 8082; do is_blocked "$host" "$port"; done
done

helm -n mintmark upgrade ca deploy/chart --reuse-values --set servers.ingress.enabled=false \
  --set-json 'networkPolicy.metricsFrom=[{"namespaceSelector": {}}]' >/dev/null
for host in $server_hosts; do
  answers request "http://$host:8080/metrics"
  answers is_blocked "$host" 8081
done

# A new pod can connect before its rules exist, whereas a restarted container keeps its address. The agent must attest again.
ask agent delete "$(ask agent list -o name)"
for pod in ca-server-{0..2} "$(agent_pod metadata.name)"; do kill -KILL "$(pid_of mintmark "$pod")"; done
answers vote 3
ask entry create --parent-id spiffe://example.org/nodes --spiffe-id spiffe://example.org/isolated --selector k8s:ns:default
answers has_identity /isolated

kill "$enforcer"
nft delete table inet policies
kubectl -n mintmark delete networkpolicy deny
