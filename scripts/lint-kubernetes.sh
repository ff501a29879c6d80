#!/usr/bin/env bash
# Lints the Helm chart with each of its sample values, and the Python files. scripts/deps.sh installs the tools.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
PATH=$cache/helm/bin:$cache/ruff/bin:$PATH:$cache/mypy/bin
chart=packaging/helm/tidewater

scripts/chart-version.sh --check

if command -v helm >/dev/null; then
  for values in "$chart"/ci/*.yaml; do
    # `helm lint` only logs a template's own errors.
    helm template $chart --values "$values" >/dev/null
    helm lint --quiet --strict $chart --values "$values"
  done
  scripts/check-device-links.sh
else
  echo "helm is not installed: the chart is not checked"
fi

if command -v ruff >/dev/null; then
  ruff check --quiet --no-cache
  ruff format --quiet --no-cache --diff
else
  echo "ruff is not installed: the Python files are not checked"
fi

if command -v mypy >/dev/null; then
  mypy --strict --no-error-summary --python-version 3.11 --cache-dir "$cache/mypy-cache" scripts benches/bindings.py \
    client/python/{tidewater,examples,tests}
else
  echo "mypy is not installed: the types of the Python scripts are not checked"
fi
