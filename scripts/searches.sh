#!/usr/bin/env bash
# Runs the long searches of the replication protocol, unless they have already passed on the same sources.
#
#   scripts/searches.sh FILTER
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/unless-passed.sh
. scripts/unless-passed.sh

exit_if_passed "the long searches" .config/searches.sha256 chunkserver/src/replica proto/src
scripts/test.sh -E "$1"
record_pass
