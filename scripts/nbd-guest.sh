#!/usr/bin/env bash
# Boots a small Linux guest that has the kernel's NBD driver, and runs a script in it as process 1.
#
#   scripts/nbd-guest.sh TIDEWATER SCRIPT [QEMU_OPTION...]
#
# GUEST_KERNEL=6.12 selects that series instead of the distribution's default kernel.
# GUEST_CRYPT=1 adds cryptsetup and dm-crypt.
# GUEST_PROGRAM=FILE adds a static executable.
# GUEST_OUTPUT=DIR writes vmlinuz and an initramfs with only busybox to DIR, instead of booting.
#
# The guest has busybox, e2fsprogs and the given tidewater binary, and reaches the host's networks through QEMU's
# user-mode network. Its console is the standard output.
set -euo pipefail
tidewater=$1 script=$2
shift 2
cache=nbd-guest
package=linux-image-cloud-amd64
# A distribution whose default is that series has no package of its name.
if apt-cache show "linux-image-${GUEST_KERNEL:-default}-cloud-amd64" >/dev/null 2>&1; then
  package=linux-image-$GUEST_KERNEL-cloud-amd64 cache=$cache-$GUEST_KERNEL
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

kernel=$(apt-cache depends "$package" | awk '/Depends: linux-image/ { print $2 }')
tools=$("$(dirname "$0")/unpack-packages.sh" "$cache" "$kernel" busybox-static qemu-system-x86 qemu-system-data seabios)

root=$work/root
mkdir -p "$root"/{bin,dev,etc,proc,sys,tmp,modules}
busybox=$(find "$tools" -name busybox -type f -perm -u+x | head -n 1)
cp "$busybox" "$root/bin/busybox"
cp /etc/mke2fs.conf "$root/etc/"
cp "$script" "$root/script"
if [ -n "${GUEST_PROGRAM:-}" ]; then cp "$GUEST_PROGRAM" "$root/bin/"; fi
if [ -z "${GUEST_OUTPUT:-}" ]; then
  mapfile -t programs < <(PATH=$PATH:/usr/sbin:/sbin command -v mkfs.ext4 e2fsck resize2fs)
  for program in "$tidewater" "${programs[@]}"; do
    cp -L "$program" "$root/bin/"
    ldd "$program" | grep -o '/[^ ]*' | xargs -I {} cp -L --parents {} "$root"
  done
  strip "$root/bin/tidewater"
fi
modules=(virtio virtio_ring virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci failover net_failover virtio_net virtio_blk nbd inet_diag tcp_diag)
if [ -n "${GUEST_CRYPT:-}" ]; then
  modules+=(dm-mod dm-crypt xts ecb)
  crypt=$("$(dirname "$0")/unpack-packages.sh" cryptsetup cryptsetup-bin)
  cp "$(find "$crypt" -path '*/sbin/cryptsetup')" "$root/bin/"
  LD_LIBRARY_PATH=$crypt/usr/lib/x86_64-linux-gnu:$crypt/lib/x86_64-linux-gnu ldd "$root/bin/cryptsetup" |
    grep -o '/[^ ]*' | xargs cp -L -t "$root/lib/x86_64-linux-gnu"
fi
for module in "${modules[@]}"; do
  # A module that is not found is built into the kernel.
  find "$tools" -name "$module.ko*" -exec cp {} "$root/modules/" \;
done
find "$root/modules" -name '*.xz' -exec "$busybox" unxz {} \;
cat >"$root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc && mount -t sysfs sysfs /sys && mount -t devtmpfs dev /dev
# Repeated, because the dependencies between the modules differ between kernel versions.
for _ in 1 2 3 4; do for module in /modules/*.ko; do insmod \$module 2>/dev/null; done; done
ip link set lo up && ip link set eth0 up && ip addr add 10.0.2.15/24 dev eth0 && ip route add default via 10.0.2.2
sh -ex /script
poweroff -nf
INIT
chmod +x "$root/init"
(cd "$root" && find . | "$busybox" cpio -o -H newc) >"$work/initramfs"
if [ -n "${GUEST_OUTPUT:-}" ]; then
  install -D -m 0644 "$tools"/boot/vmlinuz-* "$GUEST_OUTPUT/vmlinuz"
  install -m 0644 "$work/initramfs" "$GUEST_OUTPUT/"
  exit 0
fi

export LD_LIBRARY_PATH=$tools/usr/lib/x86_64-linux-gnu:$tools/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR=$tools/usr/lib/x86_64-linux-gnu/qemu
# A test stops its guest by killing this process, so QEMU must die with it, and no clean-up can follow.
exec 3<"$work/initramfs"
rm -rf "$work"
exec timeout --foreground 900 setpriv --pdeathsig KILL \
  "$tools/usr/bin/qemu-system-x86_64" -L "$tools/usr/share/qemu" -L "$tools/usr/share/seabios" \
  -accel tcg -cpu max -m 1536 -nodefaults -display none -serial stdio -no-reboot \
  -netdev user,id=net -device virtio-net-pci,netdev=net,romfile= \
  -kernel "$(find "$tools/boot" -name 'vmlinuz-*')" -initrd /dev/fd/3 -append 'console=ttyS0 quiet panic=-1' "$@"
