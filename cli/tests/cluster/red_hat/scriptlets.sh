#!/usr/bin/env bash
# Installs, upgrades and removes the RPM and then the archive in a scratch root: an overlay of this machine's root, whose
# changes stay in memory. A recorder stands in for systemctl. The cluster must have a volume `v`.
#
#   scriptlets.sh RPM ARCHIVE
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
if [ "${SCRATCH_NAMESPACE:-}" != 1 ]; then SCRATCH_NAMESPACE=1 exec unshare --mount --propagation private bash "$0" "$@"; fi

package=$1
root=$PWD/root
mkdir layers "$root"
mount -t tmpfs layers layers
mkdir layers/{upper,work}
mount -t overlay -o "lowerdir=/,upperdir=$PWD/layers/upper,workdir=$PWD/layers/work" scratch "$root"
mount -t tmpfs run "$root/run"
mkdir -p "$root"/run/{systemd/system,tidewater-mounts,archive}
for directory in /dev /proc /sys /run/tidewater-mounts; do mount --rbind $directory "$root$directory"; done
tar --extract --strip-components=1 --file "$2" --directory "$root/run/archive"
# This machine may have Tidewater or RPMs of its own.
rm -rf "$root"/{etc,usr/lib,usr/share,usr/share/doc,var/lib}/tidewater "$root/usr/bin/tidewater"
rm -f "$root/usr/bin/systemctl"
install /dev/stdin "$root/usr/bin/systemctl" <<'END'
#!/bin/sh
echo "$*" >>/run/calls
END

inside() { chroot "$root" env -u LD_LIBRARY_PATH PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"; }
not() { if "$@"; then return 1; fi; }
only_reloaded() { [ "$(sort -u "$root/run/calls")" = daemon-reload ]; }
# Debian has none of the packages that the RPM requires.
rpm_() { rpm --root "$root" --dbpath /run/rpm --nodeps "$@"; }

rpm_install() { rpm_ --install "$package"; }
# Replacing a package runs the same scriptlets, with the same arguments, as an upgrade.
rpm_upgrade() { rpm_ --reinstall "$package"; }
rpm_remove() { rpm_ --erase tidewater; }
tar_install() { inside /run/archive/install.sh; }
tar_upgrade() { tar_install; }
tar_remove() { inside /run/archive/install.sh --remove; }

check_installation() {
  : >"$root/run/calls"
  "$1_install"
  only_reloaded
  inside tidewater version
  inside getent group tidewater-nbd
  [ -e "$root$(inside pkg-config --variable libdir tidewater)/libtidewater.so" ]
  [ "$1" = rpm ] || inside ldconfig -p | grep -F libtidewater.so.0
  [ "$(inside stat -c '%U:%G %a' /etc/tidewater/{tls,backup.env} /var/lib/tidewater-meta-nodes | xargs)" = \
    'root:tidewater 750 root:root 600 tidewater:tidewater 755' ]
  [ -L "$root/usr/sbin/mount.tidewater" ]
  grep -x LimitMEMLOCK=infinity "$root"/usr/lib/systemd/system/tidewater{,-gateway,-chunkserver}.service
}

# The device is in use, which must not hinder an upgrade.
check_upgrade() {
  "$1_upgrade"
  only_reloaded
  grep -x '# edited' "$root/etc/tidewater/chunkserver.toml"
}

check_refusal() {
  not "$1_remove" 2>refusal
  grep "$2" refusal
  [ -x "$root/usr/bin/tidewater" ]
  not grep -E 'stop|disable' "$root/run/calls"
}

check_removal() {
  "$1_remove"
  grep -x 'disable --quiet --now tidewater-chunkserver.service' "$root/run/calls"
  for path in bin/tidewater lib/tidewater lib/systemd/system/tidewater.service; do [ ! -e "$root/usr/$path" ]; done
  grep -x '# edited' "$root/etc/tidewater/chunkserver.toml"
  [ -e "$root/var/lib/tidewater/data" ]
  inside id tidewater
}

clients=$root/var/lib/tidewater-gateway/gateway-1
mkdir -p "$root/var/lib/tidewater" "$clients"
touch "$root/var/lib/tidewater/data"
for kind in rpm tar; do
  check_installation $kind
  if [ $kind = rpm ]; then
    echo '# edited' >>"$root/etc/tidewater/chunkserver.toml"
    not tar_install
  fi
  tidewater volume device attach v --driver fuse --timeout 1m --link "$PWD/device"
  check_upgrade $kind
  check_refusal $kind 'this machine uses volumes'
  tidewater volume device detach "$PWD/device" --timeout 1m
  echo '{"export":"guest","is_stale":false}' >"$clients/1.json"
  check_refusal $kind 'these exports have clients'
  rm "$clients/1.json"
  check_removal $kind
done
