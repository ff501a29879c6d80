# shellcheck shell=bash
# Sourced after local-cluster.sh by the fixture scripts, which set `old` to their release's binary.
# cli/tests/cluster/upgrade/level_2.rs repeats the writes below to know the contents.
# shellcheck disable=SC2034,SC2154 # The variables belong to local-cluster.sh and the caller.

# Starts a cluster that uses the formats of level 2, with the backup repository `backups`.
create_fixture_cluster() {
  gateway_flags=(--export-all)
  create_cluster "$old" 1 4 --size 16MiB --replicas 2
  tw predict set --mode off
  tw volume set v --iops-limit 50k --weight 300

  volume_io v "write -P 1 0 4M" "write -P 2 9M 1M"
  tw snapshot create v@first
  tw backup create v@first --repo "$work/backups"
  tw backup expect v --every 100d

  # The clone replaces one inherited chunk, discards another and copies a third up.
  tw snapshot clone v@first clone
  volume_io clone "write -P 3 0 1M" "discard 1M 1M" "write -P 4 2M 4k"

  tw volume create coded --size 8MiB --replicas 3
  volume_io coded "write -P 11 0 1M" "write -P 12 1M 1M" "write -P 13 2M 1M" "write -P 14 3M 1M"
  tw volume encode coded --erasure 2+2 --wait

  # Large writes into stored chunks go to extent slots. Each migration's verification destages the volume.
  tw volume create extents --size 8MiB --replicas 2
  volume_io extents "write -P 21 0 4M"
  tw volume migrate extents --to s1,s2 --probation 0s --wait
  volume_io extents "write -P 22 128k 128k" "write -P 23 1280k 64k" "write -P 24 2M 4k"
  tw volume migrate extents --to s2,s3 --probation 0s --wait
}

# Creates the volume `secret`, its key in `keys` and its backup in `secrets`. Needs level 4.
# The key is archived, and protects only this test data. The backup's manifest has format 2.
create_encrypted_volume() {
  mkdir "$work/keys"
  head -c 32 /dev/urandom | base64 >"$work/keys/secret.key"
  chmod 600 "$work/keys/secret.key"
  tw volume create secret --size 4MiB --replicas 2 --key-file "$work/keys/secret.key"
  gateway_flags+=(--key-dir "$work/keys")
  halt TERM gateway-1
  start "$old" gateway-1
  retry nbdinfo "$export_uri"
  volume_io secret "write -P 51 4k 16k"
  tw snapshot create secret@first
  tw backup create secret@first --repo "$work/secrets"
}

# crash_and_archive ARCHIVE [PATH...]: also archives each PATH, which is relative to the cluster's directory.
crash_and_archive() {
  local name
  # When the servers are killed, only the journals have the small write and the location of the large one.
  volume_io extents "write -P 25 3M 256k" "write -P 26 512 512"
  volume_io v "write -P 5 4k 8k" "discard 9M 1M"
  halt KILL gateway-1
  for name in chunkserver-{1..4}; do kill -STOP "${pid_of[$name]}"; done
  for name in meta-1 chunkserver-{1..4}; do halt KILL "$name"; done
  write_archive "$1" meta-1 chunkserver-{1..4} backups "${@:2}"
}

# write_archive ARCHIVE PATH...: each PATH is relative to the cluster's directory.
write_archive() {
  # RocksDB's text logs describe the machine that wrote them.
  tar -C "$work" --sparse --numeric-owner --exclude 'LOG*' -c "${@:2}" | gzip -9 >"$1"
}
