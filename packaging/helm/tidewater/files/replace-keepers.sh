#!/bin/sh
# Deletes the outdated keepers once every node plugin is current. A node's mounts are lost if its plugin and its keeper
# stop together, and Kubernetes cannot order the updates of two DaemonSets.
set -eu
: "${POD_NAMESPACE:?}" "${KEEPER_REVISION:?}"

# shellcheck source=packaging/helm/tidewater/files/api.sh
. "${0%/*}/api.sh"

echo "waiting until the node plugins are current"
until request "apis/apps/v1/namespaces/$POD_NAMESPACE/daemonsets/tidewater-node" &&
  jq -e '.metadata.generation as $generation | .status | .observedGeneration == $generation
    and ([.desiredNumberScheduled, .updatedNumberScheduled // 0, .numberAvailable // 0] | min == max)' \
    reply.json >/dev/null; do
  sleep 2
done

request "api/v1/namespaces/$POD_NAMESPACE/pods" --request DELETE --get --data-urlencode \
  "labelSelector=app.kubernetes.io/name=tidewater,app.kubernetes.io/component=keeper,csi.tidewater.dev/revision!=$KEEPER_REVISION"
echo "deleted $(jq '.items | length' reply.json) outdated keepers"
