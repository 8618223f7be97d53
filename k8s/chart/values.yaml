# Every value of the chart. What an agent's setting means is told by `skvaller serve --help`; the schema in
# values.schema.json refuses what is not listed here.

# Another name for the chart's objects, instead of the release's; or another word for the chart in it.
fullnameOverride: ""
nameOverride: ""

# Labels for all objects and pods.
commonLabels: {}

image:
  # Where the nodes pull the image from. None is published yet: build it with k8s/Dockerfile and push it.
  repository: registry.example.com/skvaller
  # The tag; the chart's appVersion when empty.
  tag: ""
  # A digest, as sha256:...; nodes then run just this image, whatever the tag means.
  digest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent

# Secrets (type kubernetes.io/dockerconfigjson) with which the nodes may pull the image, as NAME or {name: NAME}.
imagePullSecrets: []

# The cluster's name in gossip. Agents of another one are refused, even with the same secret.
cluster: skvaller

secret:
  # A Secret in the release's namespace that has the cluster secret. When empty the chart makes one, and the first agent
  # writes 32 random bytes into it. It stays when the chart is upgraded, rendered again or uninstalled.
  existingSecret: ""
  # The key in it.
  key: secret

# The address at which other nodes reach an agent. When empty it is the node's own, as Kubernetes knows it. $(NAME) stands
# for a variable of extraEnv, which may come from a field of the pod.
address: ""

# Whether agents advertise an IPv4 and an IPv6 address, on nodes that have both. They then listen on all addresses of the
# node. It takes Kubernetes 1.30, and `address` counts instead when it is set.
dualStack: false

# Where the nodes are: peers in the same zone are asked first. When empty it is each node's label
# topology.kubernetes.io/zone, which Kubernetes copies to pods since 1.35; before that the zone stays unknown.
zone: ""

# How agents find each other when they start. Any one will do, and more than one does no harm.
seeding:
  # Through the name of a headless service, which means all agents' addresses. It needs the cluster's DNS.
  service: true
  # Through a Lease: its holder is the agent that others join through, and another takes over when it is gone. The agents
  # make it. It needs the Kubernetes API, and rights for this one Lease.
  lease: false

# More agents to join through, besides those of this release: host:port of their router ports, as the service of another
# release, or agents on machines outside the cluster; or the URL of a page that lists such.
seeds: []

# The five ports, on every node. client is on 127.0.0.1, the others are on the node's address.
ports:
  client: 29990
  peer: 29991
  publish: 29992
  router: 29993
  metrics: 29994

# More ports on every node's 127.0.0.1 that stand for one registry each, for podman and its kin: NAME=PORT, at most 16.
# They are led there on the node itself, with `skvaller configure --runtime podman` (docs/runtimes.md).
registryPorts: []

containerd:
  # Whether the nodes run containerd. false is for CRI-O: the agents then keep images of their own (layoutBytesMax).
  enabled: true
  # The socket, as a path on the node. Its directory is mounted, so that containerd may be restarted.
  socket: /run/containerd/containerd.sock
  # The content directory on the node: io.containerd.content.v1.content in containerd's root.
  contentDir: /var/lib/containerd/io.containerd.content.v1.content
  # The namespaces whose images are known by tag.
  namespaces: [k8s.io]
  # How many bytes of layers are kept on each node although containerd discards them once unpacked
  # (discard_unpacked_layers), as 10Gi. "0" keeps none: then such nodes have nothing but manifests to share.
  pinBytesMax: "0"

hosts:
  # Whether containerd is led to the agent through hosts.toml files. Switch it off where these are made otherwise.
  enabled: true
  # containerd's config_path on the node: a directory, or several with colons between them. When empty it is read from
  # containerd's configuration in /etc/containerd, which the containers that write hosts.toml files then can write.
  certsDir: ""
  # Registries that get a directory of their own, as NAME or NAME=URL. All others are led by _default.
  registries: []
  # Whether to lead containerd to the agent for these registries and for no others.
  onlyNamed: false
  # Where a hosts.toml names other mirrors already: prepend asks the agent before them, append after them, keep leaves
  # such files alone.
  mode: prepend
  # Seconds until the files are looked at again: for directories that came, and where the node's own tools write them.
  intervalSeconds: 600
  # The pods take the mirror out of the files when they end. After an uninstall that is done once more on all nodes, for
  # pods that had crashed; helm gives it these seconds. 0 leaves it out.
  cleanupSeconds: 30

# Registries that agents reach otherwise than at https://<name>: a list of {name, url, caFile}. caFile names a file in
# caConfigMap, and may be left out.
registries: []

# The agents' configuration file, in TOML: what is mirrored, how fresh tags are, and who gets private images, for each
# registry (docs/registries.md). What environment variables of this chart say comes before it; it cannot be combined with
# `registries`. Agents read it again when it changes, some time after Kubernetes has brought it to their nodes.
config: ""

# A ConfigMap in the release's namespace with the certificates that `registries` names; they are in /etc/skvaller/ca.
caConfigMap: ""

# A Secret in the release's namespace with tls.crt, tls.key and ca.crt, as cert-manager makes them: peers then speak TLS
# to each other. All agents have this one certificate, and its authority must sign for this cluster alone. It takes
# several times the CPU for each byte between nodes.
peerTlsSecret: ""

# How much may be in flight on each node, on its disk.
spoolBytesMax: 4G

