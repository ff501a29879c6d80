# `make lint` renders the chart with each file in this directory.
cluster:
  meta:
    nodes:
      - {name: a, address: 10.0.0.1}
      - {name: b, address: 10.0.0.2}
      - {name: c, address: 10.0.0.3, id: 4, witness: true}
    config: |
      repair-delay = "5m"
  chunkserver:
    devices:
      - {name: fast, capacity: 100GiB}
      - {name: slow, path: /mnt/disk0, tier: hdd}
    nodes:
      b: {zone: east, memory: 4GiB, devices: [{name: big, path: /mnt/big}]}
  backup: {claim: backups}
storageClass:
  parameters: {replicas: 2, sloIops: 1000000, onNodeLoss: evict}
  mountOptions: [noatime]
snapshotter:
  enabled: true
backupSchedule:
  repository: s3://backups/site-a
  envSecret: s3
  keySecret: backup-key
  caConfigMap: s3-ca
  prefixes: [csi/pvc-]
  groups: [vm/db/]
  keepLast: 7
  keepWithin: 30d
