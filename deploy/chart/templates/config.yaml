{{- if not .Values.externalServers }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mintmark.server" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
data:
{{- range $i := until (int .Values.servers.count) }}
  {{ include "mintmark.server" $ }}-{{ $i }}.toml: |
    {{- include "mintmark.serverConfig" (list $ $i) | nindent 4 }}
{{- end }}
{{- end }}
{{- if .Values.agents }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mintmark.agent" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
data:
  agent.toml: |
    {{- include "mintmark.agentConfig" . | nindent 4 }}
{{- end }}
