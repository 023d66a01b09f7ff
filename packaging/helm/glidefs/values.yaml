# The image that scripts/package builds. Required.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

storage:
  # Such as s3://my-bucket/cluster-a. Required. Give each cluster its own prefix.
  url: ""
  # For a store other than Amazon S3. An http:// endpoint is allowed if you name one.
  endpoint: ""
  region: ""
  # A Secret whose keys become the server's environment: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  # Leave it empty to use the node's role, or a role from serviceAccountAnnotations.
  secret: ""
  # Reads those two keys from the mounted Secret, so that replacing them needs no restart. The Secret must have both.
  # With a session token, add this to extraConfig: aws.session_token_file = "/run/secrets/store-keys/AWS_SESSION_TOKEN"
  reloadKeys: false
  # Encrypts all data with the key GLIDEFS_PASSWORD of that Secret. Set it before the first volume exists.
  encrypted: false
  # For an S3 endpoint with a private CA: the name of a ConfigMap or of a Secret, and its key with the PEM certificates.
  ca: {configMap: "", secret: "", key: ca.crt}

# With `store` durability, each flush writes one small object to a journal.
journal:
  # true, false or auto. With false, each flush waits for a publish, so a node with release 0.4.0 can still take a volume over.
  # auto turns it on in a new release, and keeps the previous choice in an upgrade, which is off after 0.4.0. Tools that only render
  # the chart, such as Argo CD, always get on. The image of 0.4.0 does not start with the journal off, or with a url.
  enabled: auto
  # A faster bucket, such as s3://fast-bucket/cluster-a. By default the journal is in storage.url.
  url: ""
  # These default to the values under storage.
  endpoint: ""
  region: ""
  # By default, an http:// endpoint is allowed if you name one.
  allowHttp: null
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Leave it empty to use the store's credentials.
  secret: ""

cache:
  # A directory on each node's local SSD. It holds the only copy of unpublished writes, so it must outlive the pod.
  hostPath: /var/lib/glidefs
  size: 10GiB

api:
  # Each server listens on its node's network, with TLS and a token. Use "[::]" for IPv6.
  listen: 0.0.0.0
  port: 10810
  # A Secret with the keys token, ca.crt, tls.crt and tls.key. By default the chart creates one and keeps it across
  # upgrades. Tools that only render the chart, such as Argo CD, cannot keep it, and need their own.
  secret: ""

# Time for a stopping server to publish its writes. After a timeout they stay in the cache, and the next pod publishes them.
drainSeconds: 900
# Further lines of glidefs.toml, with dotted keys, such as `servers.nbd.sync_delay_ms = 2000`.
extraConfig: ""
kubeletDir: /var/lib/kubelet
# Volumes per node; 0 for no limit.
maxVolumes: 0

# Applies to the controller too, which uses the server on its own node.
nodeSelector: {kubernetes.io/os: linux}
# Added to both node.tolerations and controller.tolerations.
tolerations: []

serviceAccountAnnotations: {}
# Leave out a memory limit for the server, or make it generous: the limit also covers its page cache.
serverResources:
  requests: {cpu: 250m, memory: 512Mi}

# The DaemonSet, which has the server and the node plugin.
node:
  # The pod tolerates every taint, because other pods need it to write and to unmount. Choose its nodes by label instead.
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: system-node-critical
  # Add rollingUpdate.maxUnavailable to replace several pods at once. With OnDelete, you replace each pod yourself. maxSurge is refused.
  updateStrategy: {type: RollingUpdate}
  # Time for a stopping plugin to finish its unmounts while the server still runs. The pod's grace period is this plus drainSeconds.
  unmountSeconds: 900
  pluginResources:
    requests: {cpu: 10m, memory: 64Mi}
  # An image with sh and chroot, such as busybox. If set, the pod first runs the node's own `modprobe nbd`.
  modprobeImage: ""

# Needs the Prometheus Operator. Prometheus gets the API's token, which also allows deleting volumes.
serviceMonitor:
  enabled: false
  # The labels that your Prometheus selects ServiceMonitors by.
  labels: {}
  # Such as 30s. Empty for the default of Prometheus.
  interval: ""
  # A DNS name in the API's certificate. Change it only together with api.secret.
  serverName: glidefs
  # The key of the API's Secret that Prometheus sends. It must hold exactly one of the lines of the key token.
  tokenKey: token

storageClasses:
  # fsync waits for the store, so flushed writes survive the loss of a node.
  glidefs:
    isDefault: false
    parameters: {durability: store}
  # fsync waits only for the node's SSD. A lost node takes its last seconds of writes with it.
  glidefs-local-flush:
    parameters: {durability: local}

controller:
  # A node runs at most one. Set 1 on a cluster with a single node.
  replicas: 2
  # Do not tolerate every taint here, or the replicas stay on a lost node.
  tolerations: []
  # Without a nodeAffinity, the controller gets that of node.affinity. Its own must select only nodes that run a server.
  affinity: {}
  priorityClassName: system-cluster-critical
  updateStrategy: {type: RollingUpdate}
  pluginResources:
    requests: {cpu: 10m, memory: 32Mi}
  # For each of the sidecars.
  sidecarResources:
    requests: {cpu: 10m, memory: 32Mi}
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
    attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
    # Runs only in a cluster that has the VolumeSnapshot API.
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
