#!/usr/bin/env bash
# Archives a cluster of commit a992f4f whose three meta nodes have applied different prefixes of the log.
# cli/tests/cluster/upgrade/three_metas.rs opens it, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-three-metas.sh cli/tests/fixtures/a992f4f-three-metas.tar.gz [BINARY_OF_a992f4f]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" a992f4f)}
# The unpacked nodes dial these ports until the test changes their addresses, so no other script may use them.
BASE_PORT=9500
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

restart() {
  halt "$1" "$2"
  start "$old" "$2"
}
is_led_by_meta_1() {
  tw cluster transfer-leader 1
  prints '"leader": 1' cluster info
}
# The release's client chooses random request ids, so this function encodes the gRPC message itself: a read-only
# `AttachRequest` for the volume `v`, with the program `p`, the instance `1` and the request id `promotion/1`.
attach_with_reserved_request_id() {
  printf '\0\0\0\0\x18\x0a\x01v\x10\x02\x1a\x01p\x22\x011\x42\x0bpromotion/1' |
    curl --silent --verbose --http2-prior-knowledge --header 'content-type: application/grpc' --data-binary @- \
      --output /dev/null "http://127.0.0.1:$((base_port + 1))/tidewater.v1.Meta/Attach" 2>"$work/attach.log"
  grep -q 'grpc-status: 0' "$work/attach.log"
}

create_cluster "$old" 3 3 --size 16MiB
volume_io v "write -P 1 0 2M"
retry is_led_by_meta_1

# Meta node 3 misses the remaining commands. Each comment names a rule of `apply` that differs at a later level.
halt KILL meta-3

# From level 3, a volume records its sizes, and the events of attachments name sessions differently.
tw volume resize v 24MiB
tw volume create flushed --size 8MiB --durability flush
tw volume create burst --size 560MiB --replicas 1
gateway_flags+=(--export flushed --export burst)
restart TERM gateway-1
retry nbdinfo "$export_uri"
volume_io v "write -P 2 9M 1M" "write -P 3 17M 64k"
volume_io flushed "write -P 11 0 1M"

# From level 1, one event summarises the placements after the first 64.
writes=()
for segment in {0..69}; do writes+=("write $((segment * 8))M 512"); done
volume_io burst "${writes[@]}"
gateway_flags=(--take-over)
restart TERM gateway-1
retry nbdinfo "$export_uri"
tw volume delete burst
tw volume trash purge v3 --confirm burst

# From level 1, this request id is reserved for failovers.
attach_with_reserved_request_id

# From level 5, the cluster remembers the host of a removed server.
start "$old" chunkserver-4
retry "$old" node show s4
halt KILL chunkserver-4
retry tw node remove s4

# From level 5, a restart marks the server's replica of `flushed` as unproven.
restart KILL chunkserver-3
sleep 2
retry "$old" volume du flushed

# One test leaves s1 dead, and needs it to be a primary.
retry tw segment move-primary v 0 --to s1
volume_io v "write -P 4 512 512"
sleep 5
tw volume create last --size 8MiB
sleep 1
for name in meta-{1,2} gateway-1 chunkserver-{1..3}; do halt KILL "$name"; done

# Meta node 2 loses its last write, as in a power failure. That write applied the last entry, and was not synced.
logs=("$work"/meta-2/db/*.log)
truncate --size -1 "${logs[-1]}"
for name in meta-{1..3}; do "$old" debug verify-meta "$work/$name"; done

write_archive "$archive" meta-{1..3} chunkserver-{1..3}
