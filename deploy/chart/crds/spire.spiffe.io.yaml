# The CRDs of SPIRE's controller manager, whose resources the servers also read. If SPIRE has already installed them, pass
# `--skip-crds`. Otherwise, Helm 4 replaces them or fails with a conflict.
#
# The schemas reject only what no server can use. They avoid CEL rules, which can block status updates of a stored, invalid resource.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: clusterspiffeids.spire.spiffe.io}
spec:
  group: spire.spiffe.io
  scope: Cluster
  names: {kind: ClusterSPIFFEID, listKind: ClusterSPIFFEIDList, plural: clusterspiffeids, singular: clusterspiffeid}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Entries, type: integer, jsonPath: .status.stats.entriesToSet}
        - {name: Failures, type: integer, jsonPath: .status.stats.podEntryRenderFailures}
        - {name: Problem, type: string, jsonPath: .status.problem}
      schema:
        openAPIV3Schema:
          description: Assigns identities to the selected pods.
          type: object
          properties:
            spec:
              type: object
              required: [spiffeIDTemplate]
              anyOf:
                - {required: [keyType], properties: {keyType: {enum: [ml-dsa-65]}}}
                - not: {required: [requirePostQuantum], properties: {requirePostQuantum: {enum: [true]}}}
              properties:
                spiffeIDTemplate:
                  description: Template of the SPIFFE ID. The pattern requires that every action is closed.
                  type: string
                  pattern: '^([^{]|\{[^{]|\{\{([^{}"`]|"([^"\\]|\\.)*"|`[^`]*`|/\*[\s\S]*\*/)*\}\})*\{?$'
                  minLength: 1
                namespaceSelector:
                  description: Selects namespaces or pods by label. If omitted, all are selected.
                  type: object
                  x-kubernetes-map-type: atomic
                  properties:
                    matchLabels: {type: object, additionalProperties: {type: string}}
                    matchExpressions:
                      type: array
                      items:
                        type: object
                        required: [key, operator]
                        properties:
                          key: {type: string}
                          operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                          values: {type: array, items: {type: string}}
                podSelector:
                  description: Selects namespaces or pods by label. If omitted, all are selected.
                  type: object
                  x-kubernetes-map-type: atomic
                  properties:
                    matchLabels: {type: object, additionalProperties: {type: string}}
                    matchExpressions:
                      type: array
                      items:
                        type: object
                        required: [key, operator]
                        properties:
                          key: {type: string}
                          operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                          values: {type: array, items: {type: string}}
                workloadSelectorTemplates:
                  description: Templates of additional selectors that a workload must match.
                  type: array
                  items: {type: string, pattern: '^([^{]|\{[^{]|\{\{([^{}"`]|"([^"\\]|\\.)*"|`[^`]*`|/\*[\s\S]*\*/)*\}\})*\{?$'}
                dnsNameTemplates:
                  description: Templates of DNS names in the certificates.
                  type: array
                  items: {type: string, pattern: '^([^{]|\{[^{]|\{\{([^{}"`]|"([^"\\]|\\.)*"|`[^`]*`|/\*[\s\S]*\*/)*\}\})*\{?$'}
                autoPopulateDNSNames: {type: boolean, description: "Whether to add the DNS names of the pod's services."}
                ttl:
                  description: TTL of X.509-SVIDs, such as 1h.
                  type: string
                  pattern: '^(\+?(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h|d))+))?$'
                jwtTtl:
                  description: TTL of JWT-SVIDs.
                  type: string
                  pattern: '^(\+?(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h|d))+))?$'
                federatesWith:
                  description: Trust domains whose bundles the pods receive.
                  type: array
                  items: {type: string, pattern: '^([a-z0-9._-]+|spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*)$'}
                hint: {type: string, maxLength: 1024, description: "Distinguishes between multiple identities of a pod."}
                fallback: {type: boolean, description: "Whether to apply only to pods that no other resource selects."}
                className: {type: string, description: "Class of the controller that handles this resource."}
                admin: {type: boolean, description: "Whether the pods may administer the servers."}
                downstream: {type: boolean, description: "Whether the pods are downstream servers."}
                keyType: {type: string, enum: [ec-p256, ec-p384, rsa-2048, ml-dsa-65], description: "Key type of X.509-SVIDs. A Mintmark extension."}
                requirePostQuantum: {type: boolean, description: "Whether the workloads receive only ML-DSA roots. A Mintmark extension."}
            status:
              type: object
              properties:
                problem: {type: string, description: "Why the resource is invalid or rejected. A Mintmark extension."}
                stats:
                  type: object
                  properties:
                    namespacesSelected: {type: integer}
                    namespacesIgnored: {type: integer}
                    podsSelected: {type: integer}
                    podEntryRenderFailures: {type: integer}
                    entriesMasked: {type: integer}
                    entriesToSet: {type: integer}
                    entryFailures: {type: integer}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: clusterstaticentries.spire.spiffe.io}
