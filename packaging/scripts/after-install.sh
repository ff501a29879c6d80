#!/bin/sh
# Creates the service account. No service is enabled, because each machine runs only some of the roles.
set -e
# dpkg passes an action, and RPM the number of installed versions.
case $1 in
  configure | [1-9]*) ;;
  *) exit 0 ;;
esac

# The clients of the gateway's socket get a group of their own, because the group tidewater can read the TLS keys.
for group in tidewater tidewater-nbd; do
  getent group $group >/dev/null || groupadd --system $group
done
if ! getent passwd tidewater >/dev/null; then
  useradd --system --gid tidewater --no-create-home --home-dir /var/lib/tidewater --shell /usr/sbin/nologin tidewater
fi
if [ ! -d /etc/tidewater/tls ]; then
  install -d -m 0750 -o root -g tidewater /etc/tidewater/tls
fi
# Services record the current meta nodes here, for the host's commands, timers and mounts.
install -d -m 0755 -o tidewater -g tidewater /var/lib/tidewater-meta-nodes
if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi
