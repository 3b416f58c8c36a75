# Paths that start with docs/ refer to the source repository.

# Name of the trust domain, such as example.org. It cannot be changed after the first server has started.
trustDomain: ""

# Name of this cluster in agent IDs, `k8s_psat:cluster` selectors and `.ClusterName`. Choose it before you install.
clusterName: kubernetes

# Container image, including registry and tag. Released charts set this to the release's image.
image: ""

# Object names start with the release's name. `nameOverride` is appended to it, and `fullnameOverride` replaces it.
# `namespaceOverride` is an existing namespace to use instead of the release's. Choose all three before you install.
nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""

# Additional labels for all objects and pods.
commonLabels: {}

# Addresses (HOST:PORT) of servers outside this cluster. If set, the chart installs no servers: only agents, and the permissions
# that the servers need here. `mintmark kubernetes create` prints the values. See docs/guides/kubernetes-clusters.md.
externalServers: []
# The Kubernetes user that those servers authenticate as, such as a cloud identity. If empty, the chart creates a service account
# and a token for them.
externalServersUser: ""

servers:
  # Number of servers: 1, 3 or 5. Servers join and leave automatically when this changes.
  count: 1
  # Size and class of each server's volume, which holds its state, its keys and the audit log. If the size is empty, a new
  # release gets 80Gi, which lasts over a year with 1,000 agents, and an upgrade keeps the current size. Set the current size if
  # Helm only renders the chart, as with Argo CD: Kubernetes rejects a change.
  storage: ""
  storageClass: ""
  # Name of a Secret whose `kek` key holds the key-encryption key, so that a copy of a volume is useless without the Secret. If
  # empty, each server stores its key-encryption key on its volume. Choose before you install: a server keeps its initial choice.
  kekSecret: ""
  # Name of a ConfigMap whose `ca.crt` key holds additional root CAs in PEM format, for an identity provider or witnesses that use
  # a private CA. The image includes the public roots.
  caConfigMap: ""
  # Name of a Secret to mount at /run/credentials/files, for tokens and certificates that `config` refers to.
  filesSecret: ""
  # Annotations and labels for cloud workload identity, which the servers use to call a key service or an attestor's API.
  serviceAccountAnnotations: {}
  podLabels: {}
  # Name of a Secret with the kubeconfig of each connected cluster, under the cluster's name. It may be created later.
  kubeconfigsSecret: ""
  # Whether kubeconfigs may run credential plugins (`exec`). The image must contain the plugin.
  allowExec: false
  # A Service of type LoadBalancer, for agents outside this cluster. It must forward TCP without terminating TLS.
  loadBalancer:
    enabled: false
    annotations: {}
    # Client networks to allow, such as 10.0.0.0/8. If empty, all are allowed.
    sourceRanges: []
  # An Ingress for the same purpose. Its annotations must enable the controller's TLS passthrough.
  ingress: {enabled: false, host: "", className: "", annotations: {}}
  # Additional DNS names that ztunnel uses to reach the servers, such as the load balancer's. Applies to `istio: ambient`.
  istioDnsNames: []
  # Additional lines for each server's configuration file.
  config: ""
  # An image with a static /bin/busybox, such as busybox:1.36-musl. If set, ALL SERVERS STOP, and their pods provide a shell for a
  # recovery or a restore. See `mintmark help runbooks/kubernetes`.
  maintenanceImage: ""

# Publishes the OpenID discovery document and the keys of JWT-SVIDs. See docs/helm.md.
openid:
  # The issuer, such as https://id.example.org. Setting it enables the endpoint.
  url: ""
  # Name of a TLS Secret for the servers. If empty, they serve plain HTTP, and the Ingress or load balancer terminates TLS.
  tlsSecret: ""
  loadBalancer: {enabled: false, annotations: {}, sourceRanges: []}
  ingress: {enabled: false, className: "", annotations: {}, tlsSecret: ""}

# The bundle endpoint, from which other trust domains fetch the trust bundle. It needs TLS passthrough.
federation:
  # The URL that partners use, such as https://bundle.example.org. Setting it enables the endpoint.
  url: ""
  # Name of a TLS Secret with a publicly trusted certificate (https_web). If empty, the servers present their SVID (https_spiffe).
  tlsSecret: ""
  loadBalancer: {enabled: false, annotations: {}, sourceRanges: []}
  ingress: {enabled: false, className: "", annotations: {}}

# Set to PreferDualStack or RequireDualStack to give all Services both IP families. If empty, they use the cluster's primary one.
ipFamilyPolicy: ""

# Restricts the traffic of servers and agents. docs/helm.md lists the rules.
networkPolicy:
  enabled: false
  # NetworkPolicy peers that may reach the API, besides servers and agents. If empty, an exposed API is open to all.
  apiFrom: []
  # Peers that may reach the metrics. If empty, all pods may when `monitoring` is enabled.
  metricsFrom: []
  # Additional egress rules, such as `{ports: [{port: 8200}]}` for Vault.
  serverEgress: []
  agentEgress: []

# Hash of the trust-domain key. Required only if new servers need approval, in which case they join with a token.
trustDomainKey: ""

# Entries and federations from the custom resources of SPIRE's controller manager, such as ClusterSPIFFEID.
customResources:
  enabled: true
  # Domain of the cluster's services.
  clusterDomain: cluster.local
  # Only resources with this `className` are processed. If empty, only resources without a class are processed.
  className: ""
  # Whether to also process resources without a class when `className` is set.
  watchClassless: false
  # Names or regular expressions of namespaces whose pods get no entries.
  ignoreNamespaces: [kube-system, kube-public, spire-system]
  # Whether resources may assign identities that grant access to a role or a secret. If enabled, anyone who can write these
  # resources can obtain those identities.
  allowRoles: false

