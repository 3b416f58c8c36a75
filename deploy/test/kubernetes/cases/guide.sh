# The `helm` and `kubectl` commands of the Kubernetes guide run as written, except for the image's name.
guide=$PWD/docs/guides/kubernetes.md
helm package deploy/chart --destination "$folder/package"
mv "$folder"/package/*.tgz "$folder/mintmark-chart.tgz"
section() { sed -n "/^## $1\$/,/^## /p" "$guide" | sed 's|registry.example.org/[a-z]*:[0-9.]*|localhost/mintmark:test|'; }
manifest() { section "$1" | sed -n '/^```yaml/,/^```$/{/^```/!p}'; }
# Runs the commands of a section. The optional second argument is a sed command that edits them.
follow_guide() {
  section "$1" | sed -n '/^```yaml/,/^```$/d; /skopeo/d; s/^    //p' | sed "${2-}" >"$folder/commands"
  [ -s "$folder/commands" ]
  echo "## $1" >>"$folder/followed"
  (cd "$folder" && bash -euo pipefail -x commands)
}
# Runs a command that the guide has in a sentence or a table, for the pod `guide`.
follow_inline() { grep -qF "\`$1\`" "$guide" && eval "${1/NAME/guide}"; }
remove_installation() {
  uninstall_with_volumes
  kubectl delete namespace mintmark
}

remove_installation
follow_guide 'Protect the key-encryption key'
[ -z "$(find "$folder"/volume-* -name kek)" ]

remove_installation
follow_inline 'kubectl create namespace mintmark'
follow_inline 'kubectl label namespace/mintmark pod-security.kubernetes.io/enforce=privileged'
follow_guide Install | grep spiffe://example.org/ns/mintmark/sa/default
follow_inline 'kubectl -n mintmark logs ca-server-0'

manifest 'Which pods get which identity' | kubectl apply -f -
follow_guide 'Which pods get which identity'
kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: guide, labels: {app: web}}
$(manifest 'Mount the socket in a pod' | sed '/image:/a\      args: [x509, fetch, --watch]')
END
guide_pod_has_identity() { kubectl logs guide | grep spiffe://example.org/web; }
answers guide_pod_has_identity
follow_inline 'kubectl describe pod NAME' >/dev/null
follow_inline 'kubectl mintmark explain pod NAME' | grep spiffe://example.org/web
kubectl delete pod/guide clusterspiffeid/web

follow_guide 'Run three servers'
answers vote 3
pin=$(recorded_pin)
follow_inline 'helm uninstall ca --namespace mintmark'
follow_guide 'Upgrade or uninstall'
kubectl -n mintmark wait pod -l 'app.kubernetes.io/component in (server,agent)' --for=delete --timeout=3m

# A reinstallation with the default of one server has no quorum. The commands for troubleshooting lead out of that.
{ follow_guide Install 's/helm install/& --timeout 10s/' 2>&1 || true; } | grep 'INSTALLATION FAILED'
doctor_advises() { { follow_inline 'kubectl mintmark doctor' || true; } | grep "$1"; }
answers doctor_advises 'servers.count=3'
doctor_advises 'describe pod ca-agent'
{ follow_inline 'kubectl mintmark explain pod ca-check -n mintmark' || true; } | grep 'describe pod ca-agent'
# The server that is not ready does not block the maintenance of its node.
kubectl drain node --pod-selector app.kubernetes.io/component=server --dry-run=server --timeout=20s
follow_guide 'Run three servers'
answers vote 3
ask cluster status | grep "$pin"
helm -n mintmark test ca >/dev/null

# helm.sh follows this section. No other may be left out.
echo '## Install from rendered manifests' >>"$folder/followed"
diff <(sort -u "$folder/followed") <(awk '/^## / {heading = $0} /^    (helm|kubectl) / {print heading}' "$guide" | sort -u)