spec:
  group: spire.spiffe.io
  scope: Cluster
  names: {kind: ClusterStaticEntry, listKind: ClusterStaticEntryList, plural: clusterstaticentries, singular: clusterstaticentry}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Problem, type: string, jsonPath: .status.problem}
      schema:
        openAPIV3Schema:
          description: A registration entry.
          type: object
          properties:
            spec:
              type: object
              required: [spiffeID, parentID, selectors]
              anyOf:
                - {required: [keyType], properties: {keyType: {enum: [ml-dsa-65]}}}
                - not: {required: [requirePostQuantum], properties: {requirePostQuantum: {enum: [true]}}}
              properties:
                spiffeID:
                  type: string
                  pattern: '^spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*$'
                parentID:
                  type: string
                  pattern: '^spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*$'
                selectors:
                  type: array
                  items: {type: string, pattern: '^[^:\s]+:[\s\S]'}
                  minItems: 1
                federatesWith:
                  type: array
                  items: {type: string, pattern: '^([a-z0-9._-]+|spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*)$'}
                x509SVIDTTL:
                  type: string
                  pattern: '^(\+?(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h|d))+))?$'
                jwtSVIDTTL:
                  type: string
                  pattern: '^(\+?(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h|d))+))?$'
                dnsNames: {type: array, items: {type: string}}
                hint: {type: string, maxLength: 1024}
                admin: {type: boolean}
                downstream: {type: boolean}
                storeSVID: {type: boolean}
                keyType: {type: string, enum: [ec-p256, ec-p384, rsa-2048, ml-dsa-65], description: "Key type of X.509-SVIDs. A Mintmark extension."}
                requirePostQuantum: {type: boolean, description: "Whether the workloads receive only ML-DSA roots. A Mintmark extension."}
                className: {type: string}
            status:
              type: object
              properties:
                problem: {type: string, description: "Why the resource is invalid or rejected. A Mintmark extension."}
                rendered: {type: boolean, description: "Whether an entry was rendered from this resource."}
                masked: {type: boolean, description: "Whether another resource produces the same entry."}
                set: {type: boolean, description: "Whether the entry exists."}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: clusterfederatedtrustdomains.spire.spiffe.io}
spec:
  group: spire.spiffe.io
  scope: Cluster
  names: {kind: ClusterFederatedTrustDomain, listKind: ClusterFederatedTrustDomainList, plural: clusterfederatedtrustdomains, singular: clusterfederatedtrustdomain}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Problem, type: string, jsonPath: .status.problem}
      schema:
        openAPIV3Schema:
          description: Another trust domain that workloads can trust.
          type: object
          properties:
            spec:
              type: object
              required: [trustDomain, bundleEndpointURL, bundleEndpointProfile]
              properties:
                trustDomain: {type: string, pattern: '^([a-z0-9._-]+|spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*)$'}
                bundleEndpointURL:
                  description: URL of the trust domain's bundle endpoint.
                  type: string
                  pattern: '^[hH][tT][tT][pP][sS]://\S+$'
                bundleEndpointProfile:
                  type: object
                  required: [type]
                  anyOf:
                    - {required: [endpointSPIFFEID], properties: {endpointSPIFFEID: {pattern: '^spiffe://[a-z0-9._-]+(/[a-zA-Z0-9._-]+)*$'}}}
                    - not: {properties: {type: {enum: [https_spiffe]}}}
                  properties:
                    type: {type: string, enum: [https_spiffe, https_web]}
                    endpointSPIFFEID: {type: string, description: "SPIFFE ID of the bundle endpoint, for https_spiffe."}
                trustDomainBundle: {type: string, description: "Initial trust bundle of the trust domain."}
                className: {type: string}
            status:
              type: object
              properties:
                problem: {type: string, description: "Why the resource is invalid or rejected. A Mintmark extension."}
                trustDomain: {type: string, description: "Trust domain of the federation that is in effect. A Mintmark extension."}
