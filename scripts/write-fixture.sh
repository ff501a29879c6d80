#!/usr/bin/env bash
# Archives small data directories written by commit a992f4f. cli/tests/cluster/upgrade.rs opens them, and repeats
# the writes below to know their contents.
#
#   scripts/write-fixture.sh cli/tests/fixtures/a992f4f.tar.gz
set -euo pipefail

archive=${1:?path of the archive to write}
old=$("$(dirname "$0")/build-release.sh" a992f4f)
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"

create_cluster "$old" 1 2 --size 32MiB --replicas 2
"$old" volume create trashed --size 8MiB >/dev/null
"$old" volume delete trashed --keep 876000h --yes >/dev/null
"$old" program register database --instance 1 --host h1 >/dev/null

io() { qemu-io -f raw -d unmap "$export_uri" >/dev/null; }
# Cycles the journal, so that earlier writes are destaged to slots.
destage() { for _ in {1..90}; do echo "write -P 9 31M 512k"; done | io; }

for chunk in {0..11}; do echo "write -P $((chunk + 1)) ${chunk}M 1M"; done | io
destage
# Single blocks of stored chunks go to mixed slots.
for chunk in {0..11}; do echo "write -P $((chunk + 101)) $((chunk * 1024 + 8))k 4k"; done | io
echo "discard 3M 1M" | io
destage
# These writes are only in the journal when the servers are killed.
printf '%s\n' "write -P 201 512 512" "write -P 202 20M 64k" "write -P 203 5M 1M" | io

for name in meta-1 chunkserver-{1,2} gateway-1; do halt KILL "$name"; done
# RocksDB's text logs describe the machine that wrote them.
tar -C "$work" --sparse --numeric-owner --exclude 'LOG*' -c meta-1 chunkserver-{1,2} | gzip -9 >"$archive"
