# Fits three nodes on one small machine.
image:
  pullPolicy: Never
cluster:
  minReadySeconds: 1
  chunkserver:
    memory: 256MiB
    shards: 1
    devices:
      - {name: d0, capacity: 8GiB}
    config: |
      [journal]
      size = "64MiB"
