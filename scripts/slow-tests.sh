#!/usr/bin/env bash
# Runs the fault tests, the simulation and the slowest unit tests, unless they have already passed on the same sources.
#
#   scripts/slow-tests.sh FILTER
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/unless-passed.sh
. scripts/unless-passed.sh

# These tests start the `tidewater` binary, so they depend on every crate that it contains.
exit_if_passed "the slow tests" .config/slow-tests.sha256 Cargo.{toml,lock} proto meta chunkserver client \
  cli/{Cargo.toml,src,base,ca,commit,demo,join,launcher} jepsen/{Cargo.toml,src,sim,tests}

skipped=$(mktemp)
trap 'rm -f "$skipped"' EXIT
TIDEWATER_SKIP_LOG=$skipped scripts/test.sh --profile quick --ignore-default-filter -E "$1"
if [ -s "$skipped" ]; then
  echo "The pass is not recorded, because some tests were skipped."
else
  record_pass
fi
