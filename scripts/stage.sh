#!/usr/bin/env bash
# Lays out the files that all packages share.
#
#   scripts/stage.sh BINARY ROOT UNIT_DIRECTORY
set -euo pipefail

binary=${1:?binary}
stage=${2:?root directory}
units=${3:?directory of the systemd units, such as /usr/lib/systemd/system}
root=$(cd "$(dirname "$0")/.." && pwd)
umask 022
install -d -m 0755 "$stage"

"$root/scripts/install.sh" "$binary" "$stage/usr"
"$root/scripts/install-hook.sh" /usr "$stage"
gzip -9n "$stage"/usr/share/man/man1/*.1
install -D -m 0644 -t "$stage$units" "$root"/packaging/systemd/*
install -D -m 0644 -t "$stage/etc/tidewater" "$root"/packaging/config/*
# They hold the credentials of the repository. systemd reads them as root.
chmod 0600 "$stage"/etc/tidewater/backup*.env
install -d "$stage/etc/tidewater/programs"
