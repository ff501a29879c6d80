#!/bin/sh
# Stops the services on removal. An upgrade leaves them running, so that they can be restarted one at a time.
# Data and the service account are never deleted.
set -e
# dpkg passes an action, and RPM the number of versions that will remain.
case $1 in
  remove | 0) ;;
  *) exit 0 ;;
esac

# A mount would hang without the local servers, and only the binary can release it. A broken binary must not block removal.
if devices=$(tidewater volume device list -o name) && [ -n "$devices" ]; then
  echo "error: cannot remove tidewater while this machine uses volumes; unmount or detach them first:" >&2
  tidewater volume device list >&2
  exit 1
fi

# refuse_with_clients UNIT STATE_DIRECTORY. A gateway's records also list the idle guests that have yet to reconnect.
refuse_with_clients() {
  systemctl is-active --quiet "$1" || return 0
  exports=$(find "$2" -maxdepth 4 -path '*/gateway-*/*.json' \
    -exec sed -n 's/.*"export":"\([^"]*\)".*"is_stale":false}.*/  \1/p' {} +) || true
  [ -n "$exports" ] || return 0
  echo "error: cannot remove tidewater while these exports have clients; stop the clients or $1 first:" >&2
  echo "$exports" >&2
  exit 1
}

if [ -d /run/systemd/system ]; then
  refuse_with_clients tidewater-gateway.service /var/lib/tidewater-gateway
  refuse_with_clients tidewater.service /var/lib/tidewater/local
  systemctl stop --quiet 'tidewater-agent@*.service' 'tidewater-redirector@*.service' || true
  systemctl stop --quiet 'tidewater-restore@*.service' || true
  systemctl disable --quiet 'tidewater-restore@.service' || true
  systemctl disable --quiet 'tidewater-agent@.service' 'tidewater-redirector@.service' || true
  systemctl stop --quiet 'tidewater-backup@*.timer' 'tidewater-backup*@*.service' || true
  systemctl disable --quiet 'tidewater-backup@.timer' || true
  for unit in tidewater-backup-schedule tidewater-console tidewater-iscsi tidewater-gateway tidewater-chunkserver tidewater-meta tidewater; do
    systemctl disable --quiet --now "$unit.service" || true
  done
fi
