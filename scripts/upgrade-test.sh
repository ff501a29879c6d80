#!/usr/bin/env bash
# Upgrades a cluster of a release one process at a time, while a released gateway serves verified I/O.
#
#   scripts/upgrade-test.sh NEW_BINARY [RELEASE]
#
# RELEASE is a commit to build, or the path of its binary. Without it, each release is tested in turn.
set -euo pipefail

new=${1:?path of the new tidewater binary}
if [ $# = 1 ]; then
  for release in a992f4f 5b81c25 ace16241 3f1e868b ed793d38; do
    echo "from $release"
    "$0" "$new" $release
  done
  exit
fi
old=$2
[ -x "$old" ] || old=$("$(dirname "$0")/build-release.sh" "$2")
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

# The first release has no upgrade commands and none of the features of level 1.
has_level_1=false
if "$old" cluster upgrade status >/dev/null 2>&1; then has_level_1=true; fi
has_level_2=false
if "$old" volume unpin --help >/dev/null 2>&1; then has_level_2=true; fi
has_encryption=false
if "$old" backup key --help >/dev/null 2>&1; then has_encryption=true; fi
has_level_4=false
if "$old" volume key --help >/dev/null 2>&1; then has_level_4=true; fi
# If the release already has the current feature level, finalizing does nothing, and a downgrade stays possible.
raises_level=true
if $has_level_1 && [ "$("$new" cluster upgrade status -o name)" = finalized ]; then raises_level=false; fi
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
if $has_level_1; then
  truncate -s 8M "$work/history.raw"
  "$old" volume create history --size 8MiB >/dev/null
  clone_io "$old" history history.raw 'write -P 9 0 8M'
  overwrite_after_snapshot released 1
fi

for name in chunkserver-1 meta-1; do
  replace "$new" $name
  replace "$old" $name
  echo "upgraded and downgraded $name"
done
for name in chunkserver-{1,2,3} meta-{1,2,3} chunkserver-{4,5}; do
  if $raises_level; then refused "$new" cluster upgrade finalize; fi
  replace "$new" "$name"
  echo "upgraded $name"
  if $has_level_1 && [ "$name" = meta-2 ]; then
    # A new leader must keep the features of level 1 working, with old chunkservers and an old follower.
    retry is_led_by 2
    "$old" snapshot create v@mixed >/dev/null
    overwrite_after_snapshot mixed 2
    migrate "$old" s1,s2,s3
    retry states_agree
  fi
done
$has_level_1 || premature "$new" volume migrate v --to s3,s4,s5
if $has_level_2; then "$new" volume unpin v >/dev/null; else premature "$new" volume unpin v; fi
head -c 32 /dev/urandom >"$work/volume.key"
create_encrypted=("$new" volume create secret --size 1MiB --key-file "$work/volume.key")
$has_level_4 || refused "${create_encrypted[@]}"
"$new" cluster upgrade finalize

"${create_encrypted[@]}" >/dev/null
if $has_level_4; then
  "$old" volume export secret "$work/secret.raw" --key-file "$work/volume.key" >/dev/null
  cmp -n 1M "$work/secret.raw" /dev/zero
  echo "the release opens an encrypted volume"
else
  if "$old" volume export --help >/dev/null 2>&1; then refused "$old" volume export secret "$work/secret.raw"; fi
  # A gateway may retry a refused attach instead of exiting.
  timeout -k 2 5 "$old" gateway run --export secret --listen "127.0.0.1:$((base_port + 52))" \
    --metrics-listen 127.0.0.1:0 >"$work/secret.log" 2>&1 || true
  grep -q 'is encrypted' "$work/secret.log"
  if $has_level_1; then
    backup=$("$new" backup create secret --repo "$work/secrets" -o name)
    refused "$old" backup restore "$backup" leaked --repo "$work/secrets"
    refused "$new" volume show leaked
  fi
  echo "the release refuses an encrypted volume"
fi

# The released gateway and CLI must cope with the larger replica sets of a migration.
for servers in s3,s4,s5 s1,s2,s3; do migrate "$new" $servers; done
"$new" volume unpin v >/dev/null

if $has_level_1; then
  overwrite_after_snapshot finalized 3
  clone_io "$old" history history.raw 'write -P 4 0 8M'
  for name in released mixed finalized; do clone_io "$old" history@$name history-$name.raw; done
  echo "snapshots from before, during and after the upgrade stay exact when the release overwrites whole chunks"
fi

# The release must cope with chunks of which a clone, or its parent, has only some blocks.
if $has_level_1; then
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
fi

vault=(--repo "$work/vault" --key-file "$work/backup.key")
head -c 32 /dev/urandom >"$work/backup.key"
if $has_encryption; then
  for binary in "$new" "$old"; do "$binary" backup create v "${vault[@]}" >/dev/null; done
  for binary in "$new" "$old"; do "$binary" backup verify "${vault[@]}" >/dev/null; done
  echo "both versions write and verify the same encrypted repository"
elif $has_level_1; then
  "$new" backup create v "${vault[@]}" >/dev/null
  files=$(find "$work/vault" -printf '%p %C@\n')
  for verb in 'create v' list verify 'restore v copy' 'prune --break-locks --yes'; do
    read -ra words <<<"$verb"
    [[ $("$old" backup "${words[@]}" --repo "$work/vault" 2>&1) = *'has format 2'* ]]
  done
  [ "$files" = "$(find "$work/vault" -printf '%p %C@\n')" ]
  echo "the release refuses an encrypted repository"
fi

if $has_encryption && ! "$old" policy --help >/dev/null 2>&1; then
  "$new" volume create protected --size 4MiB >/dev/null
  "$new" policy create daily --volume protected --every 1d --keep-last 1 --repo "$work/vault" >/dev/null 2>&1
  "$new" backup schedule --policies --prune-every 1s "${vault[@]}" >"$work/schedule.log" 2>&1 &
  pid_of[schedule]=$!
  retry "$old" backup restore protected recovered "${vault[@]}"
  retry grep -q 'its prunes would also remove' "$work/schedule.log"
  halt TERM schedule
  "$new" policy delete daily >/dev/null 2>&1
  echo "the release restores a policy's backup, and the schedule warns of its prunes"
fi

if $raises_level; then
  halt TERM meta-1
  start "$old" meta-1
  retry grep -q 'malformed' "$work/meta-1.log"
  refused wait "${pid_of[meta-1]}"
  start "$new" meta-1
  retry states_agree
  echo "the released meta node refuses the finalized directory"
  if $has_level_4; then
    halt TERM chunkserver-5
    start "$old" chunkserver-5
    retry grep -q 'has format version 9' "$work/chunkserver-5.log"
    refused wait "${pid_of[chunkserver-5]}"
    start "$new" chunkserver-5
    retry "$new" health
    echo "the released chunkserver refuses the finalized directory"
  fi
else
  replace "$old" meta-1
  retry states_agree
  replace "$new" meta-1
  echo "the released meta node still opens the directory"
fi
touch "$work/finish"
wait "${pid_of[workload]}"
unset "pid_of[workload]"

replace "$new" gateway-1
retry nbdinfo "$export_uri"
stored --verify_only
echo "PASS: no I/O error during the upgrade, and the data is intact"
