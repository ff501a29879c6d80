#!/usr/bin/env bash
# Installs Debian with systemd into a tar archive in the cache, once, and prints its path. Needs root.
#
#   scripts/debian-image.sh PACKAGE,... [CODENAME]
set -euo pipefail
own_suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
packages=${1:?packages} suite=${2:-$own_suite}
cache=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}
image=$cache/debian-$suite-$(cksum <<<"$packages" | cut -d ' ' -f 1).tar
if [ ! -e "$image" ]; then
  mkdir -p "$cache"
  work=$(mktemp -d "$cache/image.XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
  mirror=$(apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' "Codename: $own_suite" | sed -n 1p)
  apt-config dump Acquire::http Acquire::https >"$work/apt.conf"
  echo "installing Debian $suite into $image" >&2
  unshare --mount mmdebstrap --quiet --variant=apt --include="systemd-sysv,dbus,$packages" --aptopt="$work/apt.conf" \
    "$suite" "$work/image.tar" "${mirror:?apt has no Debian mirror; run apt-get update}" >&2
  mv "$work/image.tar" "$image"
fi
echo "$image"
