#!/bin/sh
# The servers' start-up probe: succeeds once this pod's server has rejoined the cluster.
#
# This must not be a readiness probe. A fault in the cluster would then make all pods unready, and an upgrade replaces
# unready pods without waiting.
set -eu

if [ "$(cat /proc/1/comm)" != tidewater ]; then
  cat /tmp/waiting 2>/dev/null
  exit 1
fi

# require REASON JQ_CONDITION COMMAND...: kubelet shows the output in the pod's events.
require() {
  reason=$1 condition=$2
  shift 2
  # After an error there is no input, and `input` fails.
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
    ;;
esac
