{{- /*
Scheduling fields, pull secrets and metadata of the chart's pods. The defaults are here and not in values.yaml, which
`helm upgrade --reuse-values` ignores.
*/ -}}

{{- /* Completes a pod's fields. Arguments: the release, the fields from the values, and the default priority class. */ -}}
{{- define "mintmark.podSpec" -}}
{{- $values := (index . 0).Values }}
{{- $spec := index . 1 | default dict | deepCopy }}
{{- $_ := set $spec "nodeSelector" (merge ($spec.nodeSelector | default dict) (dict "kubernetes.io/os" "linux")) }}
{{- /* Parent charts list either names or references. */}}
{{- $global := list }}
{{- if kindIs "slice" ($values.global).imagePullSecrets }}
{{- range $values.global.imagePullSecrets }}{{ $global = append $global (ternary (dict "name" .) . (kindIs "string" .)) }}{{ end }}
{{- end }}
{{- /* All pods run the same image. */}}
{{- $_ = set $spec "imagePullSecrets" (coalesce $spec.imagePullSecrets ($values.agentPodSpec).imagePullSecrets ($values.serverPodSpec).imagePullSecrets $global) }}
{{- /* An empty name disables the default. */}}
{{- $_ = set $spec "priorityClassName" (dig "priorityClassName" (index . 2) $spec) }}
{{- range $field, $value := $spec }}{{ if not $value }}{{ $_ = unset $spec $field }}{{ end }}{{ end }}
{{- toYaml $spec }}
{{- end }}

{{- /* The scheduler spreads the servers over nodes and zones, but only if they have no spread constraint of their own. */ -}}
{{- define "mintmark.serverPodSpec" -}}
{{ include "mintmark.podSpec" (list . .Values.serverPodSpec "system-cluster-critical") }}
{{- end }}

{{- /* Without a priority, a pending pod could take the place of a restarting agent on a full node. */ -}}
{{- define "mintmark.agentPodSpec" -}}
{{- $spec := merge (dict) (.Values.agentPodSpec | default dict) (dict "tolerations" (list (dict "operator" "Exists"))) }}
{{- include "mintmark.podSpec" (list . $spec "system-node-critical") }}
{{- end }}

{{- /*
The test pod needs a node with an agent, so it inherits the agents' values, except for an anti-affinity, which could match the
agent itself. Their defaults would let it preempt workloads, and be scheduled on an unreachable node.
*/ -}}
{{- define "mintmark.checkPodSpec" -}}
{{- $spec := .Values.agentPodSpec | default dict | deepCopy }}
{{- $_ := unset ($spec.affinity | default dict) "podAntiAffinity" }}
{{- $_ = set $spec "tolerations" ($spec.tolerations | default (.Values.serverPodSpec).tolerations) }}
{{- include "mintmark.podSpec" (list . $spec "") }}
{{- end }}

{{- /* A pod's labels. Arguments: the release and the component. The values cannot override the labels that selectors use. */ -}}
{{- define "mintmark.podLabels" -}}
{{- $release := index . 0 }}
{{- $component := index . 1 }}
{{- $labels := dict }}
{{- /* A daemon's proxy would wait for an SVID from that daemon, and a sidecar would keep the test pod from completing. */}}
{{- if or $release.Values.istio (eq $component "check") }}
{{- $labels = dict "sidecar.istio.io/inject" "false" "istio.io/dataplane-mode" "none" }}
{{- end }}
{{- $labels = mergeOverwrite $labels ($release.Values.commonLabels | default dict) ($release.Values.podLabels | default dict) }}
{{- if eq $component "server" }}{{ $labels = mergeOverwrite $labels ($release.Values.servers.podLabels | default dict) }}{{ end }}
{{- mergeOverwrite $labels (include "mintmark.selector" . | fromYaml) | toYaml }}
{{- end }}
