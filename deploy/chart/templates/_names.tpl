{{- /* The start of every object's name. The default omits the chart's name, because the servers' volumes are found by name. */ -}}
{{- define "mintmark.fullname" -}}
{{ .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | join "-") }}
{{- end }}

{{- define "mintmark.namespace" -}}{{ .Values.namespaceOverride | default .Release.Namespace }}{{- end }}

{{- define "mintmark.serviceHost" -}}{{ include "mintmark.fullname" . }}.{{ include "mintmark.namespace" . }}.svc{{- end }}

{{- /* External servers expect fixed names, regardless of the release name. */ -}}
{{- define "mintmark.prefix" -}}{{ if .Values.externalServers }}mintmark{{ else }}{{ include "mintmark.fullname" . }}{{ end }}{{- end }}
{{- define "mintmark.server" -}}{{ include "mintmark.prefix" . }}-server{{- end }}
{{- define "mintmark.agent" -}}{{ include "mintmark.prefix" . }}-agent{{- end }}
{{- define "mintmark.bundle" -}}{{ include "mintmark.prefix" . }}-bundle{{- end }}

{{- /* Name of cluster-scoped objects. */ -}}
{{- define "mintmark.clusterName" -}}{{ include "mintmark.namespace" . }}-{{ include "mintmark.fullname" . }}{{- end }}

{{- /* `kubectl mintmark` finds pods by the name label. The instance distinguishes two copies of this chart in one release. */ -}}
{{- define "mintmark.instanceLabels" -}}
app.kubernetes.io/name: mintmark
app.kubernetes.io/instance: {{ include "mintmark.fullname" . | quote }}
{{- end }}

{{- /* The labels that select a component's pods, which an upgrade cannot change. Arguments: the release and the component. */ -}}
{{- define "mintmark.selector" -}}
{{ include "mintmark.instanceLabels" (index . 0) }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "mintmark.labels" -}}
{{- /* Flux appends build metadata to the version. */}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- $standard := dict "helm.sh/chart" $chart "app.kubernetes.io/version" .Chart.AppVersion "app.kubernetes.io/managed-by" .Release.Service }}
{{- merge (include "mintmark.instanceLabels" . | fromYaml) $standard (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- /* Fails if the servers' name cannot work, or differs from that of the running servers. */ -}}
{{- define "mintmark.checkServerName" -}}
{{- $server := include "mintmark.server" . }}
{{- /* Kubernetes would accept the StatefulSet, but not its pods, which have a label with the name and a hash. */}}
{{- if and .Release.IsInstall (gt (len $server) 52) }}
{{- fail (printf "the StatefulSet's name %s is longer than 52 characters. Set fullnameOverride to a shorter prefix" $server) }}
{{- end }}
{{- if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" (include "mintmark.namespace" .) $server)) }}
{{- range (lookup "apps/v1" "StatefulSet" "" "").items }}{{ with .metadata }}
{{- $owner := list (dig "annotations" "meta.helm.sh/release-namespace" "" .) (dig "annotations" "meta.helm.sh/release-name" "" .) }}
{{- /* A copy of this chart under another alias has its own servers. Charts before 0.7 did not set the label. */}}
{{- $isThisChart := regexMatch (printf "^(%s-v?[0-9]+[.].*)?$" $.Chart.Name) (dig "labels" "helm.sh/chart" "" .) }}
{{- if and (deepEqual $owner (list $.Release.Namespace $.Release.Name)) $isThisChart (eq (dig "labels" "app.kubernetes.io/name" "" .) "mintmark") }}
{{- fail (printf "this upgrade would replace the servers %s/%s with a new CA. Restore the previous nameOverride, fullnameOverride and namespaceOverride" .namespace .name) }}
{{- end }}
{{- end }}{{ end }}
{{- end }}
{{- end }}
