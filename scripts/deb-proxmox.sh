#!/usr/bin/env bash
# Builds the Debian package of the Proxmox VE plugin, and prints its path.
#
#   scripts/deb-proxmox.sh BINARY OUTPUT_DIRECTORY
#
# The package has the version of BINARY, and depends on that of tidewater.
set -euo pipefail

version=$("${1:?binary}" version -o name)
output=${2:?output directory}
root=$(cd "$(dirname "$0")/.." && pwd)
files=$root/packaging/proxmox
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022
chmod 0755 "$stage"

(cd "$files/lib" && find . -name '*.pm' -exec install -D -m 0644 {} "$stage/usr/share/perl5/{}" \;)
install -D -m 0755 "$files/lvm-filter.sh" "$stage/usr/libexec/tidewater-proxmox/lvm-filter"
install -D -m 0644 /dev/stdin "$stage/usr/lib/modules-load.d/tidewater-proxmox.conf" <<<nbd
for unit in pve-guests pve-ha-lrm; do
  install -D -m 0644 "$files/guests.conf" "$stage/usr/lib/systemd/system/$unit.service.d/tidewater.conf"
done
install -D -m 0644 "$root/LICENSE-MIT" "$stage/usr/share/doc/tidewater-proxmox/copyright"
install -D -m 0755 -t "$stage/DEBIAN" "$files"/debian/{postinst,prerm}

cat >"$stage/DEBIAN/control" <<CONTROL
Package: tidewater-proxmox
Version: $version
Architecture: all
Maintainer: ${DEBFULLNAME:-Tidewater maintainers} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk "$stage" | cut -f 1)
Depends: libjson-perl, libjson-xs-perl, libpve-storage-perl (>= 9), perl (>= 5.36), tidewater (>= $version)
Section: admin
Priority: optional
Description: Tidewater storage plugin for Proxmox VE
 Stores the disks of virtual machines and containers in a Tidewater cluster,
 with snapshots, linked clones, live migration and restarts on other hosts.
CONTROL

mkdir -p "$output"
package=$output/tidewater-proxmox_${version}_all.deb
dpkg-deb --root-owner-group --build "$stage" "$package" >&2
echo "$package"
