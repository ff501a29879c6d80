#!/usr/bin/env bash
# Archives a small cluster of commit 5b81c25 that uses the features of level 1, and a backup repository.
# cli/tests/cluster/upgrade/level_1.rs opens it, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-level-1.sh cli/tests/fixtures/5b81c25.tar.gz [BINARY_OF_5b81c25]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" 5b81c25)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"

# create_on VOLUME SERVER: creates a volume with one segment and one replica. Its zeroing makes the server
# destage the data, so that reads reach the device.
create_on() {
  local server
  for server in s{1..4}; do [ "$server" = "$2" ] || tw node cordon "$server"; done
  tw volume create "$1" --size 4MiB --replicas 1
  volume_io "$1" "write -P 7 0 3M" "write -z -u 3M 1M"
  for server in s{1..4}; do tw node uncordon "$server"; done
}

gateway_flags=(--export-all)
# The planner needs an overloaded server.
device_keys['chunkserver-4']=', limits = { iops = 80 }'
create_cluster "$old" 1 4 --size 16MiB --replicas 2
tw predict set --mode off --interval 1s

volume_io v "write -P 1 0 2M" "write -P 2 9M 1M"
tw snapshot create v@first
tw backup create v@first --repo "$work/backups"
volume_io v "write -P 3 4k 8k" "discard 9M 1M" "write -P 4 12M 1M"
tw snapshot create v@second
tw backup create v@second --repo "$work/backups"
tw snapshot clone v@first clone
volume_io clone "write -P 5 1M 64k"

tw volume create coded --size 8MiB --replicas 2
volume_io coded "write -P 11 0 1M" "write -P 12 1M 1M" "write -P 13 2M 1M" "write -P 14 3M 1M"
tw volume encode coded --erasure 2+2 --wait
volume_io coded "write -P 15 3M 4k"

# One pin by an operator and one by the planner.
create_on pinned s1
tw volume migrate pinned --to s2 --probation 0s --wait
create_on planned s4
tw predict set --mode auto --react-only true --probation 0s
fio --name=load --ioengine=nbd --uri="${export_uri%/*}/planned" --rw=randread --bs=32k --iodepth=16 --rate_iops=125 \
  --size=3m --time_based --runtime=600 --thread >/dev/null &
pid_of[fio]=$!
planner_has_moved() {
  local name
  name=$("$old" migration list -o name | tail -n 1)
  prints '"volume": "planned"' migration show "$name" && prints '"state": "done"' migration show "$name"
}
retry planner_has_moved
halt KILL fio
tw predict set --mode approve

# A program that has counted to 3 on its volume.
tw volume create counter --size 1MiB --replicas 2
printf '%s\n' 'name = "counter"' 'volumes = ["counter"]' 'tcp = ["counter"]' 'udp = ["counter"]' >"$work/counter.toml"
tw program apply "$work/counter.toml"
"$old" __counter a >"$work/counter.log" 2>&1 &
pid_of[counter]=$!
"$old" redirector run counter --tcp "counter=127.0.0.1:$((base_port + 52))" >"$work/redirector.log" 2>&1 &
pid_of[redirector]=$!
retry prints '"phase": "serving"' program show counter
ask() { (exec 3<>"/dev/tcp/127.0.0.1/$((base_port + 52))" && echo "$1" >&3 && read -r -t 30 <&3); }
retry ask get
for _ in 1 2 3; do ask add; done

# Paused, so that it is still running whenever the archive is opened.
create_on moving s1
tw volume migrate moving --to s3 --probation 5s
retry prints '"state": "probation"' migration show 3
tw migration pause 3

# The test repeats this query. Hourly means are the only ones that it can rely on years later.
query=(metrics query volume_read_iops --volume planned --since 2h --step 1h)
retry prints '"value"' "${query[@]}"
# This write is only in the journals when the servers are killed.
volume_io v "write -P 6 512 512"
halt KILL gateway-1
for name in chunkserver-{1..4}; do kill -STOP "${pid_of[$name]}"; done
date -u +%FT%TZ >"$work/written"
"$old" -o json "${query[@]}" --until "$(cat "$work/written")" >"$work/history.json"
for name in meta-1 chunkserver-{1..4} counter redirector; do halt KILL "$name"; done
# RocksDB's text logs describe the machine that wrote them.
tar -C "$work" --sparse --numeric-owner --exclude 'LOG*' -c meta-1 chunkserver-{1..4} backups written history.json |
  gzip -9 >"$archive"
