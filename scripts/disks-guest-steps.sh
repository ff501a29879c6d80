#!/usr/bin/env bash
# The steps of disks-guest.sh. Each boot of its guest runs the one that the kernel's command line names.
set -Eeuo pipefail
step=$(sed -n 's/.* tidewater\.step=\([a-z_]*\).*/\1/p' /proc/cmdline)
if [ -z "$step" ]; then
  echo "error: this script formats disks; run scripts/disks-guest.sh instead" >&2
  exit 1
fi
trap 'echo "line $LINENO failed: $BASH_COMMAND"; journalctl --no-pager -b -n 60' ERR
cd /root

await() {
  local deadline=$((SECONDS + 300))
  until "$@" &>await.log; do
    ((SECONDS < deadline)) || { cat await.log && false; }
    sleep 1
  done
}
tidewater() { command tidewater "$@" --timeout 2m; }
disk() { readlink -f "/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_$1"; }
serves() { tidewater volume export "$1" - | cmp - image; }
# shows PATTERN COMMAND...: `health` fails if it has findings.
shows() { { tidewater "${@:2}" || true; } | grep -E "$1"; }
# refuses REASON ARGUMENT...
refuses() { ! tidewater device add "${@:2}" &>refusal && cat refusal && grep -q -- "$1" refusal; }

set_up() {
  tidewater setup --address 127.0.0.1 --disk "$(disk first)" --disk "$(disk second)"
  refuses 'in use' "$(disk system)"
  tidewater cluster set --default-replicas 1
  head -c 8M /dev/urandom >image
  tidewater volume import image v
  serves v
  await shows 'd1 .* node1 +good +0% +QEMU NVMe Ctrl +second +/srv/' device list
  tidewater device list
  disk first >name-of-first
}

check_swapped() {
  [ "$(disk second)" = "$(<name-of-first)" ]
  await serves v
  [ -d "$(findmnt -n -o TARGET "$(disk first)")/tidewater/chunkserver/journal" ]
  await shows 'DEVICE_FAILING .*degraded reliability.*serial number second.*device drain s1 d1' health
  tidewater device list | tee devices
  grep -E 'd0 .* good .* first ' devices
  tidewater device drain node1 d1 --wait
}

replace_missing() {
  local mount_point
  systemctl is-active multi-user.target tidewater-meta
  mount_point=$(sed -n 's|^path = "\(.*\)/tidewater"$|\1|p' /etc/tidewater/chunkserver.toml | tail -n 1)
  [ -z "$(ls -A "$mount_point")" ]

  refuses '--replace d1' "$(disk spare)"
  dmsetup create holder --table "0 2048 linear $(disk spare) 0"
  refuses 'part of /dev/dm-' "$(disk spare)" --replace d1 --yes
  dmsetup remove --retry holder
  tidewater device add "$(disk spare)" --replace d1 --yes
  systemctl restart tidewater-chunkserver
  await serves v
  tidewater device list | grep -w d2

  # Purging the package keeps the file systems and their data.
  dpkg --purge tidewater
  mount_point=$(findmnt -n -o TARGET "$(disk first)")
  systemctl is-enabled "$(systemd-escape --path --suffix=mount "$mount_point")"
  [ -d "$mount_point/tidewater/chunkserver/journal" ]
}

"$step"
echo "passed: $step"
