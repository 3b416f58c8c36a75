{{- if not .Values.externalServers }}
{{- range $name, $endpoint := include "mintmark.endpoints" . | fromYaml }}
{{- if (.loadBalancer).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mintmark.fullname" $ }}-{{ .suffix }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" $ | nindent 4 }}
  {{- with .loadBalancer.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  # Preserves client addresses, which the servers log and rate-limit.
  externalTrafficPolicy: Local
  {{- with .loadBalancer.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- include "mintmark.serviceSpec" $ | nindent 2 }}
  ports:
    - {name: {{ $name }}, port: {{ .publicPort }}, targetPort: {{ .port }}}
{{- end }}
{{- if (.ingress).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "mintmark.fullname" $ }}-{{ .suffix }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" $ | nindent 4 }}
  {{- with .ingress.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with .ingress.tlsSecret }}
  tls: [{hosts: [{{ quote $endpoint.host }}], secretName: {{ quote . }}}]
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - backend: {service: {name: {{ include "mintmark.fullname" $ | quote }}, port: {number: {{ .port }}}}}
            {{- if and (eq $name "openid") (not .tlsSecret) }}
            pathType: Prefix
            path: {{ (urlParse .url).path | default "/" | quote }}
            {{- else }}
            # With TLS passthrough, the controller sees no path.
            pathType: ImplementationSpecific
            {{- end }}
{{- end }}
{{- end }}
{{- end }}
