#!/bin/sh
# Initialises the cluster unless it exists. The arguments are those of `tidewater cluster init`.
#
# The meta nodes refuse this if any of them belongs to a cluster, so it cannot overwrite an earlier installation.
set -eu

exists() { tidewater -o json cluster info | jq -ne 'input | .cluster != ""' >/dev/null; }

deadline=$(($(date +%s) + 600))
until exists || tidewater cluster init "$@"; do
  if [ "$(date +%s)" -gt $deadline ]; then
    echo "error: cannot initialise the cluster at $TIDEWATER_ENDPOINT; check the logs of the tidewater-meta pods" >&2
    exit 1
  fi
  sleep 1
done
tidewater cluster info
