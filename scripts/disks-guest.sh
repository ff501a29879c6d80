#!/usr/bin/env bash
# Boots Debian with systemd and the package in QEMU, and sets it up on two blank NVMe disks. Needs root.
#
#   scripts/disks-guest.sh TIDEWATER
#
# The second boot swaps the disks and gives one a SMART warning, and the third lacks one and replaces it.
set -euo pipefail
binary=${1:?path of the tidewater binary}
scripts=$(cd "$(dirname "$0")" && pwd)
command -v mmdebstrap >/dev/null || "$scripts/deps.sh" container
qemu=$("$scripts/unpack-packages.sh" qemu qemu-system-x86)
image=$("$scripts/debian-image.sh" adduser,procps,xfsprogs,udev,kmod,smartmontools,tiny-initramfs,linux-image-cloud-amd64)
work=$(mktemp -d "$(dirname "$image")/guest.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

root=$work/root
mkdir "$root"
tar -xf "$image" --numeric-owner -C "$root"
package=$("$scripts/deb.sh" "$binary" "$root/tmp" -Znone)
chroot "$root" dpkg --install "${package#"$root"}"
rm "$package"
echo node1 >"$root/etc/hostname"
printf '[journal]\nsize = "64MiB"\n' >>"$root/etc/tidewater/chunkserver.toml"
install "$scripts/disks-guest-steps.sh" "$root/root/steps.sh"
cat >"$root/etc/systemd/system/steps.service" <<UNIT
[Unit]
After=multi-user.target
SuccessAction=poweroff
FailureAction=poweroff

[Service]
Type=oneshot
ExecStart=/root/steps.sh
StandardOutput=tty
TTYPath=/dev/ttyS0
UNIT
systemctl --quiet --root="$root" add-wants multi-user.target steps.service
systemctl --quiet --root="$root" mask serial-getty@ttyS0.service
mkfs.ext4 -q -d "$root" "$work/system" 4G
truncate -s 2G "$work"/{first,second,spare}

# boot STEP DISK...: the kernel numbers the disks in this order, after the system disk.
boot() {
  local step=$1 disk warning drives=()
  shift
  for disk in system "$@"; do
    warning=0
    [ "$step $disk" != "check_swapped second" ] || warning=4
    drives+=(-drive "file=$work/$disk,format=raw,if=none,id=$disk,cache=unsafe,discard=unmap" -device "nvme,drive=$disk,serial=$disk,id=nvme-$disk,smart_critical_warning=$warning")
  done
  LD_LIBRARY_PATH=$qemu/usr/lib/x86_64-linux-gnu:$qemu/lib/x86_64-linux-gnu QEMU_MODULE_DIR=$qemu/usr/lib/x86_64-linux-gnu/qemu \
    timeout --foreground 900 setpriv --pdeathsig KILL "$qemu/usr/bin/qemu-system-x86_64" -L "$qemu/usr/share/qemu" -L "$qemu/usr/share/seabios" \
    -accel tcg -cpu max -m 2048 -nodefaults -display none -serial stdio -no-reboot "${drives[@]}" \
    -kernel "$root"/boot/vmlinuz-* -append "console=ttyS0 quiet panic=-1 root=/dev/nvme0n1 rw rootwait tidewater.step=$step" </dev/null |
    tee "$work/console"
  grep -q "^passed: $step" "$work/console"
}

boot set_up first second
boot check_swapped second first
boot replace_missing first spare
echo "PASS in $SECONDS s"
