#!/usr/bin/env bash
# Copies the workspace's version into the Helm chart. With --check, fails if the chart has another one.
# The chart is installed straight from the checkout, so it needs the literal value.
set -euo pipefail
cd "$(dirname "$0")/.."
chart=packaging/helm/tidewater/Chart.yaml

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
updated=$(sed -E "s/^(version|appVersion): .*/\1: $version/" $chart)
if [ "${1:-}" != --check ]; then
  echo "$updated" >$chart
elif [ "$updated" != "$(cat $chart)" ]; then
  echo "error: $chart does not have version $version of Cargo.toml; run scripts/chart-version.sh" >&2
  exit 1
fi