# How many bytes of images an agent keeps in stateDir where the nodes do not run containerd.
layoutBytesMax: 20G

# Where an agent keeps the number of its starts and what it had told the others, on the node; also its
# images where the nodes do not run containerd. Nothing else outlives the pod.
stateDir: /var/lib/skvaller

# How long running transfers may take to end when an agent stops. The pod gets 10 seconds more.
graceSeconds: 20

# debug, info, warning or error.
logLevel: info

# More environment for the agent: further settings (SKVALLER_UPLOAD_SLOTS), HTTPS_PROXY and NO_PROXY.
extraEnv: []

# How many agents are replaced at a time, as a number or a share such as 10%.
maxUnavailable: 1

# What an agent gets and may take; docs/performance.md has what it needs. The page cache of what it serves comes on top, and
# is given back under pressure.
resources:
  requests:
    cpu: 50m
    memory: 128Mi
  limits:
    memory: 512Mi

# Agents start before other pods and are not evicted. Empty for no class. With a class of the system, and outside of
# kube-system, the chart makes the ResourceQuota that GKE wants for it.
priorityClassName: system-node-critical

# All nodes, whatever their taints.
tolerations:
  - operator: Exists

# Which nodes.
nodeSelector:
  kubernetes.io/os: linux

# Nodes that cannot run a DaemonSet are left out: a pod that waits for one would hold up every upgrade.
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            # AWS Fargate
            - key: eks.amazonaws.com/compute-type
              operator: NotIn
              values: [fargate]
            # Virtual nodes, as those of Azure Container Instances
            - key: type
              operator: NotIn
              values: [virtual-kubelet]

# The key of a taint that new nodes have until their agent answers: no pod without a toleration starts before its images
# can come through the mirror. It is your cluster's part to set it on new nodes (--register-with-taints, or the node
# pool's taints). The pods then may get and patch nodes; a ValidatingAdmissionPolicy (Kubernetes 1.30) holds each of
# them to taking this taint off its own node. The cluster autoscaler does not count a node as unready for ever, nor look for
# another, when the key begins with startup-taint.cluster-autoscaler.kubernetes.io/, as in
# startup-taint.cluster-autoscaler.kubernetes.io/skvaller.
startupTaint: ""

# Images that are on nodes before a pod needs them; docs/prefetch.md has more.
prefetch:
  # Images that every node fetches before a pod needs them, such as docker.io/library/nginx:1.27; at most 100. One copy
  # comes from the registry, the rest from other nodes. Agents read the list again when it changes.
  images: []
  # How full the nodes' disks may get by it, in percent. A kubelet begins to delete images at 85.
  diskPercentMax: 75
  # A Secret of type kubernetes.io/dockerconfigjson in the release's namespace, for private images. Every pod of a node may
  # use a private image that was fetched this way, also without a pull secret (docs/prefetch.md).
  pullSecret: ""
  # Follow rollouts: when one node starts to pull a new version of an image, the nodes that run the old one fetch and
  # unpack it, so that later pods do not wait. Either true, or a list of repositories such as [quay.io/team/*].
  rollouts: false
  # A new node fetches the images that so many percent of the other nodes of its zone and architecture use, before
  # startupTaint is taken off it. 0 switches that off; 80 is a good value.
  joinPercent: 0
  # After so many seconds the taint goes, whatever is missing of these images.
  joinTimeoutSeconds: 300
  # On how many nodes each image that is in use is at least, in more than one zone if there are several. 0 leaves it to
  # the pods.
  copies: 0

# Put images into the cluster without a registry, as skvaller.internal/NAME:TAG. See docs/push.md.
push:
  enabled: false
  # Disk space for pushed images on each node, below stateDir. The kubelet cannot free it.
  bytesMax: 10G
  # Remove an image this many days after its push. 0 keeps it.
  expiryDays: 0
  # More registries that the cluster answers for and never contacts, such as [docker.io, "*.example.com"].
  registries: []

# SELinux options of the containers. Where SELinux is enforced, only {type: spc_t} may use containerd's socket.
seLinuxOptions: {}

# The SecurityContextConstraints that the pods may use, on OpenShift: privileged. Empty elsewhere.
securityContextConstraints: ""

# Annotations and labels for the pods.
podAnnotations: {}
podLabels: {}

podMonitor:
  # Whether to make a PodMonitor. It needs the Prometheus operator's CustomResourceDefinitions.
  enabled: false
  # How often to scrape.
  interval: 30s
  # Labels that the Prometheus instance selects by.
  labels: {}

  # More relabelings of the target, and of its metrics. The label `instance` is the node's name.
  relabelings: []
  metricRelabelings: []

networkPolicy:
  # Whether to make a NetworkPolicy that opens the ports that other nodes use. It is for clusters that close all others,
  # and whose network plugin applies policies to pods with the host's network.
  enabled: false
  # Who may use them, as in a NetworkPolicy's `from`; everybody when empty. Nodes are best named by an ipBlock.
  from: []

prometheusRule:
  # Whether to make a PrometheusRule of alerts. It needs the Prometheus operator's CustomResourceDefinitions.
  enabled: false
  # Labels that the Prometheus instance selects by.
  labels: {}

dashboards:
  # Whether to make a ConfigMap with the Grafana dashboards.
  enabled: false
  # The label by which Grafana's sidecar finds it.
  labels:
    grafana_dashboard: "1"
