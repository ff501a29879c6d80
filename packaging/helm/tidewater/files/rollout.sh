#!/bin/sh
# Brings the servers to the release's state: initialises a new cluster, or backs up the metadata and replaces the outdated
# pods one at a time, meta nodes first. The arguments are those of `tidewater cluster init`.
#
# Each step starts from the cluster's state, so the script can be interrupted and repeated at any point.
set -eu
: "${REVISION:?}" "${BACK_UP:?}"

# shellcheck source=packaging/helm/tidewater/files/api.sh
. "${0%/*}/api.sh"
# shellcheck source=packaging/helm/tidewater/files/layout.sh
. "${0%/*}/layout.sh"

# retry MESSAGE: ends this step.
retry() {
  echo "$1"
  exit 1
}

query() { tidewater -o json "$@"; }

# Leaves a component's DaemonSet in set.json. Only the job of the DaemonSet's revision may act.
read_daemon_set() {
  if request "$apps/daemonsets/tidewater-$1" &&
    jq -e '.metadata.annotations["csi.tidewater.dev/revision"] == env.REVISION' reply.json >/dev/null; then
    jq -e 'select(.status.observedGeneration == .metadata.generation)' reply.json >set.json ||
      retry "waiting for the DaemonSet tidewater-$1"
  elif [ -e checked ]; then
    echo "a later revision has replaced this one"
    exit 0
  else
    retry "waiting for the DaemonSet tidewater-$1"
  fi
}

# write_record CLUSTER_ID
write_record() {
  jq -n --arg id "$1" '{apiVersion: "v1", kind: "ConfigMap", data: {$id, layout: env.LAYOUT},
    metadata: {name: "tidewater-cluster", labels: {"app.kubernetes.io/name": "tidewater"}}}' >record.json
  request "$record?fieldManager=tidewater&force=true" --request PATCH \
    --header 'Content-Type: application/apply-patch+yaml' --data-binary @record.json
}

# Ends the step unless the cluster can spare a server of this component.
await_health() {
  # `health` exits with 6 if it has findings. After an error there is no input, and `input` fails.
  # A cluster with too few servers stays degraded, so waiting would not help.
  findings=$(query health | jq -nr --arg component "$1" '[input.items[].code] | unique
    | if any(. == "REPAIR_BLOCKED") and all(. != "NODE_DOWN") then . - ["SEGMENT_DEGRADED"] else . end
    | map(select(test("^META_(NO_LEADER|NODE_DOWN|NODE_STALE|DISK_HUNG)$")
      or $component == "chunkserver" and test("^(SEGMENT_(DEGRADED|INACTIVE)|BASE_DEGRADED|NODE_DOWN)$")))
    | join(", ")')
  [ -z "$findings" ] || retry "waiting until \`tidewater health\` no longer reports $findings"
  [ "$1" != meta ] || query cluster members | jq -ne '[input.items[] | select(.voter).matched] | max - min <= 100' \
    >/dev/null || retry "waiting for a meta node to catch up"
}

replace() {
  if [ "$BACK_UP" = true ] && [ -n "$leader" ] && [ ! -e backed-up ]; then
    sh "${0%/*}/backup.sh" upgrade || retry "cannot back up the metadata; see cluster.backup.beforeUpgrade"
    : >backed-up
    # The cluster's health may have changed meanwhile.
    retry "backed up the metadata"
  fi
  request "$core/pods/$1" --request DELETE
  : >replaced
  retry "replacing $1"
}

# Returns once all pods of a component are current and available.
roll() {
  read_daemon_set "$1"
  request "$apps/controllerrevisions?$of_component=$1"
  current=$(jq -er '.items | max_by(.revision).metadata.labels["controller-revision-hash"]' reply.json)
  request "$core/pods?$of_component=$1"
  jq --arg current "$current" --arg leader "${leader%:*}" '.items | map(select(.metadata.deletionTimestamp | not))
    | sort_by(.status.hostIP == $leader) | map({name: .metadata.name, serves: .status.containerStatuses[0].ready,
      outdated: (.metadata.labels["controller-revision-hash"] != $current)})' reply.json >pods.json
  # The new revision may be the repair of a server that cannot start.
  if pod=$(jq -er 'map(select(.outdated and (.serves | not)))[0].name' pods.json); then replace "$pod"; fi
  # The DaemonSet's status lags behind its pods.
  jq -e --slurpfile pods pods.json '.status | .desiredNumberScheduled as $all | .numberAvailable == $all
    and ($pods[0] | length >= $all and all(.serves))' set.json >/dev/null ||
    retry "waiting for the $1 pods$(jq -j '.[] | select(.serves | not) | "; \(.name) is not ready"' pods.json)"
  pod=$(jq -er 'map(select(.outdated))[0].name' pods.json) || return 0
  [ -n "$leader" ] || retry "waiting for a meta leader"
  await_health "$1"
  replace "$pod"
}

step() {
  recorded=
  if request "$record"; then recorded=$(jq -r .data.id reply.json); fi
  if [ ! -e checked ]; then
    read_daemon_set meta
    read_daemon_set chunkserver
    check_layout
    write_record "$recorded"
    : >checked
  fi
  query cluster info >info.json || true
  cluster=$(jq -r .cluster info.json)
  leader=$(jq -r 'select(.leader > 0).leaderAddress' info.json)
  if [ -z "$cluster$recorded" ]; then
    # The meta nodes refuse this if any of them belongs to a cluster.
    if tidewater cluster init "$@"; then retry "initialised the cluster"; fi
  elif [ ! -s info.json ]; then
    echo "no meta node answers; check their pods and the network"
  elif [ -z "$cluster" ]; then
    echo "no meta node answers for the cluster $recorded; if their directories are empty, mount their disks or restore" \
      "a backup; to start a new cluster instead, delete the ConfigMap tidewater-cluster"
  elif [ -z "$recorded" ]; then
    write_record "$cluster"
  elif [ "$cluster" != "$recorded" ]; then
    retry "the meta nodes belong to the cluster $cluster instead of $recorded; delete the ConfigMap tidewater-cluster to accept it"
  fi
  roll meta
  roll chunkserver
  [ -n "$cluster" ] || retry "waiting for the cluster's id"
  [ ! -e replaced ] || await_health chunkserver
  echo "all servers are current"
}

previous=
while :; do
  # The shell would ignore `set -e` in a step that is part of a condition.
  set +e
  output=$(
    set -e
    step "$@" 2>&1
  )
  result=$?
  [ "$output" = "$previous" ] || echo "$output"
  previous=$output
  [ $result != 0 ] || exit 0
  [ $result != $refused ] || [ -e checked ] || exit $refused
  sleep 1
done
