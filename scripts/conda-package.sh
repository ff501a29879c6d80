#!/usr/bin/env bash
# Installs a conda-forge package into the Tidewater cache and prints its prefix.
#
#   scripts/conda-package.sh DIRECTORY_NAME PACKAGE_SPEC
#
# Exits with 1 when no conda tool is on the PATH or the installation fails, so that callers can build from source.
set -euo pipefail

cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
prefix=$cache/${1:?directory name}
spec=${2:?package spec}

mkdir -p "$cache"
exec 9>"$cache/conda.lock"
flock 9
if [ ! -f "$prefix/.installed" ]; then
  tool=$(command -v micromamba || command -v mamba || command -v conda) || exit 1
  echo "installing: $spec from conda-forge into $prefix" >&2
  rm -rf "$prefix"
  "$tool" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$spec" >&2 || exit 1
  touch "$prefix/.installed"
fi
echo "$prefix"
