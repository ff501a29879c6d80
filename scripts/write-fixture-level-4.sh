#!/usr/bin/env bash
# Archives a small cluster of commit ed793d38 that uses the formats of level 4, and a backup of an encrypted volume.
# cli/tests/cluster/upgrade/level_4.rs opens it, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-level-4.sh cli/tests/fixtures/ed793d38.tar.gz [BINARY_OF_ed793d38]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" ed793d38)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

create_fixture_cluster

# Each snapshot preserves single blocks, and each clone inherits the rest of a chunk.
tw volume create blocks --size 8MiB --replicas 2
volume_io blocks "write -P 41 0 2M"
tw snapshot create blocks@first
volume_io blocks "write -P 42 8k 4k" "write -z 1040k 4k"
tw snapshot create blocks@second
tw snapshot clone blocks@second child
volume_io child "write -P 43 12k 4k" "write -P 44 1100k 512"
tw snapshot create child@first
tw snapshot clone child@first grandchild
volume_io grandchild "write -P 45 16k 4k"
# A migration's verification destages the volume, so that the catalog has its rows and the index of its blocks.
tw volume migrate blocks --to s3,s4 --probation 0s --wait

create_encrypted_volume

# Only the journals have these changes to preserved and inherited blocks.
volume_io blocks "write -P 46 20k 4k"
volume_io child "write -P 47 24k 4k"
crash_and_archive "$archive" keys secrets
