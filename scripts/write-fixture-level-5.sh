#!/usr/bin/env bash
# Archives a small cluster of commit ad77266c that uses the formats of level 5, its metadata backup and two repositories.
# cli/tests/cluster/upgrade/level_5.rs opens it, and repeats the writes below to know the contents.
#
#   scripts/write-fixture-level-5.sh cli/tests/fixtures/ad77266c.tar.gz [BINARY_OF_ad77266c]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" ad77266c)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

create_fixture_cluster
create_encrypted_volume
tw cluster set --default-replicas 2

# A large write after a snapshot logs a copy entry. A migration's verification destages it.
tw volume create copied --size 8MiB
tw volume set copied --follow-program off
volume_io copied "write -P 61 0 2M"
tw snapshot create copied@first
volume_io copied "write -P 62 128k 512k"
tw volume migrate copied --to s3,s4 --probation 0s --wait

# The policy's snapshot has a backup, and the repository has the policy's claim on it.
tw volume create protected --size 4MiB
volume_io protected "write -P 71 0 1M"
tw policy create daily --volume protected --every 1d --keep-daily 7 --repo "$work/policies"
"$old" backup schedule --policies --repo "$work/policies" >"$work/schedule.log" 2>&1 &
pid_of[schedule]=$!
retry prints '"last": {' volume show protected
halt TERM schedule

tw cluster backup "$work/metadata"

# Only the journals have this copy entry.
volume_io copied "write -P 63 1152k 512k"
crash_and_archive "$archive" keys secrets policies metadata
