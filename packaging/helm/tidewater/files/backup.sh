#!/bin/sh
# backup.sh KIND: backs up the metadata into /backups, and then deletes all but the newest KEEP backups of that kind.
set -eu
: "${KEEP:?}" "${NODE_NAME:?}"

file=/backups/$1-$(date -u +%Y%m%dT%H%M%SZ)
tidewater --timeout 5m cluster backup "$file" >/dev/null
echo "wrote $file on $NODE_NAME"
set -- "/backups/$1"-*Z
while [ $# -gt "$KEEP" ]; do
  rm -f "$1"
  shift
done
