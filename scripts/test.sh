#!/usr/bin/env bash
# Runs the workspace's tests with cargo-nextest, which gets the arguments, and lists those that skipped themselves.
set -euo pipefail

if ! cargo nextest --version >/dev/null 2>&1; then
  echo "error: the tests need cargo-nextest; run: cargo install --locked cargo-nextest" >&2
  exit 1
fi
if [ -z "${TIDEWATER_SKIP_LOG:-}" ]; then
  TIDEWATER_SKIP_LOG=$(mktemp)
  export TIDEWATER_SKIP_LOG
  trap 'rm -f "$TIDEWATER_SKIP_LOG"' EXIT
fi

# Clusters wait more than they compute, so more tests run than there are cores.
status=0
cargo nextest run --workspace --locked --test-threads $(($(nproc) + 3)) "$@" || status=$?

if [ -s "$TIDEWATER_SKIP_LOG" ]; then
  echo "These tests count as passed, but skipped all or part of their checks:"
  sort -u "$TIDEWATER_SKIP_LOG" | awk -F '\t' '$1 != reason { reason = $1; print "  " reason } { print "    " $2 }'
fi
exit $status
