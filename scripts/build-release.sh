#!/usr/bin/env bash
# Builds the `tidewater` binary of the last release from git history, once, and prints its path.
# The build is unoptimised, because only compatibility tests use it.
set -euo pipefail

commit=a992f4f
root=$(cd "$(dirname "$0")/.." && pwd)
home=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}/release-$commit

if [ ! -x "$home/tidewater" ]; then
  echo "building commit $commit into $home" >&2
  mkdir -p "$home/src"
  git -C "$root" archive "$commit" | tar -x -C "$home/src"
  rocksdb=$("$root/scripts/rocksdb.sh")
  eval "$rocksdb"
  profile=(--config 'profile.dev.debug=false')
  for package in '"*"' tidewater-proto tidewater-meta tidewater-chunkserver; do
    profile+=(--config "profile.dev.package.$package.opt-level=0")
  done
  CARGO_TARGET_DIR=$home/target cargo build --quiet --locked "${profile[@]}" \
    --manifest-path "$home/src/Cargo.toml" --bin tidewater
  mv "$home/target/debug/tidewater" "$home/tidewater"
  rm -rf "$home/src" "$home/target"
fi
echo "$home/tidewater"
