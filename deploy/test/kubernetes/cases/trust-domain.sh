# After an evaluation, the chart is installed again with another trust domain, although the node still has the agent's old state.
uninstall_with_volumes
kubectl delete namespace mintmark
[ -n "$(ls /var/lib/mintmark-agent/data)" ]
helm install ca deploy/chart --namespace mintmark --create-namespace --timeout 5m \
  --set trustDomain=corp.test,image=localhost/mintmark:test >/dev/null
kubectl -n mintmark logs ca-check | grep spiffe://corp.test/ns/mintmark/sa/default
has_only_new_identity() { [ "$(kubectl exec client -- mintmark x509 fetch -o name)" = spiffe://corp.test/ns/default/sa/default ]; }
answers has_only_new_identity
[ "$(agent_pod 'status.containerStatuses[0].restartCount')" = 0 ]
