# The servers get a load balancer, and can read the kubeconfigs of other clusters from a Secret.
upgrade() { helm -n mintmark upgrade ca deploy/chart --reuse-values "$@" 2>&1; }
kubectl -n mintmark create secret generic kubeconfigs --from-literal=east='current-context: absent'
upgrade --set servers.loadBalancer.enabled=true,servers.kubeconfigsSecret=kubeconfigs >/dev/null
kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
has_endpoints() { kubectl -n mintmark get endpointslices -l kubernetes.io/service-name=ca-external | grep '8081 *10[.]99'; }
answers has_endpoints
[[ $(ask config check /etc/mintmark/ca-server-0.toml 2>&1) = *'kubeconfigs/east: it has no context "absent"'* ]]
# A value that is meant for another cluster does not delete the servers.
[[ $(upgrade --set 'externalServers={ca.example.org:8081}' || true) = *'would delete the servers'* ]]
kubectl -n mintmark delete secret kubeconfigs
