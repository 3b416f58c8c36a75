{{- if (.Values.networkPolicy).enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $servers := dict "podSelector" (dict "matchLabels" (include "mintmark.selector" (list . "server") | fromYaml)) }}
{{- $agents := dict "podSelector" (dict "matchLabels" (include "mintmark.selector" (list . "agent") | fromYaml)) }}
{{- $scrapers := $policy.metricsFrom }}
{{- if and .Values.monitoring (not $scrapers) }}{{ $scrapers = list (dict "namespaceSelector" dict) }}{{ end }}
{{- range $component := include "mintmark.daemons" . | fromJsonArray }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "mintmark.prefix" $ }}-{{ $component }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "mintmark.selector" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- /* Probes need no rule, because a node can always reach its pods. */}}
  {{- if or $scrapers (eq $component "server") }}
  ingress:
    {{- with $scrapers }}
    - ports: [{port: 8080}]
      from: {{ toJson . }}
    {{- end }}
    {{- if eq $component "server" }}
    - ports: [{port: 8082}]
      from: [{{ toJson $servers }}]
    {{- /* Istio's waypoints and gateways call the API from any namespace. */}}
    {{- $isApiExposed := or ($.Values.servers.loadBalancer).enabled ($.Values.servers.ingress).enabled (eq (toString $.Values.istio) "ambient") }}
    {{- range $name, $endpoint := include "mintmark.endpoints" $ | fromYaml }}
    - ports: [{port: {{ .port }}}]
      {{- if and (eq $name "api") (or $policy.apiFrom (not $isApiExposed)) }}
      from: {{ concat (list $servers $agents) ($policy.apiFrom | default list) | toJson }}
      {{- end }}
    {{- end }}
    {{- end }}
  {{- end }}
  # No selector matches a node-local DNS cache, the API server or a kubelet, so those rules name only ports.
  egress:
    # OpenShift's DNS pods listen on 5353.
    - ports: [{port: 53, protocol: UDP}, {port: 53}, {port: 5353, protocol: UDP}, {port: 5353}]
    {{- if eq $component "server" }}
    - ports: [{port: 443}, {port: 6443}, {port: 8443}]
    - ports: [{port: 8081}, {port: 8082}]
      to: [{{ toJson $servers }}]
    {{- else }}
    - ports: [{port: 10250}]
    {{- range $.Values.externalServers }}
    - ports: [{port: {{ splitList ":" . | last | atoi }}}]
    {{- else }}
    - ports: [{port: 8081}]
      to: [{{ toJson $servers }}]
    {{- end }}
    {{- end }}
    {{- with get $policy (printf "%sEgress" $component) }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
