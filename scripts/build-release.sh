#!/usr/bin/env bash
# Builds the `tidewater` binary of a release from git history, once, and prints its path. The default is the last release.
# The build is unoptimised, which suits the compatibility tests. With --optimised it suits benchmarks.
# With --csi, `tidewater-csi` is built into the same directory.
set -euo pipefail

commit=ad77266c
if [[ ${1:-} =~ ^[0-9a-f]{7,40}$ ]]; then
  commit=$1
  shift
fi
root=$(cd "$(dirname "$0")/.." && pwd)
home=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}/release-$commit

programs=(tidewater)
if [ "${1:-}" = --csi ]; then
  # `tidewater` comes last, because its presence marks a complete build.
  programs=(tidewater-csi tidewater)
  home=$home-csi
  shift
fi

case "$*" in
  '')
    output=debug
    profile=(--config 'profile.dev.debug=false')
    for package in '"*"' tidewater-proto tidewater-meta tidewater-chunkserver; do
      profile+=(--config "profile.dev.package.$package.opt-level=0")
    done
    ;;
  --optimised)
    output=release
    profile=(--release --config 'profile.release.debug=false')
    home=$home-optimised
    ;;
  *)
    echo "usage: $0 [COMMIT] [--csi] [--optimised]" >&2
    exit 2
    ;;
esac

if [ ! -x "$home/tidewater" ]; then
  echo "building commit $commit into $home" >&2
  mkdir -p "$home/src"
  git -C "$root" archive "$commit" | tar -x -C "$home/src"
  rocksdb=$("$root/scripts/rocksdb.sh")
  eval "$rocksdb"
  CARGO_TARGET_DIR=$home/target cargo build --quiet --locked "${profile[@]}" \
    --manifest-path "$home/src/Cargo.toml" "${programs[@]/#/--bin=}"
  for program in "${programs[@]}"; do mv "$home/target/$output/$program" "$home/"; done
  rm -rf "$home/src" "$home/target"
fi
echo "$home/tidewater"
