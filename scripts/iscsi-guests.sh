#!/usr/bin/env bash
# Runs open-iscsi with multipath, and iPXE, against two iSCSI hosts with floating addresses. Needs root.
#
#   scripts/iscsi-guests.sh TIDEWATER [linux|ipxe]...
#
# The configurations and the initiator's commands come from docs/guides/iscsi.md. Everything runs in a private network:
# the cluster at .1, the floating address at .10, the hosts at .11 and .12, and the guest at .20, in two subnets.
set -Eeuo pipefail
scripts=$(cd "$(dirname "$0")" && pwd)
if [ "${1:-}" != --isolated ]; then
  binary=$(readlink -f "${1:?path of the tidewater binary}")
  command -v mmdebstrap >/dev/null || "$scripts/deps.sh" container
  qemu=$("$scripts/unpack-packages.sh" qemu qemu-system-x86)
  keepalived=$("$scripts/unpack-packages.sh" keepalived keepalived)
  image=$("$scripts/debian-image.sh" udev,kmod,iproute2,open-iscsi,multipath-tools,sg3-utils,e2fsprogs,tiny-initramfs,linux-image-cloud-amd64)
  work=$(mktemp -d "$(dirname "$image")/guest.XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
  shift
  [ $# -gt 0 ] || set -- linux ipxe
  export binary qemu keepalived image work
  # All processes end with the PID namespace.
  unshare --net --pid --fork --kill-child --mount-proc "$0" --isolated "$@"
  exit
fi
shift
cd "${work:?}"
mount -t tmpfs run /run
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail -n 30 host-*.log' ERR
export TIDEWATER_ENDPOINT=10.0.1.1:7400 TIDEWATER_ALLOW_PLAINTEXT=1 TIDEWATER_META_NODES_DIR=
declare -A portal_pid

tidewater() { "$binary" --timeout 2m "$@"; }
# guide LANGUAGE: the guide's code block in that language.
guide() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$scripts/../docs/guides/iscsi.md" | sed '1d;$d'; }
field() { sed -n "s/^$1  *//p"; }
await() {
  local deadline=$((SECONDS + 120))
  until "$@" &>await.log; do
    ((SECONDS < deadline)) || { cat await.log && false; }
    sleep 0.5
  done
}
has_standby() { tidewater iscsi show "$1" | grep ' standby '; }
floats_at() { ip -n "$1" address | grep -F 10.0.1.10/; }
floats() { floats_at 11 || floats_at 12; }

start_portal() {
  ip netns exec "$1" "$binary" iscsi run --instance "$1" --listen=10.0.{1,2}."$1" --floating=10.0.{1,2}.10 &>>"host-$1.log" &
  portal_pid[$1]=$!
  disown
}

set_up() {
  local host
  ip link set lo up
  ip link add br0 up type bridge
  ip address add 10.0.1.1/24 dev br0
  ip tuntap add tap0 mode tap
  ip link set tap0 master br0 up
  printf '[journal]\nsize = "64MiB"\n' >chunkserver.toml
  "$binary" meta run --id 1 --data-dir meta --listen 10.0.1.1:7400 &>meta.log &
  "$binary" chunkserver run -c chunkserver.toml --data-dir chunks --meta 10.0.1.1:7400 --listen 10.0.1.1:7410 --shard-listen 10.0.1.1:7411 &>chunks.log &
  await tidewater cluster init --node 1=10.0.1.1:7400
  guide conf | sed 's|^ *10.0.1.10/24|&\n10.0.2.10/24|' >keepalived.conf
  for host in 11 12; do
    ip netns add $host
    ip link add "host$host" up master br0 type veth peer eth1 netns $host
    ip -n $host -batch - <<<"link set lo up
      link set eth1 up
      address add 10.0.1.$host/24 dev eth1
      address add 10.0.2.$host/24 dev eth1"
    start_portal $host
    ip netns exec $host env LD_LIBRARY_PATH="${keepalived:?}/usr/lib/x86_64-linux-gnu:$keepalived/lib/x86_64-linux-gnu" \
      "$keepalived/usr/sbin/keepalived" --dont-fork --log-console --vrrp --use-file "$work/keepalived.conf" \
      --pid "/run/keepalived-$host" --vrrp_pid "/run/vrrp-$host" &>"host-$host-keepalived.log" &
  done
  await floats
}

# Makes one host hold both the target and the floating address, and then cuts its power: no connection is reset.
cut_power() {
  local host=11
  floats_at 11 >/dev/null || host=12
  await has_standby "$1"
  [ "$(tidewater iscsi show "$1" | field active)" = $host ] || tidewater program switchover "iscsi/$1" >/dev/null
  sleep 5
  ip link set "host$host" down
  kill -KILL "${portal_pid[$host]}"
  sleep 25
  ip link set "host$host" up
  start_portal $host
  await has_standby "$1"
}

# Kills only the process that has the floating address, which must then move although its host is up.
kill_portal() {
  local host=11 other=12
  floats_at 11 >/dev/null || host=12 other=11
  kill -KILL "${portal_pid[$host]}"
  await floats_at $other
  sleep 10
  start_portal $host
  await has_standby "$1"
}

# boot TARGET QEMU_OPTION...: runs a guest, and carries out each order that it prints. A key press acknowledges the order.
boot() {
  local target=$1 line
  shift
  mkfifo "$target.keys"
  exec 3<>"$target.keys"
  while IFS= read -r line; do
    line=${line%$'\r'}
    echo "$line"
    case $line in
      *'order: cut power') cut_power "$target" ;;
      *'order: kill the portal') kill_portal "$target" ;;
      *'order: switch over') await has_standby "$target" && tidewater program switchover "iscsi/$target" >/dev/null ;;
      *'order: grow') tidewater volume resize "$target" 256MiB >/dev/null ;;
      *'order: wait') sleep 15 ;;
      *'guest passed') touch "$target.passed" && continue ;;
      *) continue ;;
    esac
    echo >&3
  done < <(LD_LIBRARY_PATH=${qemu:?}/usr/lib/x86_64-linux-gnu:$qemu/lib/x86_64-linux-gnu QEMU_MODULE_DIR=$qemu/usr/lib/x86_64-linux-gnu/qemu \
    timeout --foreground 800 "$qemu/usr/bin/qemu-system-x86_64" -L "$qemu/usr/share/qemu" -L "$qemu/usr/share/seabios" \
    -accel tcg -cpu max -m 1024 -nodefaults -display none -serial stdio -no-reboot "$@" <&3)
  [ -e "$target.passed" ]
}

