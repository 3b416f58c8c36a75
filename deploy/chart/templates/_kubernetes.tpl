{{- define "mintmark.cluster" -}}{{ include "mintmark.fullname" . }}-cluster{{- end }}

{{- define "mintmark.kubernetesName" -}}{{ .Values.clusterName | default "kubernetes" }}{{- end }}

{{- /* Signer name for Pod Certificates, or empty if the cluster does not use them. */ -}}
{{- define "mintmark.signerName" -}}
{{- $wanted := toString (.Values.podCertificates).enabled }}
{{- $name := (.Values.podCertificates).signerName | default (printf "%s/spiffe" .Values.trustDomain) }}
{{- $fits := regexMatch "^[a-z0-9-]+([.][a-z0-9-]+)+/" $name }}
{{- if and (eq $wanted "true") (not $fits) }}
{{- fail "podCertificates.signerName is missing: Kubernetes needs a domain with a dot, such as example.org/spiffe" }}
{{- end }}
{{- $has := .Capabilities.APIVersions.Has "certificates.k8s.io/v1/PodCertificateRequest" }}
{{- if and $fits (or (eq $wanted "true") (and (eq $wanted "auto") $has)) }}{{ $name }}{{ end }}
{{- end }}

{{- /* The servers' Kubernetes settings. */ -}}
{{- define "mintmark.serverKubernetes" -}}
kubernetes.cluster = "{{ include "mintmark.kubernetesName" . }}"
kubernetes.servers.stateful_set = "{{ include "mintmark.server" . }}"
kubernetes.servers.address = "{{ include "mintmark.serviceHost" . }}:8081"
kubernetes.servers.config_map = "{{ include "mintmark.cluster" . }}"
kubernetes.servers.token_file = "/run/secrets/mintmark-pod/token"
{{- if eq (toString .Values.istio) "ambient" }}
istio.dns_names = {{ prepend (.Values.servers.istioDnsNames | default list) (include "mintmark.serviceHost" .) | toJson }}
istio.clusters.{{ include "mintmark.kubernetesName" . }}.node_accounts = ["{{ include "mintmark.namespace" . }}:ztunnel"]
{{- end }}
{{- if .Values.servers.allowExec }}
kubernetes.allow_exec = true
{{- end }}
{{- with include "mintmark.signerName" . }}
kubernetes.signer_name = "{{ . }}"
{{- end }}
{{- if (.Values.customResources).enabled }}
kubernetes.entries.cluster_domain = "{{ (.Values.customResources).clusterDomain }}"
kubernetes.entries.class_name = "{{ (.Values.customResources).className }}"
kubernetes.entries.watch_classless = {{ (.Values.customResources).watchClassless | default false }}
{{- if kindIs "slice" .Values.customResources.ignoreNamespaces }}
kubernetes.entries.ignore_namespaces = {{ toJson .Values.customResources.ignoreNamespaces }}
{{- end }}
kubernetes.entries.allow_roles = {{ (.Values.customResources).allowRoles }}
{{- end }}
{{- end }}
