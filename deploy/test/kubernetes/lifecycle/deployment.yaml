# Runs `traffic.py MODE` on NODE. Its files come from a sidecar with the release's image and another user ID.
apiVersion: apps/v1
kind: Deployment
metadata: {name: MODE-NODE}
spec:
  selector: {matchLabels: {mode: MODE, node: NODE}}
  template:
    metadata: {labels: {mode: MODE, node: NODE}}
    spec:
      nodeSelector: {kubernetes.io/hostname: NODE}
      # Longer than the drain's timeout, so a sidecar that ignores SIGTERM fails the test.
      terminationGracePeriodSeconds: 120
      securityContext: {runAsNonRoot: true, fsGroup: 2000, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - &export
          name: first-svid
          image: localhost/mintmark:test
          args: [export, --dir, /tls, --combined, --mode, "0640", --once]
          env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///spiffe/api.sock"}]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}, {name: tls, mountPath: /tls}]
        - <<: *export
          name: export
          args: [export, --dir, /tls, --combined, --mode, "0640"]
          restartPolicy: Always
      containers:
        - name: app
          image: localhost/mtls:test
          command: [/traffic.py, MODE, NODE]
          env: [{name: TMPDIR, value: /dev/shm}]
          securityContext: {runAsUser: 1000, runAsGroup: 1000}
          readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 2, timeoutSeconds: 10} # serve only
          # Gives kube-proxy time to remove the endpoint.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}, {name: requests, mountPath: /requests}]
      volumes:
        - {name: spiffe, csi: {driver: csi.spiffe.io, readOnly: true}}
        # In memory, so that no SVID survives a reboot.
        - {name: tls, emptyDir: {medium: Memory}}
        - {name: requests, hostPath: {path: REQUESTS}}
