# Pods get the entries that resources from SPIRE's documentation describe.
kubectl apply -f - <<'END'
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata:
  name: backend-workloads
spec:
  spiffeIDTemplate: "spiffe://example.org/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}"
  namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: default
END
has_id() { fetch | grep "spiffe://example.org/ns/default/sa/default"; }
answers has_id
has_status() { [ "$(kubectl get clusterspiffeid backend-workloads -o jsonpath='{.status.stats.entriesToSet}')" -ge 1 ]; }
answers has_status
# As SPIRE's controller manager makes them: below the agent of the pod's node, and for this pod only.
node=$(kubectl get node node -o jsonpath='{.metadata.uid}')
pod=$(kubectl -n default get pod client -o jsonpath='{.metadata.uid}')
entries=$(ask entry list -o json)
[[ $entries = *"spiffe://example.org/spire/agent/k8s_psat/kubernetes/$node\""* && $entries = *"pod-uid:$pod\""* ]]

# Templates of DNS names, and an entry that belongs to no pod.
kubectl apply -f - <<'END'
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: named}
spec:
  spiffeIDTemplate: "spiffe://{{ .TrustDomain }}/pods/{{ .PodMeta.Name }}"
  dnsNameTemplates: ["{{ .PodMeta.Name }}.{{ .PodMeta.Namespace }}.{{ .ClusterDomain }}"]
  podSelector: {matchLabels: {app: client}}
---
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterStaticEntry
metadata: {name: fixed}
spec:
  spiffeID: spiffe://example.org/fixed
  parentID: spiffe://example.org/nodes
  selectors: ["k8s:pod-name:client"]
END
kubectl -n default label pod client app=client
has_both() { [[ $(fetch) = *spiffe://example.org/fixed* && $(fetch) = *spiffe://example.org/pods/client* ]]; }
answers has_both
[[ $(ask entry list -o json) = *'"client.default.cluster.local"'* ]]

# The API server rejects what the schemas can express, and the status explains the rest.
edit_spec() { kubectl patch "$1" --type merge -p "{\"spec\": {$2}}"; }
is_invalid() { [[ $(edit_spec "$@" 2>&1) = *" is invalid"* ]]; }
is_invalid clusterspiffeid/named '"spiffeIDTemplate": "spiffe://{{ .TrustDomain }/{{ .PodMeta.Name }}"'
is_invalid clusterspiffeid/named '"ttl": "60"'
is_invalid clusterspiffeid/named '"requirePostQuantum": true'
is_invalid clusterspiffeid/named '"podSelector": {"matchExpressions": [{"key": "app", "operator": "exists"}]}'
is_invalid clusterstaticentry/fixed '"spiffeID": "example.org/fixed"'
is_invalid clusterstaticentry/fixed '"selectors": []'
edit_spec clusterspiffeid/named '"dnsNameTemplates": ["{{ .PodMeta.Labels.missing }}"]'
has_problem() { kubectl get clusterspiffeid named | grep 'pod default/client: dnsNameTemplates'; }
answers has_problem
has_both

kubectl delete clusterspiffeid/named clusterstaticentry/fixed
kubectl delete clusterspiffeid backend-workloads
has_no_id() { ! has_id; }
answers has_no_id
# Entries that people made are still there.
fetch | grep 'spiffe://example.org/web'
