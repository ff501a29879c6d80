#!/usr/bin/env bash
# Runs the rolling upgrade from the last release, unless it has already passed with the same protocols and formats.
#
#   scripts/upgrade-gate.sh NEW_BINARY
#
# TIDEWATER_RELEASED_BINARY may name the release's binary. Otherwise it is built once from git history.
set -euo pipefail
new=$(realpath "${1:?path of the new tidewater binary}")
cd "$(dirname "$0")/.."
# shellcheck source=scripts/unless-passed.sh
. scripts/unless-passed.sh

release=ad77266c
exit_if_passed "the rolling upgrade" .config/upgrade.sha256 proto/proto proto/src/{wire,entry.rs,feature_level.rs} \
  meta/src/{raft,state} chunkserver/src/store/{catalog,journal} scripts/upgrade-{gate,test}.sh

old=${TIDEWATER_RELEASED_BINARY:-}
if [ -z "$old" ] && ! git cat-file -e $release 2>/dev/null; then
  echo "error: the rolling upgrade needs commit $release; fetch the full history, or set TIDEWATER_RELEASED_BINARY" >&2
  exit 1
fi
if [ -n "$old" ] && [ "$("$old" version -o name)" = "$("$new" version -o name)" ]; then
  echo "error: $old has the same version as the new binary" >&2
  exit 1
fi
scripts/upgrade-test.sh "$new" "$old"
record_pass
