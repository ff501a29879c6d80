#!/usr/bin/env bash
# Checks that only the node plugin links to the devices, at the paths at which the chunkserver mounts them.
set -euo pipefail
cd "$(dirname "$0")/../packaging/helm/tidewater"

render() { helm template . --values "ci/$1-values.yaml" "${@:2}"; }
links() { sed -n 's|^ *- "\(/.*=/.*\)"$|\1|p'; }
device_mounts() { sed -En 's/.*name: (data|device-.*), mountPath: (.*)}/\2/p' | sort; }

expected='/devices/big=/mnt/big
/devices/slow=/mnt/disk0
/var/lib/tidewater=/var/lib/tidewater/chunkserver'

render own-cluster | links | diff -u <(echo "$expected") -
render own-cluster --show-only templates/node.yaml | links | diff -u <(echo "$expected") -
render own-cluster --show-only templates/chunkserver.yaml | device_mounts | diff -u <(cut -d = -f 1 <<<"$expected") -
render own-cluster --set node.allowMountLoss=true | links | diff -u /dev/null -
render existing-cluster | links | diff -u /dev/null -
