{{- if .Values.monitoring }}
{{- range $component := compact (list (ternary "server" "" (empty .Values.externalServers)) (ternary "agent" "" .Values.agents)) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "mintmark.monitoringLabels" $ | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "mintmark.labels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  podMetricsEndpoints:
    - port: http
      # The alerts aggregate by job.
      relabelings:
        - {targetLabel: job, replacement: mintmark-{{ $.Release.Namespace }}-{{ $.Release.Name }}-{{ $component }}}
---
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "mintmark.monitoringLabels" . | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
# Grafana's sidecar looks for this label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  mintmark.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
