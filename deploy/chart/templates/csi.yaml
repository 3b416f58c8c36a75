{{- if and .Values.agents .Values.csiDriver }}
{{- $found := lookup "storage.k8s.io/v1" "CSIDriver" "" .Values.csiDriver }}
{{- if and $found (ne .Release.Name (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found)) }}
{{- fail (printf "csiDriver: another program is the CSI driver %s of this cluster. Remove it, or set csiDriver to another name, or to \"\" to disable the driver" .Values.csiDriver) }}
{{- end }}
# Registers the agents as the CSI driver for pods' socket volumes.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.csiDriver }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
    # Without this label, OpenShift rejects the volume under any profile stricter than `privileged`.
    security.openshift.io/csi-ephemeral-volume-profile: restricted
spec:
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: None
  volumeLifecycleModes: [Ephemeral]
{{- end }}
