#!/bin/sh
# A drain guard's readiness probe: succeeds if a controller has renewed its lease since the last probe. The budget refuses
# evictions while the guards are unready, so no drain relies on the verdict of a controller that has stopped.
set -eu
# shellcheck source=/dev/null
. /etc/tidewater/scripts/api.sh

before=$(cat renewed 2>/dev/null) || true
request "apis/coordination.k8s.io/v1/namespaces/$POD_NAMESPACE/leases/tidewater-csi-controller"
sha256sum reply.json >renewed
if [ -z "$before" ] || [ "$before" = "$(cat renewed)" ]; then
  echo "waiting for a controller to renew its lease"
  exit 1
fi
