# For the `condition` of a parent chart. This chart ignores it.
enabled: true

image:
  # The name that `make image` gives the image. Set your registry if you push the image to one.
  repository: localhost/tidewater
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

storageClass:
  create: true
  name: tidewater
  default: false
  reclaimPolicy: Delete
  # Or WaitForFirstConsumer. Kubernetes does not allow changing the mode of an existing class.
  volumeBindingMode: Immediate
  # Kubernetes does not allow changing the parameters of an existing class.
  parameters: {}
  mountOptions: []

# With endpoints, the chart installs only the driver, and ignores `cluster`.
existingCluster:
  # The meta nodes, as HOST:PORT.
  endpoints: []
  # Secrets with the files of a TLS directory: an admin's for the controller, and for the nodes that of a program
  # that is granted the volumes. Both are required unless `tls` is false.
  controllerSecret: ""
  nodeSecret: ""
  # Without TLS, the servers must run with TIDEWATER_ALLOW_PLAINTEXT=1.
  tls: true

# The servers use their nodes' network and disks.
cluster:
  # Holds the directories `meta`, `chunkserver` and `backups` on each node. The chart never deletes them.
  dataDir: /var/lib/tidewater
  # The nodes that run servers. The default is all of them.
  nodeSelector: {}
  tolerations: []
  priorityClassName: system-node-critical
  podAnnotations: {}
  # Values that change where data lives are refused. The refusal prints the word that allows that one change.
  confirmChange: ""
  # At 127.0.0.1, only root can read the metrics. Use 0.0.0.0 to let Prometheus, and anyone else, reach them.
  metricsAddress: 127.0.0.1
  # The time for which a restarted server must be ready before an upgrade restarts the next one.
  minReadySeconds: 5
  certificates:
    # A daily job renews each certificate after half of this time.
    validDays: 365
  # Backups of the metadata. They contain no volume data.
  backup:
    # In cron format. An empty one turns scheduled backups off.
    schedule: "43 * * * *"
    # Whether an upgrade needs a backup before it restarts a server.
    beforeUpgrade: true
    # The number of backups of each of these two kinds that a directory keeps.
    keep: 48
    # A claim, on storage other than Tidewater, to use instead of dataDir on the meta nodes.
    claim: ""
  meta:
    # Entries such as {name: node1, id: 1, address: 10.0.0.1}. The default is the first three eligible nodes by name,
    # and later installations keep that choice. The default id is the position in the list, and the default address
    # is the node's InternalIP. `helm template` cannot query the cluster, so it needs names and addresses.
    # A node with `witness: true` runs no chunkserver, and lets a cluster of two storage nodes survive the loss of one.
    nodes: []
    port: 7400
    metricsPort: 7490
    # Further settings, in TOML.
    config: ""
    resources:
      requests: {cpu: 250m, memory: 512Mi}
  chunkserver:
    # Shard N listens on the port N above this one, for up to 16 shards.
    port: 7410
    metricsPort: 7491
    # Memory for caches and write buffers. Keep the request above it.
    memory: 2GiB
    # The first start fixes the number.
    shards: auto
    # Entries such as {name: fast, path: /mnt/nvme0, tier: nvme, capacity: 900GiB}. A path must exist on each node.
    # A device without a path lies in dataDir. Without devices, the server may fill the file system of dataDir.
    devices: []
    # Further settings, in TOML.
    config: ""
    # Settings by node name, such as {node1: {memory: 8GiB, zone: a}}. `memory`, `shards`, `devices` and `config`
    # replace the values above. `region`, `zone` and `rack` are the node's failure domains.
    nodes: {}
    # Takes a missing `region` or `zone` from the node's topology.kubernetes.io label, at each installation and upgrade.
    # Replicas then move until they are spread over the zones.
    topologyFromNodes: false
    resources:
      requests: {cpu: 500m, memory: 2560Mi}

# The names of the driver's volumes start with this prefix, and the nodes are granted only those.
volumePrefix: csi/
# The filter for all logs, such as `debug`.
logLevel: info

# Backs up volumes and updates standbys with `tidewater backup schedule`. It needs a repository and at least one prefix.
backupSchedule:
  # Either s3://BUCKET/PREFIX, or a claim on storage other than Tidewater.
  repository: ""
  claim: ""
  # A Secret whose entries become variables, such as AWS_ACCESS_KEY_ID, AWS_ENDPOINT_URL or TIDEWATER_BACKUP_PASSPHRASE.
  envSecret: ""
  # A Secret whose entry `key` is the key file of an encrypted repository.
  keySecret: ""
  # A ConfigMap whose entry `ca.crt` has the S3 server's certificate authority, unless that is a public one.
  caConfigMap: ""
  # Serves the policies that have this repository, which is /backups/repository on a claim. They have their own times and rules.
  policies: false
  every: 1h
  # Prefixes of volume names; `csi/pvc-` selects all claims. The volumes of a group are backed up at one instant.
  prefixes: []
  groups: []
  standbys: []
  # The default is the replication factor of each standby's source.
  standbyReplicas: 0
  # Without either rule, every backup is kept.
  keepLast: 0
  keepWithin: ""
  parallel: 4
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Makes `helm uninstall` fail while volumes are in use.
uninstallGuard:
  enabled: true

jobs:
  # Also for the pods of the drain guard.
  podAnnotations: {}

controller:
  priorityClassName: system-cluster-critical
  podAnnotations: {}
  # A second replica takes over if the first one's node is lost.
  replicas: 2
  # The time for which a deleted volume stays in Tidewater's trash.
  keepDeleted: 24h
  # Without this, `onNodeLoss: evict` has no effect, and the controller may not taint nodes or delete your pods.
  handleNodeLoss: true
  # The namespaces in which the controller may read Secrets, for the keys of encrypted volumes.
  secretNamespaces: []
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 20m, memory: 64Mi}

node:
  # The kubelet's --root-dir, and not a link to it.
  kubeletDir: /var/lib/kubelet
  # Accept nodes with neither Linux 6.9 nor the nbd module, on which each restart of the plugin ends all mounts.
  # This also turns direct reads off, with which a change of devices restarts the plugin.
  allowMountLoss: false
  # Evict a pod that has a controller when its volume is lost or becomes read-only. Every node may then evict any pod.
  replacePods: false
  # The time between trims of each file system, or 0s for none.
  trimInterval: 24h
  # A port on each node's loopback address, for the probes.
  healthPort: 9809
  # That port also serves metrics, without authentication. Use 0.0.0.0 to let Prometheus reach them.
  metricsAddress: 127.0.0.1
  nodeSelector: {}
  tolerations:
    - operator: Exists
  priorityClassName: system-node-critical
  podAnnotations: {}
  # Set no memory limit: the plugin serves the I/O of all volumes on its node.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  keeperResources:
    requests: {cpu: 5m, memory: 32Mi}

# Drains and autoscalers wait while the servers need their node. The controller may then create pods in this namespace.
drainGuard:
  enabled: true

# The driver serves VolumeSnapshot objects whenever the cluster has the snapshot controller and its CRDs.
snapshots:
  enabled: true

# Leaves VolumeSnapshot objects to the standard sidecar instead. This combination has not been tested.
snapshotter:
  enabled: false
  image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0
  resources:
    requests: {cpu: 10m, memory: 32Mi}
