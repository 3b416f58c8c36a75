{{- /* The daemons that this release runs, as a JSON array. */ -}}
{{- define "mintmark.daemons" -}}
{{ compact (list (ternary "server" "" (empty .Values.externalServers)) (ternary "agent" "" .Values.agents)) | toJson }}
{{- end }}

{{- /* Binds a role to a service account. Arguments: the release, Role or ClusterRole, role name, account name. */ -}}
{{- define "mintmark.binding" -}}
{{- $release := index . 0 -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ index . 1 }}Binding
metadata:
  name: {{ index . 2 }}
  {{- if eq (index . 1) "Role" }}
  namespace: {{ include "mintmark.namespace" $release | quote }}
  {{- end }}
  labels: {{- include "mintmark.labels" $release | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ index . 1 }}, name: {{ index . 2 }}}
{{- if and $release.Values.externalServersUser (eq (index . 3) (include "mintmark.server" $release)) }}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: {{ quote $release.Values.externalServersUser }}}]
{{- else }}
subjects: [{kind: ServiceAccount, name: {{ index . 3 }}, namespace: {{ include "mintmark.namespace" $release | quote }}}]
{{- end }}
{{- end }}

{{- /*
The kubelet subresource that agents need. Before 1.33, the only available permission grants read access to the whole kubelet API.
Kubelets may be older than the API server. Helm can look up the nodes unless it only renders the chart.
*/ -}}
{{- define "mintmark.kubelet" -}}
{{- $versions := list .Capabilities.KubeVersion.Version }}
{{- if .Values.oldestKubelet }}
{{- $versions = list .Values.oldestKubelet }}
{{- else }}
{{- range (lookup "v1" "Node" "" "").items }}{{ with ((.status).nodeInfo).kubeletVersion }}{{ $versions = append $versions . }}{{ end }}{{ end }}
{{- end }}
{{- $right := "nodes/pods" }}
{{- range $versions }}{{ if semverCompare "<1.33-0" . }}{{ $right = "nodes/proxy" }}{{ end }}{{ end }}
{{- $right }}
{{- end }}

{{- /* The volume that provides a pod's socket. */ -}}
{{- define "mintmark.socketVolume" -}}
{{- if .Values.csiDriver -}}
{name: spiffe, csi: {driver: {{ .Values.csiDriver }}, readOnly: true}}
{{- else -}}
{name: spiffe, hostPath: {path: /run/mintmark/agent/public}}
{{- end }}
{{- end }}

{{- /*
Whether pods get a default identity without a dedicated entry. This must not depend on whether the CRD exists: `helm template`
cannot know, and Helm 4.1 and 4.2 omit the CRDs that they have just installed from `.Capabilities`.
*/ -}}
{{- define "mintmark.podIdentities" -}}
{{- $served := or .Values.agents (include "mintmark.signerName" .) }}
{{- if and $served .Values.podIdentities (.Values.customResources).enabled }}true{{ end }}
{{- end }}

{{- /* A server's configuration file. Arguments: the release and the server's ordinal. */ -}}
{{- define "mintmark.serverConfig" -}}
{{- $release := index . 0 }}
{{- $i := index . 1 }}
{{- $service := printf "%s.%s.svc" (include "mintmark.server" $release) (include "mintmark.namespace" $release) }}
{{- $name := printf "%s-%d" (include "mintmark.server" $release) $i -}}
trust_domain = "{{ $release.Values.trustDomain }}"
name = "{{ $name }}"
data_dir = "/var/lib/mintmark/data"
{{- if $release.Values.servers.kekSecret }}
kek.credential = "kek"
{{- end }}
listen.advertise_api = "{{ $name }}.{{ $service }}:8081"
listen.advertise_peer = "{{ $name }}.{{ $service }}:8082"
listen.http = "[::]:8080"
bundle.config_map.name = "{{ include "mintmark.bundle" $release }}"
{{- if $release.Values.agents }}
attestation.k8s_psat.clusters.{{ include "mintmark.kubernetesName" $release }}.service_accounts = ["{{ include "mintmark.namespace" $release }}:{{ include "mintmark.agent" $release }}"]
{{- end }}
{{- if and $i $release.Values.trustDomainKey }}
join.address = "{{ include "mintmark.server" $release }}-0.{{ $service }}:8081"
join.token_file = "/run/secrets/mintmark/{{ $name }}"
join.pin = "{{ $release.Values.trustDomainKey }}"
{{- end }}
{{- include "mintmark.endpointsConfig" $release }}
{{- with include "mintmark.serverVolumesConfig" $release }}{{ trim . | nindent 0 }}{{ end }}
{{- include "mintmark.serverKubernetes" $release | nindent 0 }}
{{- with $release.Values.servers.config }}
{{- . | nindent 0 }}
{{- end }}
{{- end }}

{{- define "mintmark.agentConfig" -}}
trust_domain = "{{ .Values.trustDomain }}"
server_addresses = {{ .Values.externalServers | default (list (printf "%s:8081" (include "mintmark.serviceHost" .))) | toJson }}
data_dir = "/var/lib/mintmark-agent/data"
keys_dir = "/var/lib/mintmark-agent/keys"
socket_path = "/run/mintmark/agent/public/api.sock"
admin_socket_path = "/run/mintmark/agent/admin.sock"
cache_key_dir = "/run/mintmark/agent/cache-key"
probes_address = "[::]:8080"
trust_bundle_path = "/run/mintmark/bundle/bundle.pem"
attestation.k8s_psat.cluster = "{{ include "mintmark.kubernetesName" . }}"
workload.k8s.node_name_env = "NODE_ADDRESS"
workload.k8s.verify_kubelet = {{ .Values.verifyKubelet }}
{{- if .Values.kubeletCaConfigMap }}
{{- if not .Values.verifyKubelet }}{{ fail "kubeletCaConfigMap has no effect without verification. Set verifyKubelet=true" }}{{ end }}
workload.k8s.kubelet_ca = "/run/mintmark/kubelet-ca/ca.crt"
{{- end }}
{{- if .Values.csiDriver }}
csi.driver = "{{ .Values.csiDriver }}"
csi.kubelet_dir = "{{ .Values.kubeletDir }}"
{{- end }}
{{- if .Values.istio }}
sds.default_all_bundles_name = "ROOTCA"
{{- end }}
{{- with .Values.agentConfig }}
{{- . | nindent 0 }}
{{- end }}
{{- with .Values.brokers }}
[broker]
socket_path = "/run/mintmark/agent/broker/broker.sock"
{{- range . }}
[[broker.clients]]
spiffe_id = {{ .spiffeId | toJson }}
workloads = {{ .workloads | toJson }}
references = ["pod"]
{{- end }}
{{- end }}
{{- end }}
