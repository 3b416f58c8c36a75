# Pods whose certificates the kubelet writes, a few at a time.
apiVersion: batch/v1
kind: Job
metadata: {name: pod-times}
spec:
  completions: 100
  parallelism: 2
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      containers:
        - name: files
          image: localhost/mintmark-setup:test
          command: [grep, -q, CERTIFICATE, /spiffe/credentials.pem]
          volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}]
      volumes:
        - name: spiffe
          projected:
            sources: [{podCertificate: {signerName: example.org/spiffe, keyType: ECDSAP256, credentialBundlePath: credentials.pem}}]
