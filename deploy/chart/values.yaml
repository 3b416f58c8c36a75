# Name of the trust domain, such as example.org. It is fixed once the first server has started.
trustDomain: ""

# Name of this cluster in agent IDs, `k8s_psat:cluster` selectors and `.ClusterName`. Choose it before you install.
clusterName: kubernetes

# The image, with its registry and tag. The chart of a release names its own.
image: ""

# Addresses (HOST:PORT) of servers outside this cluster. If set, the chart installs no servers: only agents, and the permissions
# that the servers need here. `mintmark kubernetes create` prints the values. See docs/guides/kubernetes-clusters.md.
externalServers: []
# The Kubernetes user that those servers authenticate as, such as a cloud identity. If empty, the chart creates a service account
# and a token for them.
externalServersUser: ""

servers:
  # How many there are: 1, 3 or 5. More join and leave by themselves.
  count: 1
  # Size and class of each server's volume, which holds its state and its keys.
  storage: 10Gi
  storageClass: ""
  # Name of a Secret with the key `kek`, by which servers encrypt their keys: then a copy of a volume is useless without it. If
  # this is empty, each server keeps such a key on its volume. Choose before you install: a server keeps to what it began with.
  kekSecret: ""
  # Name of a ConfigMap whose key `ca.crt` holds more roots in PEM, for an identity provider or witnesses with certificates of
  # your own authority. The image has the public roots.
  caConfigMap: ""
  # Name of a Secret to mount at /run/credentials/files, for tokens and certificates that `config` refers to.
  filesSecret: ""
  # For a cloud's workload identity, with which the servers call a key service or an attestor's API.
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
    # Client networks to allow, such as 10.0.0.0/8. If empty: all.
    sourceRanges: []
  # With `istio: ambient`: more DNS names by which ztunnel reaches the servers, such as the load balancer's.
  istioDnsNames: []
  # More lines for the configuration file of each server.
  config: ""

# Hash of the trust-domain key. Only needed if others have to approve new servers, which then join by token.
trustDomainKey: ""

# Entries and federations from the custom resources of SPIRE's controller manager, such as ClusterSPIFFEID.
customResources:
  enabled: true
  # Domain of the cluster's services.
  clusterDomain: cluster.local
  # Only resources with this `className` count. If it is empty: those without one.
  className: ""
  # With a `className`: whether resources without one count too.
  watchClassless: false
  # Names or regular expressions of namespaces whose pods get no entries.
  ignoreNamespaces: [kube-system, kube-public, spire-system]
  # Whether resources may assign identities that lead to a role or a secret. Anyone who can write such resources can then
  # obtain them.
  allowRoles: false

# Certificates that kubelets write into pods as files, without an agent. `auto`: if the cluster has them, from Kubernetes 1.37 on.
podCertificates:
  enabled: auto
  # What pods call the signer. Default: TRUST_DOMAIN/spiffe.
  signerName: ""

# Runs an agent on every node.
agents: true

# More lines for the configuration file of each agent.
agentConfig: ""

# Agents ask their node's kubelet about pods, and check its certificate with the cluster's own root. Set this to false where
# kubelets sign their certificates themselves: in kind, in minikube, and by default in clusters that kubeadm made.
verifyKubelet: true

# Provides the identities of an Istio mesh: `sidecar` or `ambient`. See docs/guides/istio.md.
istio: ""

# Node proxies that get identities for pods, from the socket in the node's folder /run/mintmark/agent/broker:
# - spiffeId: spiffe://example.org/ns/mesh/sa/proxy
#   workloads: [/ns/shop]
brokers: []

# Version of the oldest kubelet, such as 1.32. Set it if Helm only renders the chart, as Argo CD has it do: otherwise, Helm asks
# the cluster.
oldestKubelet: ""

# Gives each pod the identity spiffe://TRUST-DOMAIN/ns/NAMESPACE/sa/SERVICE-ACCOUNT, unless a ClusterSPIFFEID of your own selects
# it. Releases that were installed without this do not begin with it when they are upgraded.
podIdentities: true
# A path to insert before /ns in those identities, such as /clusters/east.
podIdentityPrefix: ""

# Requests and limits of server and agent pods. The servers' defaults suit 1,000 agents: see docs/guides/topologies.md.
serverResources:
  requests: {cpu: 250m, memory: 256Mi}
agentResources:
  requests: {cpu: 50m, memory: 64Mi}

# More environment variables of server and agent containers, such as proxy settings. See docs/guides/proxies.md.
# - {name: HTTPS_PROXY, value: "http://proxy.example.org:3128"}
serverEnv: []
agentEnv: []

# More fields of their `spec`: affinity, nodeSelector, tolerations, priorityClassName and imagePullSecrets.
serverPodSpec: {}
agentPodSpec: {}

# Name of a Secret with `tls.crt` and `tls.key`: an authority that signs the cluster's own. `tls.crt` ends with the root, and
# the key is ECDSA in PKCS#8.
upstreamSecret: ""
# Instead of `upstreamSecret`: a cert-manager issuer that signs the cluster's authorities.
upstreamCertManager:
  issuer: ""
  issuerKind: Issuer
  issuerGroup: cert-manager.io
  # Name of a ConfigMap whose key `ca.crt` holds the root CA of the issuer.
  rootsConfigMap: ""

# Public keys that `mintmark backup keygen` made. With one, each server makes a backup every hour.
backupRecipients: []
# Name of a PersistentVolumeClaim for backups. With more than one server, all nodes have to be able to write to it
# (ReadWriteMany). Without one, backups are on the volume that they should replace.
backupClaim: ""

# Creates monitors, alerts and a dashboard for the Prometheus operator and Grafana. Prometheus may look only for objects with
# certain labels, such as `release: prometheus`.
monitoring: false
monitoringLabels: {}

# What pods call the volume with their socket: `csi: {driver: csi.spiffe.io, readOnly: true}`. Without a name, agents have only
# the socket that pods share through `hostPath`.
csiDriver: csi.spiffe.io

# Where kubelets keep their files, if not in the usual place. k0s has /var/lib/k0s/kubelet, and MicroK8s
# /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet

# Where nodes enforce SELinux: an image with `chcon`, such as registry.access.redhat.com/ubi9/ubi-minimal. It lets pods open the
# folder of the socket that they share. Pods with a socket of their own do not need it.
selinuxImage: ""