# Pod Certificates, which the kubelet writes into pods as files, without an agent. `auto` enables them if the cluster supports
# them (Kubernetes 1.37 and later).
podCertificates:
  enabled: auto
  # Signer name that pods request. Default: TRUST_DOMAIN/spiffe.
  signerName: ""

# Runs an agent on every node.
agents: true

# Additional lines for each agent's configuration file.
agentConfig: ""

# Agents query their node's kubelet for pods, and verify its certificate against the cluster's root CA. Set this to false if
# kubelet certificates are self-signed, as in kind, in minikube, and by default in kubeadm clusters.
verifyKubelet: true
# If a separate CA signs the kubelets' certificates: the name of a ConfigMap, and its key that holds this CA in PEM format.
kubeletCaConfigMap: ""
kubeletCaKey: ca.crt

# Provides identities for an Istio mesh: `sidecar` or `ambient`. See docs/guides/istio.md.
istio: ""

# Node proxies that fetch identities on behalf of pods, through the socket in /run/mintmark/agent/broker on the node:
# - spiffeId: spiffe://example.org/ns/mesh/sa/proxy
#   workloads: [/ns/shop]
brokers: []

# Version of the oldest kubelet, such as 1.32. Set it if Helm only renders the chart, as with Argo CD. Otherwise, Helm queries
# the cluster.
oldestKubelet: ""

# Gives each pod the identity spiffe://TRUST-DOMAIN/ns/NAMESPACE/sa/SERVICE-ACCOUNT, unless a ClusterSPIFFEID of your own selects
# it. Requires `customResources.enabled`.
podIdentities: true
# Lets `helm upgrade` add those identities to a release that lacks them.
confirmPodIdentities: false
# A path to insert before /ns in those identities, such as /clusters/east.
podIdentityPrefix: ""

# Requests and limits of server and agent pods. The servers' defaults suit 1,000 agents: see docs/guides/topologies.md.
serverResources:
  requests: {cpu: 250m, memory: 256Mi}
agentResources:
  requests: {cpu: 50m, memory: 64Mi}

# Additional environment variables for server and agent containers, such as proxy settings. See docs/guides/proxies.md.
# - {name: HTTPS_PROXY, value: "http://proxy.example.org:3128"}
serverEnv: []
agentEnv: []

# Additional volumes of server pods and their mounts, such as the library, socket or writable directory of an HSM client.
serverVolumes: []
serverVolumeMounts: []

# Additional pod `spec` fields: affinity, nodeSelector, tolerations, topologySpreadConstraints, priorityClassName and
# imagePullSecrets. The priority classes default to system-cluster-critical for servers and system-node-critical for agents, and
# "" disables them. The test pod inherits the agents' fields. See docs/helm.md.
serverPodSpec: {}
agentPodSpec: {}

# Creates a ResourceQuota for those critical priority classes. Some clusters, such as GKE, reject the pods without one.
priorityQuota: true

# Additional labels and annotations for all of the chart's pods.
podLabels: {}
podAnnotations: {}

# Number or percentage of agents that may be unavailable during a rollout, including those of offline nodes. Default: 1.
agentMaxUnavailable: ""

# Name of a Secret with the `tls.crt` and `tls.key` of an upstream CA that signs the cluster's authorities. The chain in `tls.crt`
# must end with the root, and the key must be an ECDSA key in PKCS#8 format.
upstreamSecret: ""
# Instead of `upstreamSecret`: a cert-manager issuer that signs the cluster's authorities.
upstreamCertManager:
  issuer: ""
  issuerKind: Issuer
  issuerGroup: cert-manager.io
  # Name of a ConfigMap whose key `ca.crt` holds the root CA of the issuer.
  rootsConfigMap: ""

# Public keys generated by `mintmark backup keygen`. If any is set, each server creates a backup every hour.
backupRecipients: []
# Name of a PersistentVolumeClaim for backups. With more than one server, it must be writable from all nodes (ReadWriteMany).
# If empty, backups are stored on the same volume as the data that they protect, and are deleted early when it runs low.
backupClaim: ""

# Archives the audit log, so that servers can release old events. See docs/guides/audit-archive.md.
auditArchive:
  # s3://BUCKET/PREFIX. Credentials come from the servers' cloud workload identity, or from `serverEnv`.
  url: ""
  region: ""
  # URL of an S3-compatible service other than AWS.
  endpoint: ""
  # Instead of `url`: the name of a PersistentVolumeClaim. With more than one server, it must be ReadWriteMany.
  claim: ""

# Creates monitors, alerts and a dashboard for the Prometheus operator and Grafana. Prometheus may select only objects with
# certain labels, such as `release: prometheus`.
monitoring: false
monitoringLabels: {}

# Name of the CSI driver that provides each pod's socket: `csi: {driver: csi.spiffe.io, readOnly: true}`. If empty, agents serve
# only the socket that pods share through `hostPath`.
csiDriver: csi.spiffe.io

# The kubelet's root directory. Change it for k0s, which uses /var/lib/k0s/kubelet, and for MicroK8s, which uses
# /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet

# For nodes that enforce SELinux: an image that contains `chcon`, such as registry.access.redhat.com/ubi9/ubi-minimal. It is used
# to give pods access to the shared socket's directory. Pods with a dedicated socket do not need it.
selinuxImage: ""
