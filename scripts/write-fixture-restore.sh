#!/usr/bin/env bash
# Archives a metadata backup and the chunkservers of commit 5b81c25, the first release with `cluster backup`.
# cli/tests/cluster/upgrade/restore.rs restores the backup, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-restore.sh cli/tests/fixtures/5b81c25-restore.tar.gz [BINARY_OF_5b81c25]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" 5b81c25)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

gateway_flags=(--export-all)
create_cluster "$old" 1 4 --size 16MiB --replicas 2
tw predict set --mode off

volume_io v "write -P 1 0 2M"
tw snapshot create v@first
tw snapshot clone v@first clone
volume_io clone "write -P 2 1M 64k"

tw volume create coded --size 8MiB --replicas 3
volume_io coded "write -P 11 0 1M" "write -P 12 1M 1M" "write -P 13 2M 1M" "write -P 14 3M 1M"
tw volume encode coded --erasure 2+2 --wait

tw cluster backup "$work/metadata"

# The backup lacks the second segment of `v`, so the restore must find it in the chunkservers' reports.
volume_io v "write -P 3 4k 8k" "write -P 4 9M 1M"
for name in meta-1 gateway-1 chunkserver-{1..4}; do halt KILL "$name"; done
write_archive "$archive" metadata chunkserver-{1..4}
