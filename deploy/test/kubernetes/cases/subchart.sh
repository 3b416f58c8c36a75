# The chart works inside another one, with the reference's values, and an upgrade cannot rename its servers.
uninstall_with_volumes
kubectl -n mintmark delete configmap/ca-cluster pod/ca-check
parent=$folder/platform
mkdir -p "$parent"/{charts,templates}
cp -rL deploy/chart "$parent/charts/mintmark"
cat >"$parent/Chart.yaml" <<'END'
apiVersion: v2
name: platform
version: 1.0.0
dependencies: [{name: mintmark, version: "*", condition: mintmark.enabled}]
END
kubectl create service clusterip platform --tcp 80 --dry-run=client -o yaml >"$parent/templates/service.yaml"
sed -n '/^mintmark:/,/^```/{/^```/!p}' docs/helm.md >"$parent/values.yaml"

# At first, Pod Security rejects the agents, and the advice of `doctor` leads to that cause.
kubectl label namespace/mintmark pod-security.kubernetes.io/enforce=baseline
helm install platform "$parent" --set mintmark.image=localhost/mintmark:test --no-hooks
advises() { { kubectl mintmark doctor || true; } | grep 'Pod Security'; }
answers advises
kubectl -n mintmark describe daemonset | grep 'violates PodSecurity'
kubectl label namespace/mintmark pod-security.kubernetes.io/enforce=privileged --overwrite

helm test platform
kubectl -n mintmark logs ca-check | grep spiffe://example.org/ns/mintmark/sa/default
helm upgrade platform "$parent" --reuse-values --set mintmark.commonLabels.team=identity
for change in fullnameOverride=other namespaceOverride=default; do
  fails_with 'replace the servers mintmark/ca-server' helm upgrade platform "$parent" --reuse-values --set "mintmark.$change"
done
