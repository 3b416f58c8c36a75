# A pod like those of mtls.yaml, but with files that the kubelet writes. It is called NAME, and asks the pod OTHER.
apiVersion: v1
kind: Pod
metadata: {name: NAME, namespace: default, labels: {app: mtls}}
spec:
  hostname: NAME
  subdomain: mtls
  terminationGracePeriodSeconds: 1
  # A restart would forget the handshakes that failed.
  restartPolicy: Never
  containers:
    - name: mtls
      image: localhost/mtls:test
      command: [PYTHON, /mtls.py, /spiffe, OTHER.mtls, /trust/bundle.pem]
      volumeMounts:
        - {name: spiffe, mountPath: /spiffe, readOnly: true}
        - {name: trust, mountPath: /trust, readOnly: true}
  volumes:
    - name: spiffe
      projected:
        sources: [{podCertificate: {signerName: example.org/spiffe, keyType: ECDSAP256, credentialBundlePath: credentials.pem}}]
    - name: trust
      projected:
        sources: [{clusterTrustBundle: {signerName: example.org/spiffe, labelSelector: {}, path: bundle.pem}}]
