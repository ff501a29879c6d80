#!/usr/bin/env bash
# Checks that the C header matches its Rust sources, and compiles the C programs with warnings as errors.
#
#   scripts/lint-libraries.sh [--write]
#
# With --write, regenerates the header first. `scripts/deps.sh cbindgen` installs the generator.
set -euo pipefail
cd "$(dirname "$0")/../client/c"
cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
PATH=$cache/cbindgen/usr/bin:$PATH
header=include/tidewater.h

# Given a file instead of a crate, cbindgen does not run Cargo.
generate() { cbindgen --quiet --config cbindgen.toml src/lib.rs; }

if [ "${1:-}" = --write ]; then
  generated=$(generate)
  echo "$generated" >$header
elif ! command -v cbindgen >/dev/null; then
  echo "cbindgen is not installed: the C header is not compared with its sources"
elif ! generate | diff -u $header -; then
  echo "error: client/c/$header is out of date; run scripts/lint-libraries.sh --write" >&2
  exit 1
fi

strict=(-Wall -Wextra -Wpedantic -Werror -fsyntax-only -Iinclude)
cc -std=c99 "${strict[@]}" $header
c++ -x c++ -std=c++11 "${strict[@]}" $header
cc -std=gnu11 "${strict[@]}" examples/*.c tests/*.c ../../benches/*.c
