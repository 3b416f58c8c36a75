{{- $namespace := include "mintmark.namespace" . }}
{{- $server := include "mintmark.server" . }}
{{- $agent := include "mintmark.agent" . -}}
# The servers publish the trust bundle here, for bootstrapping agents and for clients that verify SVIDs.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mintmark.bundle" . }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
{{- if not .Values.externalServersUser }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $server }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
  {{- with .Values.servers.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $server }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "mintmark.bundle" . }}]
    verbs: [patch]
  {{- if .Values.agents }}
  # Look up the node that an agent's pod runs on.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  {{- end }}
---
{{ include "mintmark.binding" (list . "Role" $server $server) }}
{{- if .Values.agents }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $namespace }}-{{ $server }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
rules:
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
{{ include "mintmark.binding" (list . "ClusterRole" (printf "%s-%s" $namespace $server) $server) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $agent }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $namespace }}-{{ $agent }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
rules:
  # The kubelet's list of pods.
  - apiGroups: [""]
    resources: [{{ include "mintmark.kubelet" . }}]
    verbs: [get]
---
{{ include "mintmark.binding" (list . "ClusterRole" (printf "%s-%s" $namespace $agent) $agent) }}
{{- end }}
