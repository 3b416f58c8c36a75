{{- if and .Values.istio .Values.podIdentityPrefix }}
{{- fail "podIdentityPrefix: Istio accepts only IDs of the form spiffe://DOMAIN/ns/NAMESPACE/sa/ACCOUNT. Connect the cluster with `--scope /ns`" }}
{{- end }}
{{- if include "mintmark.podIdentities" . }}
{{- if and .Release.IsUpgrade (not (.Capabilities.APIVersions.Has "spire.spiffe.io/v1alpha1/ClusterSPIFFEID")) }}
{{- fail "podIdentities: the cluster has no ClusterSPIFFEID CRD, and upgrades do not install CRDs. Run `helm show crds CHART | kubectl apply -f -`, or set podIdentities=false" }}
{{- end }}
{{- /* The ConfigMap shows that `lookup` works: it finds nothing if Helm only renders the chart. */}}
{{- if and .Release.IsUpgrade (not .Values.confirmPodIdentities) (lookup "v1" "ConfigMap" (include "mintmark.namespace" .) (include "mintmark.bundle" .)) }}
{{- if not (lookup "spire.spiffe.io/v1alpha1" "ClusterSPIFFEID" "" (include "mintmark.clusterName" .)) }}
{{- fail "podIdentities: this release has no default pod identity, and the upgrade would give one to every pod that no ClusterSPIFFEID selects. Set confirmPodIdentities=true to allow that, or podIdentities=false to keep the current identities" }}
{{- end }}
{{- end }}
# Pods that no other ClusterSPIFFEID selects get the identity of their service account.
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata:
  name: {{ include "mintmark.clusterName" . }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
    # For older CRDs, which drop `spec.fallback`.
    mintmark-fallback: "true"
spec:
  fallback: true
  {{- with (.Values.customResources).className }}
  className: {{ . }}
  {{- end }}
  spiffeIDTemplate: {{ printf "spiffe://{{ .TrustDomain }}%s/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}" (.Values.podIdentityPrefix | default "") | quote }}
{{- if and .Values.agents (not .Values.servers.maintenanceImage) }}
---
# `helm install` completes once this pod has received its identity, and `helm test` reruns it. With external servers, the
# installation cannot wait, because they only receive their kubeconfig afterwards.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mintmark.fullname" . }}-check
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.podLabels" (list . "check") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ if not .Values.externalServers }}post-install,{{ end }}test
    helm.sh/hook-delete-policy: before-hook-creation
    linkerd.io/inject: disabled
    {{- with omit (.Values.podAnnotations | default dict) "linkerd.io/inject" }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- include "mintmark.checkPodSpec" . | nindent 2 }}
  restartPolicy: OnFailure
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: check
      image: {{ .Values.image | quote }}
      args: [x509, fetch]
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///spiffe/api.sock"}]
      # A namespace with a CPU or memory quota rejects containers without these.
      resources: {{- .Values.agentResources | default dict | toYaml | nindent 8 }}
      volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
  volumes:
    - {{ include "mintmark.socketVolume" . }}
{{- end }}
{{- end }}
