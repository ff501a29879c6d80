#!/usr/bin/env bash
# Builds the container image around built binaries, without Docker, and prints the archive's path.
#
#   scripts/image.sh BINARY_DIRECTORY ARCHIVE [NAME:TAG]
#
# The default name is the Helm chart's. The tools and libraries in the image are those of this machine.
set -euo pipefail

binaries=${1:?directory with tidewater and tidewater-csi}
archive=${2:?archive}
scripts=$(cd "$(dirname "$0")" && pwd)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022
chmod 0755 "$stage"

"$scripts/copy-programs.sh" "$stage" /usr/bin "$binaries"/{tidewater,tidewater-csi}
strip --strip-debug "$stage"/usr/bin/* "$stage"/usr/lib/*.so*
for binary in "$stage"/usr/bin/*; do patchelf --remove-rpath "$binary"; done

file_system_tools=(mount umount findmnt blkid blockdev losetup mkfs.ext4 e2fsck resize2fs mkfs.xfs xfs_growfs xfs_repair)
# For the chart's scripts, and for `kubectl exec` and `kubectl cp --retries`.
shell_tools=(sh cat date df ln ls mkdir mv rm sha256sum sleep tail tar curl jq)
"$scripts/copy-programs.sh" "$stage" /usr/bin "${file_system_tools[@]}" "${shell_tools[@]}"

install -m 0644 /etc/mke2fs.conf "$stage/etc/"
# For backups to S3. Debian's own authorities, without those that were added to this machine.
awk 1 /usr/share/ca-certificates/mozilla/*.crt | install -D -m 0644 /dev/stdin "$stage/etc/ssl/certs/ca-certificates.crt"
ln -s ../proc/self/mounts "$stage/etc/mtab"
printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/:/bin/sh >"$stage/etc/passwd"
printf '%s\n' root:x:0: nobody:x:65534: >"$stage/etc/group"
install -D -m 0644 -t "$stage/usr/share/doc/tidewater" "$scripts"/../LICENSE-* \
  "$scripts/../cli/src/console/assets/vendor/uPlot.LICENSE"

name=${3:-localhost/tidewater:$("$binaries/tidewater" version -o name)}
"$scripts/pack-image.sh" "$stage" "$name" "$archive" '["tidewater", "--help"]'
echo "built the image $name" >&2
echo "$archive"
