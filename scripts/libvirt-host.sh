#!/usr/bin/env bash
# Runs a hypervisor for tests, as root: a system libvirt daemon with Tidewater's hook, and an unprivileged QEMU.
#
#   scripts/libvirt-host.sh TIDEWATER NAME
#
# The host has its own name, processes and system directories, and shares the network. Killing this process kills all
# of it. The directory ./NAME receives its logs, libvirt's socket, and `enter`, which runs a command on the host.
# The directory ./images is its /var/lib/libvirt/images.
set -euo pipefail
tidewater=$1 name=$2
scripts=$(dirname "$0")
home=$PWD/$name
tools=$("$scripts/unpack-packages.sh" libvirt libvirt-daemon libvirt-daemon-driver-qemu libvirt-clients qemu-system-x86)

if [ $$ != 1 ]; then
  mkdir -p "$home" images
  install /dev/stdin "$home/enter" <<ENTER
#!/bin/sh
exec nsenter --target $$ --mount --uts --pid=/proc/$$/ns/pid_for_children --wd env PATH=/usr/sbin:/usr/bin "\$@"
ENTER
  exec setpriv --pdeathsig KILL unshare --mount-proc --uts --pid --kill-child "$0" "$@"
fi

hostname "$name"
mount -t tmpfs -o mode=0755 run /run
# With the same boot id, a gateway would take the other host's guests for processes in a container on its own machine.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
for directory in /etc /usr /var/cache /var/lib /var/log; do
  layer=/run/layers$directory lower=$directory
  if [ "$directory" = /usr ]; then lower=$tools/usr:/usr; fi
  mkdir -p "$layer"/{upper,work}
  mount -t overlay -o "lowerdir=$lower,upperdir=$layer/upper,workdir=$layer/work" overlay "$directory"
done
if [ -d "$tools/lib" ]; then cp -a "$tools/lib/." /usr/lib/; fi
# Guests are emulated. If only root can use KVM, libvirt discards its cache and probes QEMU again at every step.
if [ -e /dev/kvm ]; then
  install -m 0 /dev/null /run/no-kvm
  mount --bind /run/no-kvm /dev/kvm
fi
# Hide the machine's own guests and settings.
for directory in /etc/{libvirt,tidewater} /var/{cache,lib}/libvirt /run/{drivers,tidewater}; do
  mount --mkdir -t tmpfs -o mode=0755 empty "$directory"
done
mount --mkdir --bind "$home" /var/log/libvirt
mount --mkdir --bind images /var/lib/libvirt/images
echo "127.0.0.1 localhost $name" >/etc/hosts

touch /usr/bin/tidewater
mount --bind "$tidewater" /usr/bin/tidewater
install "$scripts/../packaging/libvirt/tidewater-qemu" /usr/bin/
"$scripts/install-hook.sh" /usr
groupadd --system --force tidewater-nbd
getent passwd libvirt-qemu >/dev/null || useradd --system --user-group libvirt-qemu

cat >/etc/libvirt/libvirtd.conf <<CONF
host_uuid = "$(cat /proc/sys/kernel/random/uuid)"
auth_unix_rw = "none"
unix_sock_dir = "$home"
unix_sock_rw_perms = "0700"
CONF
echo "uri_default = \"qemu+unix:///system?socket=$home/libvirt-sock\"" >/etc/libvirt/libvirt.conf
cat >/etc/libvirt/qemu.conf <<CONF
cgroup_controllers = []
namespaces = []
remember_owner = 0
security_driver = "none"
stdio_handler = "file"
CONF
# The network drivers would change the machine's firewall.
ln -s /usr/lib/*/libvirt/connection-driver/libvirt_driver_qemu.so /run/drivers/
# The shell stays process 1, to reap QEMU.
env -i PATH=/usr/sbin:/usr/bin LIBVIRT_DRIVER_DIR=/run/drivers libvirtd &>"$home/libvirtd.log" &
wait
