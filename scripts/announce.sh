#!/usr/bin/env bash
# Prints what a make target is about to install, and how long it takes.
#
#   scripts/announce.sh DURATION SET...
#
# DURATION is a sentence. The sets are those of scripts/deps.sh.
set -euo pipefail

cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
echo "$1"
missing=$("$(dirname "$0")/deps.sh" --list "${@:2}" | paste -sd ' ')
echo "Packages to install: ${missing:-none}."

if [ -n "${ROCKSDB_LIB_DIR:-}" ] || compgen -G "$cache/rocksdb-*/lib/librocksdb.*" >/dev/null; then
  :
elif [ "${TIDEWATER_ROCKSDB:-}" != source ] && command -v micromamba mamba conda >/dev/null; then
  echo "RocksDB will be downloaded from conda-forge into $cache."
else
  echo "RocksDB will be compiled into $cache, which adds 15 to 30 minutes on two cores."
  [ "${TIDEWATER_ROCKSDB:-}" = source ] || echo "With micromamba, mamba or conda on the PATH, it is downloaded instead."
fi
echo "The build goes to ${CARGO_TARGET_DIR:-$cache/target}, and later runs reuse it."
