#!/bin/sh
# The servers' start-up probe: succeeds once this pod's server has rejoined the cluster. An upgrade waits for that before
# it restarts the next server.
#
# This must not be a readiness probe. A fault in the cluster would then make all pods unready, and a DaemonSet replaces
# unready pods all at once.
set -eu

# require REASON JQ_CONDITION COMMAND...: kubelet shows the output in the pod's events.
require() {
  reason=$1 condition=$2
  shift 2
  # `health` exits with 6 if it has findings. After an error there is no input, and `input` fails.
  tidewater --timeout 3s -o json "$@" | jq -ne "input | $condition" >/dev/null || {
    echo "$reason"
    exit 1
  }
}

case $1 in
  meta)
    require "the meta node has no leader" '.leader > 0' --endpoint "$NODE_ADDRESS:$META_PORT" cluster info
    ;;
  chunkserver)
    require "the chunkserver has not registered" 'any(.items[]; .alive and .topology.host == env.NODE_NAME)' node list
    # Waiting does not help if another server is down, or if the cluster has too few servers.
    require "segments are still catching up" '[.items[].code]
      | any(. == "NODE_DOWN" or . == "REPAIR_BLOCKED") or all(. != "SEGMENT_DEGRADED" and . != "SEGMENT_INACTIVE")' health
    ;;
esac
