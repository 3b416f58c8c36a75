{{- $specs := list }}
{{- if .Values.agents }}{{ $specs = append $specs (include "mintmark.agentPodSpec" .) }}{{ end }}
{{- if not .Values.externalServers }}{{ $specs = append $specs (include "mintmark.serverPodSpec" .) }}{{ end }}
{{- $classes := list }}
{{- range $specs }}
{{- with (fromYaml .).priorityClassName }}{{ if hasPrefix "system-" . }}{{ $classes = append $classes . }}{{ end }}{{ end }}
{{- end }}
{{- /* The value is missing after an upgrade with --reuse-values. */}}
{{- if and $classes (ne (toString .Values.priorityQuota) "false") }}
# Some clusters, such as GKE, admit critical pods only in namespaces that have a quota for their priority class.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "mintmark.fullname" . }}-critical-pods
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  # Effectively unlimited, because the quota also counts other critical pods in the namespace, such as ztunnel.
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: {{ uniq $classes | toJson }}}
{{- end }}
