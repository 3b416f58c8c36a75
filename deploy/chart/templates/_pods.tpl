{{- /* Labels for objects that an operator, such as the Prometheus operator, selects. */ -}}
{{- define "mintmark.monitoringLabels" -}}
{{ mergeOverwrite (include "mintmark.labels" . | fromYaml) (.Values.monitoringLabels | default dict) | toYaml }}
{{- end }}

{{- /* The size of a server's volume. A StatefulSet's volume template is immutable, so an existing one takes precedence over the default. */ -}}
{{- define "mintmark.storage" -}}
{{- $size := .Values.servers.storage }}
{{- if not $size }}
{{- range ((lookup "apps/v1" "StatefulSet" (include "mintmark.namespace" .) (include "mintmark.server" .)).spec).volumeClaimTemplates }}
{{- if eq .metadata.name "data" }}{{ $size = .spec.resources.requests.storage }}{{ end }}
{{- end }}
{{- end }}
{{- $size | default "80Gi" }}
{{- end }}

{{- /* The days until the audit log of 1,000 agents, at 170 MB a day, fills a volume of the given size. */ -}}
{{- define "mintmark.storageDays" -}}
{{- $unit := get (dict "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776) (regexFind "[A-Za-z]+$" .) }}
{{- div (mul (regexFind "^[0-9]+" . | atoi) $unit) 170000000 }}
{{- end }}

{{- /* The servers' upstream CA, backup and archive settings. */ -}}
{{- define "mintmark.serverVolumesConfig" -}}
{{- if .Values.upstreamSecret }}
upstream.disk.certificate = "/run/credentials/upstream/tls.crt"
upstream.disk.key = "/run/credentials/upstream/tls.key"
{{- end }}
{{- with .Values.upstreamCertManager }}{{ if .issuer }}
{{- if $.Values.upstreamSecret }}{{ fail "set either upstreamSecret or upstreamCertManager.issuer, not both" }}{{ end }}
upstream.cert_manager.issuer = "{{ .issuer }}"
upstream.cert_manager.issuer_kind = "{{ .issuerKind | default "Issuer" }}"
upstream.cert_manager.issuer_group = "{{ .issuerGroup | default "cert-manager.io" }}"
upstream.cert_manager.namespace = "{{ include "mintmark.namespace" $ }}"
upstream.cert_manager.roots = "/run/credentials/upstream/ca.crt"
{{- end }}{{ end }}
{{- with .Values.backupRecipients }}
backup.dir = "/var/{{ if $.Values.backupClaim }}backups/mintmark{{ else }}lib/mintmark/backups{{ end }}"
backup.recipients = {{ toJson . }}
{{- end }}
{{- with .Values.auditArchive }}
{{- if and .url .claim }}{{ fail "set either auditArchive.url or auditArchive.claim, not both" }}{{ end }}
{{- if and (or .region .endpoint) (not .url) }}{{ fail "auditArchive.region and auditArchive.endpoint require auditArchive.url" }}{{ end }}
{{- if or .url .claim }}
audit.archive.url = {{ .url | default "file:///var/lib/mintmark-archive" | toJson }}
{{- end }}
{{- with .region }}
audit.archive.region = {{ toJson . }}
{{- end }}
{{- with .endpoint }}
audit.archive.endpoint = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mintmark.serverVolumeMounts" -}}
{{- with .Values.serverVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- if .Values.servers.maintenanceImage }}
- {name: tools, mountPath: /tools, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}
{{- if or .Values.upstreamSecret (.Values.upstreamCertManager).issuer }}
- {name: upstream, mountPath: /run/credentials/upstream, readOnly: true}
{{- end }}
{{- range $name, $endpoint := include "mintmark.endpoints" . | fromYaml }}{{ if .tlsSecret }}
- {name: {{ $name }}-tls, mountPath: /run/credentials/{{ $name }}, readOnly: true}
{{- end }}{{ end }}
{{- if .Values.servers.filesSecret }}
- {name: files, mountPath: /run/credentials/files, readOnly: true}
{{- end }}
{{- if .Values.servers.kubeconfigsSecret }}
- {name: kubeconfigs, mountPath: /etc/mintmark/kubeconfigs, readOnly: true}
{{- end }}
{{- if and .Values.backupRecipients .Values.backupClaim }}
- {name: backups, mountPath: /var/backups/mintmark}
{{- end }}
{{- if (.Values.auditArchive).claim }}
- {name: archive, mountPath: /var/lib/mintmark-archive}
{{- end }}
{{- end }}

{{- define "mintmark.serverVolumes" -}}
{{- with .Values.serverVolumes }}
{{ toYaml . }}
{{- end }}
{{- if .Values.servers.maintenanceImage }}
- {name: tools, emptyDir: {}}
- {name: tmp, emptyDir: {}}
{{- end }}
{{- with .Values.upstreamSecret }}
- name: upstream
  secret: {secretName: {{ . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}], defaultMode: 0440}
{{- end }}
{{- if (.Values.upstreamCertManager).issuer }}
- name: upstream
  configMap: {name: {{ required "upstreamCertManager.rootsConfigMap must name a ConfigMap with the issuer's root CA in ca.crt" .Values.upstreamCertManager.rootsConfigMap }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- range $name, $endpoint := include "mintmark.endpoints" . | fromYaml }}{{ with .tlsSecret }}
- name: {{ $name }}-tls
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}{{ end }}
{{- with .Values.servers.filesSecret }}
- name: files
  secret: {secretName: {{ . }}, defaultMode: 0440}
{{- end }}
{{- with .Values.servers.kubeconfigsSecret }}
- name: kubeconfigs
  secret: {secretName: {{ . }}, optional: true, defaultMode: 0440}
{{- end }}
{{- if and .Values.backupRecipients .Values.backupClaim }}
- name: backups
  persistentVolumeClaim: {claimName: {{ .Values.backupClaim }}}
{{- end }}
{{- with (.Values.auditArchive).claim }}
- name: archive
  persistentVolumeClaim: {claimName: {{ . }}}
{{- end }}
{{- end }}
