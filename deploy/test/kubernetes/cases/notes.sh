# One command ends with a pod that has an identity. The commands that Helm prints then lead from one server to three, and to a
# pod of one's own.
helm install ca deploy/chart --namespace mintmark --create-namespace --timeout 10m \
  --set trustDomain=example.org --set image=localhost/mintmark:test >"$folder/notes"
kubectl -n mintmark logs ca-check | grep 'spiffe://example.org/ns/mintmark/sa/default'
sed '1,/^NOTES:/d; s/^  //; t; d' "$folder/notes" | sed 's|CHART|deploy/chart|' >"$folder/commands"
timeout 600 bash -euo pipefail -x "$folder/commands" >"$folder/output"
grep 'spiffe://example.org/ns/default/sa/default' "$folder/output"
vote() { [ "$(ask cluster status | grep -c 'voter, issuing')" = "$1" ]; }
answers vote 3

# From now on pods have only what the cases give them.
helm -n mintmark upgrade ca deploy/chart --reuse-values --set podIdentities=false >/dev/null
has_web() { fetch | grep 'spiffe://example.org/web'; }
register_web() {
  ask entry create --parent-id spiffe://example.org/spire/server \
    --spiffe-id spiffe://example.org/nodes --selector k8s_psat:cluster:kubernetes
  ask entry create --parent-id spiffe://example.org/nodes \
    --spiffe-id spiffe://example.org/web --selector k8s:ns:default --selector k8s:sa:default
  answers has_web
}
register_web
