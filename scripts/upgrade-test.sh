#!/usr/bin/env bash
# Upgrades a cluster of the last release one process at a time, while a released gateway serves verified I/O.
#
#   scripts/upgrade-test.sh NEW_BINARY [RELEASED_BINARY]
set -euo pipefail

new=${1:?path of the new tidewater binary}
old=${2:-${TIDEWATER_RELEASED_BINARY:-$("$(dirname "$0")/build-release.sh" ad77266c)}}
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
# Like `refused`, for a command that must wait for the upgrade. A crash or a usage error has another exit code.
premature() {
  local status=0
  "$@" >"$work/premature.log" 2>&1 || status=$?
  if [ $status != 4 ]; then
    echo "expected exit code 4, not $status: $*: $(cat "$work/premature.log")" >&2
    return 1
  fi
}
# refused_with TEXT COMMAND...
refused_with() {
  if "${@:2}" >"$work/refused.log" 2>&1 || ! grep -q "$1" "$work/refused.log"; then
    echo "expected a refusal with \"$1\": ${*:2}: $(cat "$work/refused.log")" >&2
    return 1
  fi
}
is_led_by() {
  "$new" cluster transfer-leader "$1"
  [[ $("$new" cluster info -o json) = *"\"leader\": $1"* ]]
}
# Whether all meta nodes have the same replicated state. Only the leader reports its hash, so each leads in turn.
states_agree() {
  local number hashes=()
  for number in 1 2 3; do
    retry is_led_by $number || return
    hashes+=("$("$new" cluster info -o json | grep stateHash)") || return
  done
  [ "${hashes[0]}" = "${hashes[1]}" ] && [ "${hashes[0]}" = "${hashes[2]}" ]
}
replace() {
  halt TERM "$2"
  start "$1" "$2"
  # Until its failure timeout passes, the leader still reports the previous process as alive.
  sleep 2
  retry "$old" health
}
# clone_io BINARY EXPORT FILE [COMMAND...]: runs qemu-io commands through a gateway and on a reference file, and compares the two.
clone_io() {
  local address=127.0.0.1:$((base_port + 52)) target
  "$1" gateway run --export "$2" --listen "$address" --metrics-listen 127.0.0.1:0 >>"$work/gateway-2.log" 2>&1 &
  pid_of[gateway-2]=$!
  retry nbdinfo "nbd://$address/$2"
  if [ $# -gt 3 ]; then
    for target in "nbd://$address/$2" "$work/$3"; do printf '%s\n' "${@:4}" | qemu-io -f raw "$target" >/dev/null; done
  fi
  qemu-img compare -q -f raw -F raw "nbd://$address/$2" "$work/$3"
  halt TERM gateway-2
}

create_cluster "$old" 3 5 --size 32MiB
stored
workload &
pid_of[workload]=$!

migrate() {
  "$1" volume migrate v --to "$2" --probation 2s --wait -o name >/dev/null
  retry "$old" health
  echo "migrated to $2"
}

# overwrite_after_snapshot NAME BYTE: the release takes a snapshot, and changes whole chunks and a block.
overwrite_after_snapshot() {
  "$old" snapshot create "history@$1" >/dev/null
  cp "$work/history.raw" "$work/history-$1.raw"
  clone_io "$old" history history.raw "write -P $2 $(($2 - 1))M 2M" "write -P $2 $(($2 + 1))M 4k"
}
truncate -s 8M "$work/history.raw"
"$old" volume create history --size 8MiB >/dev/null
clone_io "$old" history history.raw 'write -P 9 0 8M'
overwrite_after_snapshot released 1
refused_with 'upgrade the meta nodes first' "$new" volume create early --size 1MiB

for name in chunkserver-1 meta-1; do
  replace "$new" $name
  replace "$old" $name
  echo "upgraded and downgraded $name"
done
for name in chunkserver-{1,2,3} meta-{1,2,3} chunkserver-{4,5}; do
  premature "$new" cluster upgrade finalize
  replace "$new" "$name"
  echo "upgraded $name"
  if [ "$name" = meta-2 ]; then
    # A new leader must keep snapshots and migrations working, with old chunkservers and an old follower.
    retry is_led_by 2
    "$old" snapshot create v@mixed >/dev/null
    overwrite_after_snapshot mixed 2
    migrate "$new" s1,s2,s3
    # The leader's release decides which CLI can create a volume, whichever follower is asked first.
    "$new" --endpoint "127.0.0.1:$((base_port + 3))" volume create mixed --size 1MiB >/dev/null
    refused_with 'upgrade the client' "$old" volume create late --size 1MiB
    retry is_led_by 3
    "$old" --endpoint "127.0.0.1:$((base_port + 1))" volume resize mixed 2MiB >/dev/null
    retry states_agree
  fi
done
"$new" cluster upgrade finalize

head -c 32 /dev/urandom >"$work/volume.key"
"$new" volume create secret --size 1MiB --key-file "$work/volume.key" >/dev/null
"$old" volume export secret "$work/secret.raw" --key-file "$work/volume.key" >/dev/null
cmp -n 1M "$work/secret.raw" /dev/zero
echo "the release opens an encrypted volume"

# The released gateway and CLI must cope with the larger replica sets of a migration.
for servers in s3,s4,s5 s1,s2,s3; do migrate "$new" $servers; done
"$new" volume unpin v >/dev/null

overwrite_after_snapshot finalized 3
clone_io "$old" history history.raw 'write -P 4 0 8M'
for name in released mixed finalized; do clone_io "$old" history@$name history-$name.raw; done
echo "snapshots from before, during and after the upgrade stay exact when the release overwrites whole chunks"

# The release must cope with chunks of which a clone, or its parent, has only some blocks.
truncate -s 8M "$work/clone.raw"
"$new" volume create base --size 8MiB >/dev/null
clone_io "$new" base clone.raw 'write -P 1 0 7M'
for layer in 'base middle 3' 'middle clone 4'; do
  read -r parent name byte <<<"$layer"
  "$new" snapshot create "$parent@s" >/dev/null
  "$new" snapshot clone "$parent@s" "$name" >/dev/null
  clone_io "$new" "$name" clone.raw "write -P $byte "{1,2,3,7}"$((byte * 100))k 4k" "write -z 3${byte}20k 4k"
done
"$new" snapshot create clone@s >/dev/null
cp "$work/clone.raw" "$work/snapshot.raw"
"$old" backup create clone@s --repo "$work/clones" >/dev/null
clone_io "$new" clone clone.raw 'write -P 7 1200k 4k' 'write -z 2200k 4k'
clone_io "$old" clone clone.raw 'write -P 8 3500k 512' 'write -P 9 5000k 4k'
clone_io "$old" clone@s snapshot.raw
"$new" snapshot create clone@t >/dev/null
"$old" backup create clone@t --repo "$work/clones" >/dev/null
"$new" backup restore clone restored --repo "$work/clones" >/dev/null
clone_io "$new" restored clone.raw
"$old" snapshot rollback clone@s --confirm clone >/dev/null
for name in s t; do "$new" snapshot delete clone@$name --confirm clone >/dev/null; done
clone_io "$new" clone snapshot.raw 'write -P 10 4200k 4k'
"$old" volume flatten clone >/dev/null
clone_io "$new" clone snapshot.raw
echo "the release reads, writes, backs up, rolls back and flattens a partly inherited clone"

vault=(--repo "$work/vault" --key-file "$work/backup.key")
head -c 32 /dev/urandom >"$work/backup.key"
for binary in "$new" "$old"; do "$binary" backup create v "${vault[@]}" >/dev/null; done
for binary in "$new" "$old"; do "$binary" backup verify "${vault[@]}" >/dev/null; done
echo "both versions write and verify the same encrypted repository"

"$new" volume create protected --size 4MiB >/dev/null
"$new" policy create daily --volume protected --every 1d --keep-last 1 --repo "$work/vault" >/dev/null 2>&1
"$new" backup schedule --policies "${vault[@]}" >"$work/schedule.log" 2>&1 &
pid_of[schedule]=$!
retry "$old" backup restore protected recovered "${vault[@]}"
halt TERM schedule
"$new" policy delete daily >/dev/null 2>&1
refused "$old" backup prune --keep-last 1 --yes "${vault[@]}"
"$new" backup prune --keep-last 1 --yes "${vault[@]}" >/dev/null
echo "the release restores a policy's backup, but cannot prune its repository"

# refused_after_finalizing NAME MESSAGE: the release must exit with that message.
refused_after_finalizing() {
  halt TERM "$1"
  start "$old" "$1"
  retry grep -q "$2" "$work/$1.log"
  refused wait "${pid_of[$1]}"
  start "$new" "$1"
  echo "the released $1 is refused after finalizing"
}
refused_after_finalizing meta-1 malformed
retry states_agree
refused_after_finalizing chunkserver-5 'supports feature level 5'
retry "$new" health

touch "$work/finish"
wait "${pid_of[workload]}"
unset "pid_of[workload]"

replace "$new" gateway-1
retry nbdinfo "$export_uri"
stored --verify_only
echo "PASS: no I/O error during the upgrade, and the data is intact"
