# Running containers keep their identities while the API server or the kubelet is down, even if they have never called the agent.
# Starts a pod like `client`, and waits until the agent must have noticed it.
start_silent() {
  sed "s/{name: client,/{name: $1,/" deploy/test/kubernetes/client.yaml | kubectl create -f -
  kubectl wait "pod/$1" --for=condition=Ready --timeout=2m
  containers+=("$(container_of default "$1")")
  sleep 15
}
# `kubectl exec` would need both.
all_are_served() {
  local container
  for container in "${containers[@]}"; do
    ctr -n k8s.io tasks exec --exec-id fetch "$container" /usr/bin/mintmark x509 fetch | grep spiffe://example.org/web
  done
  nsenter -t "$agent_pid" -n curl -fsS --noproxy '*' http://localhost:8080/ready
}
containers=("$(container_of default client)")
agent_pid=$(pid_of mintmark "$(agent_pod metadata.name)")
agent_token=$(<"/proc/$agent_pid/root/var/run/secrets/kubernetes.io/serviceaccount/token")
list_pods() { curl -fsS --noproxy '*' --cacert "$folder/ca.crt" -H "Authorization: Bearer $agent_token" "https://$api_host:10250/pods"; }

start_silent first
list_pods >/dev/null
kill -KILL "$api_server_pid"
answers fails_with 401 list_pods
all_are_served
start_api_server
answers kubectl get --raw /readyz

start_silent second
stop_kubelet
all_are_served
start_kubelet
answers has_web
kubectl delete pod first second --now
