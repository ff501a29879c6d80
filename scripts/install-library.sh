#!/usr/bin/env bash
# Installs the C library that was built together with a binary, with its header and its pkg-config file.
#
#   scripts/install-library.sh BINARY PREFIX
set -euo pipefail

binary=${1:?binary}
prefix=${2:?prefix}
root=$(cd "$(dirname "$0")/.." && pwd)

library=$(dirname "$binary")/deps/libtidewater_c.so
if [ ! -e "$library" ]; then
  echo "warning: the C library is not installed, because $library does not exist" >&2
  exit 0
fi

# Prepare the library beside its destination, so that running programs never see a partial file.
soname=$(patchelf --print-soname "$library")
partial=$prefix/lib/.$soname.partial
install -D -m 0755 "$library" "$partial"
strip --strip-debug "$partial"
# The build adds RocksDB's directory to the search path of everything that it links.
patchelf --remove-rpath "$partial"
mv "$partial" "$prefix/lib/$soname"
ln -sf "$soname" "$prefix/lib/libtidewater.so"

install -D -m 0644 -t "$prefix/include" "$root/client/c/include/tidewater.h"
version=$("$binary" version -o name)
sed "s/@VERSION@/$version/" "$root/client/c/tidewater.pc.in" |
  install -D -m 0644 /dev/stdin "$prefix/share/pkgconfig/tidewater.pc"
