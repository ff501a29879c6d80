#!/usr/bin/env bash
# Installs conda-forge packages into the Tidewater cache and prints their prefix.
#
#   scripts/conda-package.sh DIRECTORY_NAME PACKAGE_SPEC...
#
# Exits with 1 when no conda tool is on the PATH or the installation fails, so that callers can build from source.
set -euo pipefail

cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
prefix=$cache/${1:?directory name}
specs=("${2:?package spec}" "${@:3}")

mkdir -p "$cache"
exec 9>"$cache/conda.lock"
flock 9
if [ ! -f "$prefix/.installed" ]; then
  tool=$(command -v micromamba || command -v mamba || command -v conda) || exit 1
  echo "installing: ${specs[*]} from conda-forge into $prefix" >&2
  rm -rf "$prefix"
  "$tool" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${specs[@]}" >&2 || exit 1
  touch "$prefix/.installed"
fi
echo "$prefix"
