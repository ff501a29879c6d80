# shellcheck shell=sh
# Compares LAYOUT, the values that decide where data lives, with those of the installed cluster. Needs api.sh.
: "${POD_NAMESPACE:?}" "${LAYOUT:?}"

core=api/v1/namespaces/$POD_NAMESPACE
apps=apis/apps/v1/namespaces/$POD_NAMESPACE
of_component=labelSelector=app.kubernetes.io/name=tidewater,app.kubernetes.io/component
# Holds the layout and the cluster's id. It does not belong to the release, so applying other values cannot change it.
record=$core/configmaps/tidewater-cluster
# Holds the id of the existing cluster that the driver uses.
existing=$core/configmaps/tidewater-existing-cluster
refused=4

# Prints nothing before the first installation.
installed_layout() {
  if request "$record"; then
    jq -r .data.layout reply.json
    return
  fi
  # Chart 0.1.0 kept no record.
  request "$core/configmaps/tidewater-chunkserver" || return 0
  config=$(jq -r '.data["chunkserver.toml"]' reply.json)
  request "$core/configmaps/tidewater-meta-nodes" || return 0
  meta=$(jq -r .data.nodes reply.json)
  request "apis/batch/v1/namespaces/$POD_NAMESPACE/cronjobs/tidewater-certificates" || true
  prefix=$(jq '[.. | select(.name? == "VOLUME_PREFIX").value][0]' reply.json)
  request "$core/pods?$of_component=chunkserver"
  jq --arg config "$config" --argjson meta "$meta" --argjson prefix "$prefix" '.items
    | min_by(.metadata.creationTimestamp) | .spec // empty
    | select(all(.volumes[]; .name != "recovery")) | {
      dataDir: (.volumes[] | select(.name == "data") | .hostPath.path | rtrimstr("/chunkserver")),
      metaNodes: $meta,
      volumePrefix: $prefix,
      nodeSelector,
      tolerations: [.tolerations[] | select(.key // "" | test("^(node.kubernetes.io|csi.tidewater.dev)/") | not)],
      devices: {"": [
        (.volumes[] | select(.name | startswith("device-")) | {name: .name[7:], path: .hostPath.path}),
        ($config | capture("\nname = \"(?<name>.*)\"\ntier = \"[a-z]*\"(?!\npath)"; "g"))]}
    }' reply.json
}

# cluster_at ENDPOINTS: prints the cluster's id, or nothing if no meta node answers.
cluster_at() {
  tidewater --endpoint "$1" -o json cluster info 2>/dev/null | jq -r '.cluster // empty'
}

# Prints a line if the driver, whose DaemonSet is in reply.json, would use another existing cluster than before.
cluster_change() {
  endpoints=$(jq -r '[.. | select(.name? == "TIDEWATER_ENDPOINT").value][0]' reply.json)
  if request "$existing"; then
    old=$(jq -r .data.id reply.json)
  else
    old=$(cluster_at "$endpoints")
  fi
  if [ -n "$old" ] && [ -n "$wanted" ]; then
    [ "$old" = "$wanted" ] || echo "existingCluster.endpoints leads to the cluster $wanted instead of $old"
  elif [ "$endpoints" != "$TIDEWATER_ENDPOINT" ]; then
    echo "existingCluster.endpoints changes from $endpoints to $TIDEWATER_ENDPOINT, and the clusters cannot be compared"
  fi
}

# Prints a line for each change that would separate a server or the driver from its data. Additions are harmless.
layout_changes() {
  if request "$apps/daemonsets/tidewater-chunkserver"; then
    [ "$LAYOUT" != null ] || echo "existingCluster.endpoints is set, which removes the chart's servers"
  elif request "$apps/daemonsets/tidewater-node"; then
    if [ "$LAYOUT" = null ]; then
      cluster_change
    else
      echo "existingCluster.endpoints is not set, which points the driver at another cluster"
    fi
  fi
  [ "$LAYOUT" != null ] || return 0
  installed_layout >installed.json
  jq -r --argjson new "$LAYOUT" '
    def devices($node): .devices[$node] // .devices[""] | if . == [] then [{name: "d0"}] else . end
      | map("\(.name) in \(.path // "dataDir" | rtrimstr("/"))");
    def lost(list): (list - ($new | list))[];
    (("dataDir", "meta.port") as $key | select(.[$key] and .[$key] != $new[$key])
      | "cluster.\($key) changes from \(.[$key]) to \($new[$key])"),
    (.volumePrefix // empty | select(startswith($new.volumePrefix) | not)
      | "volumePrefix changes from \(.) to \($new.volumePrefix), which denies the nodes their volumes"),
    (lost(.metaNodes | map(del(.witness))) | "cluster.meta.nodes loses the id \(.id) on \(.name) at \(.address)"),
    (($new.metaNodes[] | select(.witness).name) as $name | .metaNodes[] | select(.name == $name and (.witness | not))
      | "cluster.meta.nodes makes \(.name) a witness, which stops its chunkserver"),
    (lost(.tolerations | map(.key // "all taints")) | "cluster.tolerations loses \(.)"),
    ((($new.nodeSelector | to_entries) - (.nodeSelector | to_entries))[]
      | "cluster.nodeSelector gains \(.key)=\(.value), which stops the servers of other nodes"),
    ((.devices + $new.devices | keys[]) as $node | lost(devices($node))
      | "cluster.chunkserver\(if $node == "" then "" else ".nodes.\($node)" end).devices loses \(.)")' installed.json
}

# The confirmation is a hash of the changes, so one that stays in the values allows no other change.
confirm_changes() {
  [ -s changes ] || return 0
  confirmation=$(printf 'change-%.8s' "$(sha256sum <changes)")
  [ "${CONFIRM_CHANGE:-}" != "$confirmation" ] || return 0
  echo "error: these values would change where data lives:"
  cat changes
  echo "hint: use the installed values; if the change is intended, set cluster.confirmChange=$confirmation"
  exit $refused
}

check_layout() {
  wanted=
  [ "$LAYOUT" != null ] || wanted=$(cluster_at "$TIDEWATER_ENDPOINT")
  layout_changes >changes
  confirm_changes
  [ -n "$wanted" ] || return 0
  jq -n --arg id "$wanted" '{apiVersion: "v1", kind: "ConfigMap", data: {$id},
    metadata: {name: "tidewater-existing-cluster", labels: {"app.kubernetes.io/name": "tidewater"}}}' >record.json
  request "$existing?fieldManager=tidewater&force=true" --request PATCH \
    --header 'Content-Type: application/apply-patch+yaml' --data-binary @record.json
}
