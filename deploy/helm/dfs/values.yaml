# docs/operations/kubernetes.md explains the chart. Set either `cluster.enabled` or both Secrets of `existing`.

# Built from deploy/Containerfile.
image:
  repository: localhost/dfs
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# A dfs cluster that runs elsewhere. Each Secret has the key `credential`.
existing:
  adminSecret: ""
  nodeSecret: ""
  # As HOST:PORT. Default: those in the credentials.
  masters: []

driver:
  # Each release in one Kubernetes needs its own. Volumes record it, so it cannot change.
  name: csi.dfs
  # The directory in dfs for the volumes. Each release on one dfs cluster needs its own. It cannot change.
  directory: /kubernetes
  kubeletDir: /var/lib/kubelet

controller:
  resources: {requests: {cpu: 10m, memory: 64Mi}}
  nodeSelector: {}
  tolerations: []
  priorityClassName: system-cluster-critical

# The node plugin. The mounter runs on the same nodes, with the same priority.
node:
  resources: {requests: {cpu: 10m, memory: 32Mi}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical

mounter:
  # All mounts of a node share these, and exceeding a memory limit kills them all. An upgrade needs room for
  # a second mounter.
  resources: {requests: {cpu: 50m, memory: 256Mi}}
  # How long a mounter without a successor may flush. At least 90.
  terminationGracePeriodSeconds: 120

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0
  livenessprobe: registry.k8s.io/sig-storage/livenessprobe:v2.16.0
  resources: {requests: {cpu: 5m, memory: 24Mi}}

# Kubernetes refuses to change the parameters or the reclaim policy of a class: delete it before the upgrade.
storageClass:
  create: true
  name: dfs
  default: false
  reclaimPolicy: Delete
  # replicas, class, strict, coldClass, coldClassAfter, countReads, erasure, erasureAfter, tier, tierAfter and trash.
  parameters: {}
  mountOptions: []

snapshots:
  # true, false, or auto: if Kubernetes has the VolumeSnapshot resources.
  enabled: auto
  className: dfs
  deletionPolicy: Delete

# An idle pod for `kubectl exec`, in which `dfs` has the admin credential and acts as root.
toolbox:
  enabled: false

metrics:
  # Create a PodMonitor for the Prometheus operator, with these labels.
  podMonitor: false
  labels: {}

# A dfs cluster in this release.
cluster:
  enabled: false
  # The default replication factor. It is read only when the cluster is created.
  replicas: 3
  # Encryption at rest. It cannot be turned off again.
  encrypt: false
  # The DNS domain of Kubernetes.
  domain: cluster.local
  # required: no node runs two masters or two chunk daemons. preferred: for a trial on fewer nodes.
  antiAffinity: required

  masters:
    # 1, 3, 5 or 7. It cannot change.
    count: 3
    # An empty class is the default one.
    storage: {className: "", size: 20Gi}
    # Keys of master.toml, such as `state_engine: fjall` or `audit.keep_s: 86400`.
    settings: {}
    # New pods run no master, so that you can run `dfs-master restore` or `recover` in them.
    stopped: false
    resources: {requests: {cpu: 100m, memory: 512Mi}}
    nodeSelector: {}
    tolerations: []
    priorityClassName: system-cluster-critical

  chunkds:
    # Drain the daemons with the highest numbers before you lower it.
    count: 3
    storage: {className: "", size: 100Gi}
    # Keys of chunkd.toml.
    settings: {}
    resources: {requests: {cpu: 100m, memory: 256Mi}}
    nodeSelector: {}
    tolerations: []
    priorityClassName: system-cluster-critical

  gateway:
    # 0: no gateway.
    count: 1
    # A Secret of type kubernetes.io/tls. Without one the chart creates a certificate for the ClusterIP's names.
    tlsSecret: ""
    # No TLS, for a pod network that encrypts by itself. Otherwise secret keys and data cross it in the clear.
    plainHttp: false
    serviceType: ClusterIP
    # Keys of gateway.toml.
    settings: {}
    resources: {requests: {cpu: 50m, memory: 256Mi}}
    nodeSelector: {}
    tolerations: []
    priorityClassName: ""

  upgrade:
    # The wait before each server's restart. It should be as long as DNS caches a pod's address.
    pauseSeconds: 30
    # After this time the upgrade's Job fails, and the remaining servers keep their version.
    deadlineSeconds: 86400
