#!/usr/bin/env bash
# Builds an RPM for Red Hat 9 and a tar archive of the same files around a built binary, and prints their paths.
#
#   scripts/rpm.sh BINARY OUTPUT_DIRECTORY [GZIP_LEVEL]
set -euo pipefail
shopt -s nullglob

binary=${1:?binary}
output=$(realpath -m "${2:?output directory}")
level=${3:-6}
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

version=$("$binary" version -o name)
architecture=$(uname -m)
name=tidewater-$version-$architecture
stage=$work/$name/root
"$root/scripts/stage.sh" "$binary" "$stage" /usr/lib/systemd/system
"$root/scripts/check-symbols.sh" "$stage/usr/bin/tidewater" "$stage"/usr/lib/tidewater/* "$stage"/usr/lib/libtidewater.so.*
mv "$stage"/usr/share/zsh/{vendor-completions,site-functions}

mkdir -p "$output"
install -m 0755 -t "$work/$name" "$root/packaging/tar/install.sh"
install -D -m 0755 -t "$work/$name/scripts" "$root"/packaging/scripts/*.sh
tar --create --directory "$work" --owner 0 --group 0 --sort name "$name" | gzip -n "-$level" >"$output/$name.tar.gz"

# Red Hat keeps 64-bit libraries in lib64. The archive's stay in lib, which ldconfig searches on every distribution.
if [ -e "$stage/usr/lib/libtidewater.so" ]; then
  mkdir "$stage/usr/lib64"
  mv "$stage"/usr/lib/libtidewater.so* "$stage/usr/lib64/"
  sed -i '/^libdir=/s/$/64/' "$stage/usr/share/pkgconfig/tidewater.pc"
fi

# The package owns only the directories that have its name in their path.
(
  cd "$stage"
  find . -type d -path '*/tidewater*' -printf '%%dir "/%P"\n'
  find etc ! -type d -printf '%%config(noreplace) "/%p"\n'
  find usr ! -type d -printf '"/%p"\n'
) >"$work/files"
for script in after-install before-removal; do
  # rpmbuild would expand a percent sign as a macro.
  sed 's/%/%%/g' "$root/packaging/scripts/$script.sh" >"$work/$script.sh"
done

rpmbuild --quiet -bb --define "_topdir $work/rpm" --define "_tmppath $work" --define "_dbpath $work/database" \
  --define "_rpmdir $output" --define "_binary_payload w$level.gzdio" --define "tidewater_version ${version//-/\~}" \
  --define "tidewater_work $work" --define "tidewater_stage $stage" --define "_rpmfilename $name.rpm" \
  "$root/packaging/rpm/tidewater.spec" >&2
echo "$output/$name.rpm"
echo "$output/$name.tar.gz"
