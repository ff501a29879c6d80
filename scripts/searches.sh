#!/usr/bin/env bash
# Runs the long searches of the replication protocol, unless they have already passed on the same sources.
#
#   scripts/searches.sh FILTER
#
# A pass records a digest of those sources. Until that record is committed, CI repeats the searches.
set -euo pipefail
cd "$(dirname "$0")/.."

inputs=(chunkserver/src/replica jepsen/sim/tests/model proto/src)
record=.config/searches.sha256

digest=$(find "${inputs[@]}" -name '*.rs' -exec sha256sum {} + | LC_ALL=C sort | sha256sum | cut -d ' ' -f 1)
if grep -qsx "$digest" $record; then
  echo "Skipping the long searches: ${inputs[*]} have not changed since they passed."
  exit
fi
scripts/test.sh -E "$1"
echo "$digest" >$record
echo "The long searches passed. Commit $record, so that CI skips them."
