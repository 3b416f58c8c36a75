# The scheduler puts three servers into three zones. The nine nodes have no kubelets, and their label keeps the agents away.
for name in {a,b,c}-{1..3}; do
  cat <<END
---
apiVersion: v1
kind: Node
metadata:
  name: $name
  labels: {kubernetes.io/os: simulated, kubernetes.io/hostname: $name, topology.kubernetes.io/zone: ${name%-*}}
status: {capacity: {cpu: 4, memory: 16Gi, pods: 110}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $name}
spec: {capacity: {storage: 80Gi}, accessModes: [ReadWriteOnce], storageClassName: simulated, hostPath: {path: /nonexistent}}
END
done >"$folder/zones.yaml"
kubectl create -f "$folder/zones.yaml"
helm install spread deploy/chart --namespace zones --create-namespace -f - >/dev/null <<'END'
trustDomain: zones.test
image: none
agents: false
podIdentities: false
servers: {count: 3, storageClass: simulated}
serverPodSpec: {nodeSelector: {kubernetes.io/os: simulated}, tolerations: [{operator: Exists}]}
END
are_scheduled() {
  placement=$(kubectl -n zones get pods -o jsonpath='{.items[*].spec.nodeName}')
  [ "$(wc -w <<<"$placement")" = 3 ]
}
# A placement that ignores zones is right by chance one time in three.
for _ in {1..8}; do
  answers are_scheduled
  echo "$placement"
  [[ $placement = *a-* && $placement = *b-* && $placement = *c-* ]]
  kubectl -n zones scale statefulset/spread-server --replicas=0
  kubectl -n zones delete pods --all --force 2>/dev/null
  kubectl -n zones scale statefulset/spread-server --replicas=3
done
helm -n zones uninstall spread
kubectl -n zones delete pods,persistentvolumeclaims --all --force --wait=false 2>/dev/null
kubectl delete -f "$folder/zones.yaml" --wait=false
