apiVersion: v2
name: mintmark
description: Short-lived SPIFFE identities for workloads
keywords: [spiffe, workload-identity, certificate-authority, mtls]
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
