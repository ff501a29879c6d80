#!/usr/bin/env bash
# Unpacks Debian packages and their missing dependencies into the cache, once, and prints the directory.
#
#   scripts/unpack-packages.sh NAME PACKAGE...
#
# Tests get QEMU and libvirt this way, because installing them can remove a newer qemu-utils and start services.
set -euo pipefail
directory="${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}/$1"
shift
mkdir -p "$directory"
exec 9<"$directory"
flock 9

if [ ! -e "$directory/complete" ]; then
  echo "unpacking into $directory: $*" >&2
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  plan=$(apt-get install -s --no-install-recommends "$@")
  mapfile -t missing < <(sed -n 's/^Inst \([^ ]*\) [^(]*(\([^ ]*\) .*/\1=\2/p' <<<"$plan")
  (cd "$work" && apt-get download -qq "$@" "${missing[@]}" >&2)
  for package in "$work"/*.deb; do dpkg -x "$package" "$directory"; done
  touch "$directory/complete"
fi
echo "$directory"
