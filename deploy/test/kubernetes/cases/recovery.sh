# The runbooks recover from the loss of one, two and all volumes, and the first server never creates a second CA.
pin=$(recorded_pin)
has_refused() { kubectl -n mintmark logs ca-server-0 --previous | grep 'will not create a second CA'; }
make_volumes 3 4 5

follow 'A lost volume'

lose_data 0 2
answers has_refused
follow 'A lost majority'

"$binary" backup keygen "$folder/backup-key.txt"
back_up_and_uninstall() {
  ask entry create --entry-id deleted --parent-id spiffe://example.org/nodes \
    --spiffe-id spiffe://example.org/deleted --selector k8s:ns:none
  ask backup create /var/lib/mintmark/cluster.age --recipient "$(grep -om1 'age1.*' "$folder/backup-key.txt")"
  cp "$(volume_of 0)/cluster.age" "$folder/"
  ask entry delete deleted
  ask audit tail --from 0 -o json >"$folder/audit.jsonl"
  helm -n mintmark get values ca -o yaml >"$folder/values.yaml"
  uninstall_with_volumes
}
back_up_and_uninstall
helm -n mintmark install ca deploy/chart -f "$folder/values.yaml"
answers has_refused
follow Restore
entries=$(ask entry list)
[[ $entries != */deleted* ]]

# The record of the cluster is lost too. The installation must neither create a CA nor wait for its test pod.
back_up_and_uninstall
kubectl -n mintmark delete configmap ca-cluster
kubectl -n mintmark create secret generic ca-kek --from-literal=kek="$(openssl rand -hex 32)"
helm -n mintmark install ca deploy/chart -f "$folder/values.yaml" \
  --set podIdentities=true,servers.kekSecret=ca-kek,servers.maintenanceImage=localhost/mintmark-setup:test
kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
[ -z "$(recorded_pin)" ]
follow Restore
