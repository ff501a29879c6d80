#!/usr/bin/env bash
# Upgrades a cluster of the last release one process at a time, while a released gateway serves verified I/O.
#
#   scripts/upgrade-test.sh NEW_BINARY
set -euo pipefail

new=${1:?path of the new tidewater binary}
old=$("$(dirname "$0")/build-release.sh")
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"

verified_io() {
  fio --name=load --ioengine=nbd --uri="$export_uri" --verify=crc32c --verify_fatal=1 --verify_state_save=0 \
    "$@" >"$work/fio.log"
}
# The first half of the volume is written once by the release. The second half is rewritten throughout.
stored() { verified_io --rw=write --bs=64k --size=16m "$@"; }
workload() {
  until [ -e "$work/finish" ]; do
    verified_io --rw=randwrite --bs=4k --offset=16m --size=16m --io_size=1m --rate_iops=300 --randseed=$RANDOM
  done
}
refused() {
  if "$@" >/dev/null 2>&1; then
    echo "expected a refusal: $*" >&2
    return 1
  fi
}
replace() {
  halt TERM "$2"
  start "$1" "$2"
  # Until its failure timeout passes, the leader still reports the previous process as alive.
  sleep 2
  retry "$old" health
}

create_cluster "$old" 3 5 --size 32MiB
stored
workload &
pid_of[workload]=$!

for name in chunkserver-1 meta-1; do
  replace "$new" $name
  replace "$old" $name
  echo "upgraded and downgraded $name"
done
for name in chunkserver-{1,2} meta-{1,2,3} chunkserver-{3,4,5}; do
  refused "$new" cluster upgrade finalize
  replace "$new" "$name"
  echo "upgraded $name"
done
refused "$new" volume migrate v --to s3,s4,s5
"$new" cluster upgrade finalize

# The released gateway and CLI must cope with the larger replica sets of a migration.
for servers in s3,s4,s5 s1,s2,s3; do
  "$new" volume migrate v --to $servers --probation 2s --wait -o name >/dev/null
  retry "$old" health
  echo "migrated to $servers"
done
touch "$work/finish"
wait "${pid_of[workload]}"
unset "pid_of[workload]"

replace "$new" gateway-1
retry nbdinfo "$export_uri"
stored --verify_only
echo "PASS: no I/O error during the upgrade, and the data is intact"
