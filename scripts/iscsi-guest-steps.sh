#!/usr/bin/env bash
# The steps of the Linux guest of iscsi-guests.sh.
set -Eeuo pipefail
if ! grep -qw tidewater.iscsi /proc/cmdline; then
  echo "error: this script formats disks; run scripts/iscsi-guests.sh instead" >&2
  exit 1
fi
trap 'echo "line $LINENO failed: $BASH_COMMAND"; journalctl --no-pager -b -n 60; multipath -ll' ERR
cd /root

await() {
  local deadline=$((SECONDS + 120))
  until "$@" &>await.log; do
    ((SECONDS < deadline)) || { cat await.log && false; }
    sleep 1
  done
}
# Asks the script outside the guest for a fault, and waits until it is over.
order() {
  echo "order: $*"
  read -r
}
has_two_paths() { [ "$(multipath -ll | grep -c 'active ready running')" = 2 ]; }
has_size() { [ "$(blockdev --getsize64 "$1")" = "$2" ]; }

# Appends synced blocks to a file on the disk and to a copy, and prints the longest write.
keep_writing() {
  local began longest=0 took
  until [ -e stop ]; do
    head -c 16K /dev/urandom | tee -a expected >block
    began=${EPOCHREALTIME/./}
    dd if=block of=/mnt/file bs=16K oflag=append,sync conv=notrunc status=none
    took=$((${EPOCHREALTIME/./} - began))
    longest=$((took > longest ? took : longest))
    sleep 0.1
  done
  echo "longest write during '$*': $((longest / 1000)) ms"
}

write_through() {
  keep_writing "$@" &
  order "$@"
  await has_two_paths
  touch stop
  wait $!
  rm stop
}

check_failovers() {
  mkfs.ext4 -q "$disk"
  mount -o errors=panic "$disk" /mnt
  write_through cut power
  write_through kill the portal
  # Both faults leave the target on the host with the floating address, so only this step causes redirections.
  write_through switch over
  fstrim /mnt
  umount /mnt
  e2fsck -fn "$disk"
  mount "$disk" /mnt
  cmp expected /mnt/file
  umount /mnt
  # Each session was redirected within its own subnet.
  iscsiadm -m session -P 1 | grep 'Current Portal' | tee portals
  grep -q ' 10\.0\.1\.1[12]:' portals
  grep -q ' 10\.0\.2\.1[12]:' portals
}

rescan_has_grown() { iscsiadm -m session --rescan && has_size /dev/sda $((256 << 20)); }

# Repeats a command that a unit attention has interrupted.
reserve_out() { await sg_persist --no-inquiry --out --prout-type=5 "$@"; }
writes() { sg_dd if=/dev/zero of="$1" bs=512 count=8 seek=400000 blk_sgio=1; }
# sg3_utils exits with code 24 for a reservation conflict.
conflicts() { sg_raw --send=512 --infile=/dev/zero "$1" 2a 0 0 7 0 0 0 0 1 0 || [ $? = 24 ] && ! writes "$1"; }

check_preemption() {
  local rival=/dev/sdc
  systemctl stop multipathd.socket multipathd
  multipath -F
  iscsiadm -m iface -I rival -o new
  iscsiadm -m iface -I rival -o update -n iface.initiatorname -v iqn.2000-01.test:rival
  iscsiadm -m node -T "$TARGET" -p 10.0.1.10:3260,1 -I rival -o new
  sed -n '/auth/s/-m node/& -I rival/p' log-in.sh | bash -e
  iscsiadm -m node -T "$TARGET" -I rival --login
  await test -b $rival
  reserve_out --register-ignore --param-sark=2 $rival
  reserve_out --reserve --param-rk=2 $rival
  await writes $rival
  reserve_out --register-ignore --param-sark=1 /dev/sda
  reserve_out --preempt-abort --param-rk=1 --param-sark=2 /dev/sda
  await conflicts $rival
  order cut power
  await writes /dev/sda
  await conflicts $rival
  reserve_out --register-ignore --param-sark=2 $rival
  await writes $rival
}

await ip link set eth0 up
ip address add 10.0.1.20/24 dev eth0
ip address add 10.0.2.20/24 dev eth0
bash -e log-in.sh
await has_two_paths
multipath -ll
disk=/dev/mapper/$(multipath -l -v 1)
check_failovers
order grow
await rescan_has_grown
check_preemption
echo "guest passed"
