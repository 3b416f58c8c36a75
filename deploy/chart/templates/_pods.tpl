{{- /* Labels for objects that an operator, such as the Prometheus operator, selects. */ -}}
{{- define "mintmark.monitoringLabels" -}}
{{ include "mintmark.labels" . }}
{{- with .Values.monitoringLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- /* The servers' upstream CA and backup settings. */ -}}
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
upstream.cert_manager.namespace = "{{ $.Release.Namespace }}"
upstream.cert_manager.roots = "/run/credentials/upstream/ca.crt"
{{- end }}{{ end }}
{{- with .Values.backupRecipients }}
backup.dir = "/var/{{ if $.Values.backupClaim }}backups/mintmark{{ else }}lib/mintmark/backups{{ end }}"
backup.recipients = {{ toJson . }}
{{- end }}
{{- end }}

{{- define "mintmark.serverVolumeMounts" -}}
{{- if .Values.servers.maintenanceImage }}
- {name: tools, mountPath: /tools, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}
{{- if or .Values.upstreamSecret (.Values.upstreamCertManager).issuer }}
- {name: upstream, mountPath: /run/credentials/upstream, readOnly: true}
{{- end }}
{{- if .Values.servers.filesSecret }}
- {name: files, mountPath: /run/credentials/files, readOnly: true}
{{- end }}
{{- if .Values.servers.kubeconfigsSecret }}
- {name: kubeconfigs, mountPath: /etc/mintmark/kubeconfigs, readOnly: true}
{{- end }}
{{- if and .Values.backupRecipients .Values.backupClaim }}
- {name: backups, mountPath: /var/backups/mintmark}
{{- end }}
{{- end }}

{{- define "mintmark.serverVolumes" -}}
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
{{- end }}
