{{- /*
The enabled endpoints that can be exposed, by port name. Each has its values, and:
  port        the port of the container and of the internal Service
  publicPort  the port of its load balancer
  host        the host of its Ingress
  suffix      the end of the name of both
*/ -}}
{{- define "mintmark.endpoints" -}}
{{- $api := pick .Values.servers "loadBalancer" "ingress" }}
{{- if and ($api.ingress).enabled (not ($api.ingress).host) }}{{ fail "servers.ingress.enabled requires servers.ingress.host" }}{{ end }}
{{- $endpoints := dict "api" (merge (dict "port" 8081 "publicPort" 8081 "host" ($api.ingress).host "suffix" "external") $api) }}
{{- range $name, $port := dict "openid" 8083 "federation" 8443 }}
{{- $values := get $.Values $name | default dict }}
{{- if $values.url }}
{{- $url := urlParse $values.url }}
{{- $publicPort := regexFind ":[0-9]+$" $url.host | trimPrefix ":" | default "443" | atoi }}
{{- $_ := set $endpoints $name (merge (dict "port" $port "publicPort" $publicPort "host" (lower $url.hostname) "suffix" $name) $values) }}
{{- else if or $values.tlsSecret ($values.loadBalancer).enabled ($values.ingress).enabled }}
{{- fail (printf "%s.url is missing: set it to the https:// URL at which clients reach this endpoint" $name) }}
{{- end }}
{{- end }}
{{- if and (.Values.openid).tlsSecret ((.Values.openid).ingress).tlsSecret }}
{{- fail "set either openid.tlsSecret or openid.ingress.tlsSecret, not both" }}
{{- end }}
{{- toYaml $endpoints }}
{{- end }}

{{- /* The servers' settings for the OpenID and bundle endpoints. */ -}}
{{- define "mintmark.endpointsConfig" -}}
{{- range $name, $endpoint := omit (include "mintmark.endpoints" . | fromYaml) "api" }}
{{ $name }}.listen = "[::]:{{ .port }}"
{{ eq $name "openid" | ternary "settings.jwt_issuer" "federation.url" }} = {{ toJson .url }}
{{- if .tlsSecret }}
{{ $name }}.certificate = "/run/credentials/{{ $name }}/tls.crt"
{{ $name }}.key = "/run/credentials/{{ $name }}/tls.key"
{{- end }}
{{- end }}
{{- end }}

{{- /* The fields that all Services have in common. */ -}}
{{- define "mintmark.serviceSpec" -}}
selector: {{- include "mintmark.selector" (list . "server") | nindent 2 }}
{{- with .Values.ipFamilyPolicy }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- end }}
