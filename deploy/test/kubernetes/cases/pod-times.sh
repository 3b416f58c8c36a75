# Measures the time from a kubelet's request for a certificate until the answer, for 200 pods. Half of them have the entry that
# `notes` made. The others get one of their own while they start, as with the chart's default identities.
needs_pod_certificates
kubectl create namespace timed
kubectl apply -f - <<'END'
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: timed}
spec:
  spiffeIDTemplate: "spiffe://{{ .TrustDomain }}/timed"
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: timed}}
END
answers kubectl -n timed get serviceaccount default
for namespace in default timed; do kubectl -n "$namespace" apply -f deploy/test/kubernetes/pod-times.yaml; done
# If not even one pod gets a certificate, there is no need to wait for all.
for namespace in default timed; do kubectl -n "$namespace" wait job/pod-times --for=jsonpath='{.status.succeeded}' --timeout=120s; done
for namespace in default timed; do kubectl -n "$namespace" wait job/pod-times --for=condition=Complete --timeout=900s; done
python3 deploy/test/kubernetes/answer_times.py "$folder/audit.json" 200
kubectl -n default delete job pod-times
kubectl delete namespace/timed clusterspiffeid/timed --wait=false
