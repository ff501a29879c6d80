#!/usr/bin/env bash
# Builds a Debian package around a built binary and prints its path.
#
#   scripts/deb.sh BINARY OUTPUT_DIRECTORY [DPKG_DEB_OPTION...]
set -euo pipefail

binary=${1:?binary}
output=${2:?output directory}
shift 2
root=$(cd "$(dirname "$0")/.." && pwd)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022

"$root/scripts/stage.sh" "$binary" "$stage" /lib/systemd/system
cat "$root/LICENSE-MIT" >"$stage/usr/share/doc/tidewater/copyright"
install -D -m 0755 "$root/packaging/scripts/after-install.sh" "$stage/DEBIAN/postinst"
install -m 0755 "$root/packaging/scripts/before-removal.sh" "$stage/DEBIAN/prerm"
(cd "$stage" && find etc -type f -printf '/%p\n' | sort) >"$stage/DEBIAN/conffiles"

version=$("$binary" version -o name)
architecture=$(dpkg --print-architecture)
libc=$(getconf GNU_LIBC_VERSION)
cat >"$stage/DEBIAN/control" <<CONTROL
Package: tidewater
Version: $version
Architecture: $architecture
Maintainer: ${DEBFULLNAME:-Tidewater maintainers} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk "$stage" | cut -f 1)
Depends: libc6 (>= ${libc#glibc }), libgcc-s1, libstdc++6, passwd, procps, util-linux, xfsprogs
Suggests: e2fsprogs, fuse3, libnbd-bin, nbd-client, qemu-utils, smartmontools, bzip2, xz-utils, zstd
Section: admin
Priority: optional
Description: distributed block store that moves data before the load arrives
 Tidewater serves replicated, thin-provisioned volumes over NBD or through a
 client library. It forecasts their load and migrates them ahead of a peak.
CONTROL

mkdir -p "$output"
package=$output/tidewater_${version}_$architecture.deb
dpkg-deb --root-owner-group "$@" --build "$stage" "$package" >&2
echo "$package"