run_linux() {
  await tidewater volume create linux --size 128MiB --replicas 1
  tidewater iscsi create linux linux --shared
  tidewater iscsi allow linux iqn.2000-01.test:linux >allowed
  field secret <allowed >secret.txt
  tidewater iscsi allow linux iqn.2000-01.test:rival --user "$(field user <allowed)" --secret-file secret.txt >/dev/null
  mkdir root
  tar -xf "${image:?}" --numeric-owner -C root
  printf '%s\n' "TARGET=$(field target <allowed | head -n 1)" "CHAP_USER=$(field user <allowed)" "SECRET=$(<secret.txt)" >root/root/settings
  guide bash >root/root/log-in.sh
  guide multipath >root/etc/multipath.conf
  echo InitiatorName=iqn.2000-01.test:linux >root/etc/iscsi/initiatorname.iscsi
  install "$scripts/iscsi-guest-steps.sh" root/root/steps.sh
  cat >root/etc/systemd/system/steps.service <<UNIT
[Unit]
After=multi-user.target
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate

[Service]
Type=oneshot
EnvironmentFile=/root/settings
ExecStart=/root/steps.sh
StandardInput=tty
StandardOutput=tty
TTYPath=/dev/ttyS0
UNIT
  systemctl --quiet --root=root add-wants multi-user.target steps.service
  systemctl --quiet --root=root mask serial-getty@ttyS0.service
  mkfs.ext4 -q -d root system 2G
  await has_standby linux
  boot linux -drive file=system,format=raw,if=none,id=system,cache=unsafe -device nvme,drive=system,serial=system \
    -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile= \
    -kernel root/boot/vmlinuz-* -append 'console=ttyS0 quiet panic=-1 no_timer_check root=/dev/nvme0n1 rw rootwait net.ifnames=0 tidewater.iscsi'
}

run_ipxe() {
  as --32 -o sector.o "$scripts/iscsi-boot-sector.s"
  ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o disk.raw sector.o
  # The BIOS needs at least one cylinder.
  truncate -s 16MiB disk.raw
  await tidewater volume import disk.raw ipxe --replicas 1
  tidewater iscsi create ipxe ipxe
  tidewater iscsi allow ipxe iqn.2000-01.test:ipxe >allowed
  mkdir tftp
  guide ipxe | sed "s/INITIATOR\|USER/iqn.2000-01.test:ipxe/; s/SECRET/$(field secret <allowed)/; s/TARGET/$(field target <allowed | head -n 1)/" >tftp/boot.ipxe
  await has_standby ipxe
  # The login must be redirected.
  floats_at "$(tidewater iscsi show ipxe | field active)" >/dev/null && tidewater program switchover iscsi/ipxe >/dev/null
  boot ipxe -boot n,reboot-timeout=0 -netdev user,id=net,net=10.0.9.0/24,tftp=tftp,bootfile=boot.ipxe \
    -device "e1000,netdev=net,romfile=$qemu/usr/lib/ipxe/qemu/pxe-e1000.rom"
}

set_up
for guest in "$@"; do "run_$guest"; done
echo "PASS in $SECONDS s"
