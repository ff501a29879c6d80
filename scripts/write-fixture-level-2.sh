#!/usr/bin/env bash
# Archives a small cluster of commit ace16241 that uses the formats of level 2, and a backup repository.
# cli/tests/cluster/upgrade/level_2.rs opens it.
#
#   scripts/write-fixture-level-2.sh cli/tests/fixtures/ace16241.tar.gz [BINARY_OF_ace16241]
set -euo pipefail

archive=${1:?path of the archive to write}
old=${2:-$("$(dirname "$0")/build-release.sh" ace16241)}
# shellcheck source=scripts/local-cluster.sh
. "$(dirname "$0")/local-cluster.sh"
# shellcheck source=scripts/fixture-cluster.sh
. "$(dirname "$0")/fixture-cluster.sh"

create_fixture_cluster
crash_and_archive "$archive"
