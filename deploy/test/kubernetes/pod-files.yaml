# A pod that asks for its identity both ways: in files that the kubelet writes, and at a socket. It is harmless enough for a
# namespace that enforces `restricted`. NAME, ACCOUNT and KEY are filled in.
apiVersion: v1
kind: Pod
metadata: {name: NAME, namespace: strict}
spec:
  serviceAccountName: ACCOUNT
  # `sleep` does not end when it is asked to.
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: files
      image: localhost/mintmark-setup:test
      command: [sleep, infinity]
      env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///socket/api.sock"}]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: spiffe, mountPath: /spiffe, readOnly: true}
        - {name: trust, mountPath: /trust, readOnly: true}
        - {name: socket, mountPath: /socket, readOnly: true}
  volumes:
    - name: spiffe
      projected:
        sources: [{podCertificate: {signerName: example.org/spiffe, keyType: KEY, credentialBundlePath: credentials.pem}}]
    - name: trust
      projected:
        sources: [{clusterTrustBundle: {signerName: example.org/spiffe, labelSelector: {}, path: bundle.pem}}]
    - {name: socket, csi: {driver: csi.spiffe.io, readOnly: true}}
