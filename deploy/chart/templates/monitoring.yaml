{{- if .Values.monitoring }}
{{- range $component := include "mintmark.daemons" . | fromJsonArray }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "mintmark.fullname" $ }}-{{ $component }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.monitoringLabels" $ | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "mintmark.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      # The alerts aggregate by job.
      relabelings:
        - {targetLabel: job, replacement: mintmark-{{ include "mintmark.namespace" $ }}-{{ include "mintmark.fullname" $ }}-{{ $component }}}
---
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "mintmark.fullname" . | quote }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.monitoringLabels" . | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
# Grafana's sidecar looks for this label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mintmark.fullname" . }}-dashboard
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  mintmark.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
