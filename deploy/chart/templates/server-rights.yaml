{{- $namespace := include "mintmark.namespace" . }}
{{- $server := include "mintmark.server" . }}
{{- $signer := include "mintmark.signerName" . }}
{{- if not .Values.externalServers }}
# The servers record their cluster's identity here, so that new servers join the same cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mintmark.cluster" . }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
  # Like the volumes, it outlives the release. Otherwise, a reinstalled first server without its volume would create a second CA.
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $server }}-pods
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "mintmark.cluster" . }}]
    verbs: [get, patch]
  # Read the server pods and the desired replica count.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $server }}]
    verbs: [get]
  {{- with (.Values.upstreamCertManager).issuer }}
  - apiGroups: [cert-manager.io]
    resources: [certificaterequests]
    verbs: [create, get, list, delete]
  - apiGroups: [cert-manager.io]
    resources: [issuers]
    resourceNames: [{{ quote . }}]
    verbs: [get]
  {{- end }}
---
{{ include "mintmark.binding" (list . "Role" (printf "%s-pods" $server) $server) }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $namespace }}-{{ $server }}-pods
  labels: {{- include "mintmark.labels" . | nindent 4 }}
rules:
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  {{- with .Values.upstreamCertManager }}{{ if and .issuer (eq (toString .issuerKind) "ClusterIssuer") }}
  - apiGroups: [cert-manager.io]
    resources: [clusterissuers]
    resourceNames: [{{ quote .issuer }}]
    verbs: [get]
  {{- end }}{{ end }}
  {{- if (.Values.customResources).enabled }}
  # Create entries from custom resources for the pods that they select.
  - apiGroups: [spire.spiffe.io]
    resources: [clusterspiffeids, clusterstaticentries, clusterfederatedtrustdomains]
    verbs: [list, watch]
  - apiGroups: [spire.spiffe.io]
    resources: [clusterspiffeids/status, clusterstaticentries/status, clusterfederatedtrustdomains/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [namespaces, nodes, pods]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  {{- end }}
  {{- if eq (toString .Values.istio) "ambient" }}
  # Check which pods run on the node of a ztunnel.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  {{- end }}
  {{- if $signer }}
  # Serve the kubelets' Pod Certificate requests. The pod determines which entry applies, and an event explains why if none does.
  - apiGroups: [certificates.k8s.io]
    resources: [podcertificaterequests]
    verbs: [list, watch]
  - apiGroups: [certificates.k8s.io]
    resources: [podcertificaterequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [{{ $signer }}]
    verbs: [sign]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # The trust bundle, and one for each federated trust domain.
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: ["{{ regexReplaceAll "/.*" $signer "" }}/*"]
    verbs: [attest]
  - apiGroups: [certificates.k8s.io]
    resources: [clustertrustbundles]
    verbs: [list, create, patch, delete]
  {{- end }}
---
{{ include "mintmark.binding" (list . "ClusterRole" (printf "%s-%s-pods" $namespace $server) $server) }}
{{- if $signer }}
---
# Kubernetes validates a request's pod details only if a kubelet created it, so requests from all other users are denied.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $namespace }}-{{ $server }}-pod-certificates
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [certificates.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [podcertificaterequests]
  validations:
    - expression: >-
        object.spec.signerName != '{{ $signer }}' ||
        (request.userInfo.username == 'system:node:' + object.spec.nodeName && 'system:nodes' in request.userInfo.groups)
      message: only the kubelet of the pod's node may ask this signer
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $namespace }}-{{ $server }}-pod-certificates
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  policyName: {{ $namespace }}-{{ $server }}-pod-certificates
  validationActions: [Deny]
{{- end }}
