{{- if .Values.agents }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "mintmark.agent" . }}
  namespace: {{ include "mintmark.namespace" $ | quote }}
  labels: {{- include "mintmark.labels" . | nindent 4 }}
spec:
  {{- with .Values.agentMaxUnavailable }}
  # No surge: two agents cannot share a node's data directory and sockets.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: {{ toJson . }}}}
  {{- end }}
  selector:
    matchLabels: {{- include "mintmark.selector" (list . "agent") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "mintmark.podLabels" (list . "agent") | nindent 8 }}
      annotations:
        {{- with omit (.Values.podAnnotations | default dict) "configuration" "csi-driver" }}{{ toYaml . | nindent 8 }}{{ end }}
        # A configuration change triggers a rolling restart of the agents.
        configuration: {{ include "mintmark.agentConfig" . | sha256sum }}
        {{- with .Values.csiDriver }}
        # For `kubectl mintmark explain`.
        csi-driver: {{ . }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "mintmark.agent" . }}
      enableServiceLinks: false
      {{- include "mintmark.agentPodSpec" . | nindent 6 }}
      # The agent must see the processes of all pods on its node to attest them.
      hostPID: true
      {{- with .Values.selinuxImage }}
      # When SELinux is enforcing, pods can only open directories of this type. Sockets inherit the type from their directory.
      initContainers:
        - name: label
          image: {{ . | quote }}
          command: [sh, -c, 'mkdir -p "$0" && chcon -t container_file_t -l s0 "$0"', /run/mintmark/agent/public]
          resources: {{- $.Values.agentResources | default dict | toYaml | nindent 12 }}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seLinuxOptions: {type: spc_t, level: s0}
          volumeMounts:
            - {name: run, mountPath: /run/mintmark/agent}
      {{- end }}
      containers:
        - name: agent
          image: {{ .Values.image | quote }}
          args: [agent, run, --config, /etc/mintmark/agent.toml]
          env:
            - name: NODE_ADDRESS
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- with .Values.agentEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: http, containerPort: 8080}
          # With the default timeout of 1 s, a busy node would restart a healthy daemon.
          livenessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- .Values.agentResources | default dict | toYaml | nindent 12 }}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [SYS_PTRACE, DAC_READ_SEARCH]}
            seccompProfile: {type: RuntimeDefault}
            # Under SELinux, other types can neither write to host directories nor accept connections from pods.
            seLinuxOptions: {type: spc_t, level: s0}
          volumeMounts:
            - {name: config, mountPath: /etc/mintmark}
            - {name: bundle, mountPath: /run/mintmark/bundle}
            - {name: token, mountPath: /var/run/secrets/tokens}
            - {name: data, mountPath: /var/lib/mintmark-agent}
            - {name: run, mountPath: /run/mintmark/agent}
            {{- if .Values.kubeletCaConfigMap }}
            - {name: kubelet-ca, mountPath: /run/mintmark/kubelet-ca}
            {{- end }}
            {{- if .Values.csiDriver }}
            # The agent must see volumes at the paths that the kubelet reports.
            - {name: registry, mountPath: {{ .Values.kubeletDir }}/plugins_registry}
            # The kubelet's unmounts must propagate here, or the disks of other pods would remain in use.
            - {name: pods, mountPath: {{ .Values.kubeletDir }}/pods, mountPropagation: HostToContainer}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "mintmark.agent" . }}}
        # The agent starts once the servers have published the trust bundle.
        - name: bundle
          configMap:
            name: {{ include "mintmark.bundle" . }}
            items: [{key: bundle.pem, path: bundle.pem}]
        {{- with .Values.kubeletCaConfigMap }}
        - name: kubelet-ca
          configMap:
            name: {{ quote . }}
            items: [{key: {{ $.Values.kubeletCaKey | default "ca.crt" | quote }}, path: ca.crt}]
        {{- end }}
        # Proves the node's identity to the servers.
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: spire-server, path: spire-agent, expirationSeconds: 3600}
        - name: data
          hostPath: {path: /var/lib/mintmark-agent, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/mintmark/agent, type: DirectoryOrCreate}
        {{- if .Values.csiDriver }}
        - name: registry
          hostPath: {path: {{ .Values.kubeletDir }}/plugins_registry, type: DirectoryOrCreate}
        - name: pods
          hostPath: {path: {{ .Values.kubeletDir }}/pods, type: DirectoryOrCreate}
        {{- end }}
{{- end }}
