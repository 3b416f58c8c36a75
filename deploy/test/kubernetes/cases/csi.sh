# A pod in a namespace that enforces `restricted` has a socket of its own, which serves no other pod.
ask entry create --parent-id spiffe://example.org/nodes --spiffe-id spiffe://example.org/shop --selector k8s:ns:shop
# Its service account is there a moment after the namespace.
answers kubectl apply -f deploy/test/kubernetes/restricted.yaml
kubectl -n shop wait --for=condition=Ready pod/web --timeout=60s
shop() { kubectl -n shop exec web -- mintmark x509 fetch | grep 'spiffe://example.org/shop'; }
answers shop

volume=/var/lib/kubelet/pods/$(kubectl -n shop get pod web -o jsonpath='{.metadata.uid}')/volumes/kubernetes.io~csi
sed "s|VOLUME|$volume/spiffe-workload-api/mount|" deploy/test/kubernetes/other-pod.yaml | kubectl apply -f -
kubectl -n default wait --for=jsonpath='{.status.phase}'=Failed pod/other --timeout=60s
kubectl -n default logs other | grep 'another pod'

kubectl mintmark explain pod web -n shop | grep 'this node serves spiffe://example.org/shop'
kubectl mintmark entry list | grep 'spiffe://example.org/shop'

rollout restart daemonset/ca-agent
answers shop
kubectl delete namespace shop --timeout=60s
kubectl -n default delete pod other
# The kubelet cleans up after the pod is gone.
is_gone() { [ ! -e "$volume" ]; }
answers is_gone
