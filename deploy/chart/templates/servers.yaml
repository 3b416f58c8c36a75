{{- if not .Values.externalServers }}
{{- include "mintmark.checkServerName" . }}
{{- $endpoints := include "mintmark.endpoints" . | fromYaml }}
# The Service for agents and ingress controllers, which routes only to ready servers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mintmark.fullname" . | quote }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  {{- include "mintmark.serviceSpec" . | nindent 2 }}
  ports:
    {{- range $name, $endpoint := $endpoints }}
    - {name: {{ $name }}, port: {{ .port }}}
    {{- end }}
---
# Gives each server a DNS name for peer traffic, even while it is waiting for the others.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mintmark.server" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "mintmark.serviceSpec" . | nindent 2 }}
  ports:
    - {name: api, port: 8081}
    - {name: peer, port: 8082}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "mintmark.server" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  {{- if eq (int .Values.servers.count) 1 }}
  # There is no quorum to protect, and by default a single server that is not ready would block a drain indefinitely.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "mintmark.selector" (list . "server") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mintmark.server" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "mintmark.server" . }}
  replicas: {{ .Values.servers.count }}
  # After a full outage, no server becomes ready until a majority is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "mintmark.selector" (list . "server") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "mintmark.podLabels" (list . "server") | nindent 8 }}
      # A configuration change triggers a rolling restart. The second server's file is hashed for all servers, because it contains
      # every setting and does not depend on the server count.
      annotations:
        config: {{ include "mintmark.serverConfig" (list . 1) | sha256sum }}
        {{- with omit (.Values.podAnnotations | default dict) "config" }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ include "mintmark.server" . }}
      enableServiceLinks: false
      {{- with .Values.servers.maintenanceImage }}
      # As PID 1, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      # The server's image has no shell, and `kubectl cp` needs `tar`.
      initContainers:
        - name: tools
          image: {{ quote . }}
          command: [sh, -c, cp /bin/busybox /tools/ && /tools/busybox --install -s /tools]
          resources: {{- $.Values.serverResources | default dict | toYaml | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: tools, mountPath: /tools}]
      {{- else }}
      # On scale-down, a server keeps running until the others have removed it from the cluster.
      terminationGracePeriodSeconds: 90
      {{- end }}
      {{- include "mintmark.serverPodSpec" . | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise, each start would make the key files group-accessible, and the server would reject them.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: {{ .Values.image | quote }}
          {{- if .Values.servers.maintenanceImage }}
          command: [/tools/sleep, infinity]
          {{- else }}
          args: [server, run, --config, /etc/mintmark/$(POD_NAME).toml]
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.servers.maintenanceImage }}
            - {name: PATH, value: "/usr/bin:/tools"}
            {{- end }}
            {{- if .Values.servers.kekSecret }}
            - {name: CREDENTIALS_DIRECTORY, value: /run/credentials/mintmark}
            {{- end }}
            {{- with .Values.serverEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: http, containerPort: 8080}
            {{- range $name, $endpoint := $endpoints }}
            - {name: {{ $name }}, containerPort: {{ .port }}}
            {{- end }}
            - {name: peer, containerPort: 8082}
          {{- if not .Values.servers.maintenanceImage }}
          # A new server waits for the first one.
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 2
            failureThreshold: 180
          # With the default timeout of 1 s, a busy node would restart a healthy daemon.
          livenessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
          resources: {{- .Values.serverResources | default dict | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/mintmark}
            - {name: config, mountPath: /etc/mintmark}
            - {name: join, mountPath: /run/secrets/mintmark}
            - {name: pod-token, mountPath: /run/secrets/mintmark-pod, readOnly: true}
            {{- with include "mintmark.serverVolumeMounts" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- if .Values.servers.caConfigMap }}
            # Supplements the public roots, which are at a different standard path.
            - {name: ca, mountPath: /etc/pki/tls/certs, readOnly: true}
            {{- end }}
            {{- if .Values.servers.kekSecret }}
            - {name: kek, mountPath: /run/credentials/mintmark, readOnly: true}
            {{- end }}
      volumes:
        {{- with include "mintmark.serverVolumes" . }}{{ trim . | nindent 8 }}{{ end }}
        - name: config
          configMap: {name: {{ include "mintmark.server" . }}}
        - name: join
          secret: {secretName: {{ include "mintmark.fullname" . }}-join, optional: true, defaultMode: 0440}
        # Authenticates this pod to the other servers.
        - name: pod-token
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: {audience: mintmark-server, path: token, expirationSeconds: 600}
        {{- with .Values.servers.caConfigMap }}
        - name: ca
          configMap: {name: {{ . }}, items: [{key: ca.crt, path: ca-bundle.crt}]}
        {{- end }}
        {{- with .Values.servers.kekSecret }}
        - name: kek
          secret: {secretName: {{ . }}, items: [{key: kek, path: kek}], defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.servers.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ include "mintmark.storage" . }}}}
{{- end }}
