#!/bin/sh
# Installs or upgrades Tidewater from this unpacked archive, or removes it. Run it as root.
#
#   ./install.sh [--remove]
#
# Files in /etc are never replaced or removed, and no service is started or restarted.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
# The installed files outside /etc, so that an upgrade or a removal knows those of another version.
manifest=/usr/share/tidewater/installed-files

fail() {
  echo "error: $1" >&2
  exit "$2"
}

install_file() {
  mkdir -p "/${1%/*}"
  # A running server keeps its old file.
  cp -P --preserve=mode --remove-destination "$1" "/$1.partial"
  mv -f "/$1.partial" "/$1"
}

install_all() {
  files=$(find usr ! -type d)
  obsolete=$(grep -svxF "$files" $manifest) || true
  mkdir -p ${manifest%/*} /etc/tidewater/programs
  echo "$files" >>$manifest
  for file in $files; do install_file "$file"; done
  for file in $obsolete; do rm -f "/$file"; done
  echo "$files" >$manifest
  find etc -type f | while read -r file; do [ -e "/$file" ] || install_file "$file"; done
  /sbin/ldconfig
  "$here/scripts/after-install.sh" configure
}

remove_all() {
  [ -e $manifest ] || fail "this archive's installer has installed nothing here" 1
  "$here/scripts/before-removal.sh" remove
  while read -r file; do rm -f "/$file"; done <$manifest
  rm $manifest
  /sbin/ldconfig
  find /usr/lib/tidewater /usr/share/tidewater /usr/share/doc/tidewater -depth -type d -empty -delete 2>/dev/null || true
  if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi
}

[ "$(id -u)" = 0 ] || fail "run this as root" 1
[ ! -e /usr/bin/tidewater ] || [ -e $manifest ] || fail "a package has installed /usr/bin/tidewater; use its package manager" 1
umask 022
cd "$here/root"
case $* in
  '') install_all ;;
  --remove) remove_all ;;
  *) fail "usage: $0 [--remove]" 2 ;;
esac
