{{- if .Values.externalServers }}
{{- $own := printf "%s-server" (include "mintmark.fullname" .) }}
{{- if lookup "apps/v1" "StatefulSet" (include "mintmark.namespace" .) $own }}
{{- fail (printf "externalServers: this would delete the servers of this release (StatefulSet %s). To discard them, run `helm uninstall` first" $own) }}
{{- end }}
{{- if not .Values.externalServersUser }}
# The servers' credential for this cluster. Kubernetes populates it, and deleting it revokes the token.
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: {{ include "mintmark.server" . }}-token
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
  annotations:
    kubernetes.io/service-account.name: {{ include "mintmark.server" . }}
{{- end }}
{{- else if .Values.externalServersUser }}
{{- fail "externalServersUser requires externalServers" }}
{{- end }}
