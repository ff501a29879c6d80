#!/usr/bin/env bash
# Copies programs of this machine into the root directory of an image, with their libraries and licences.
#
#   scripts/copy-programs.sh ROOT DIRECTORY PROGRAM...
#
# A program is a path, or a name on the PATH. It is copied to DIRECTORY below ROOT. All libraries go to /usr/lib, which
# the loader searches by default. The first library of each name is kept, so copy the programs with the newest first.
set -euo pipefail

root=${1:?root directory}
directory=${2:?directory}
shift 2
export PATH=$PATH:/usr/sbin:/sbin
umask 022
mkdir -p "$root"/usr/{bin,lib,lib64} "$root"/{etc,run,tmp,var} "$root$directory"
chmod 1777 "$root/tmp"
for link in bin:usr/bin sbin:usr/bin usr/sbin:bin lib:usr/lib lib64:usr/lib64; do
  ln -sfn "${link#*:}" "$root/${link%:*}"
done

sources=()
for name in "$@"; do
  if ! program=$(type -P "$name"); then
    echo "error: cannot find the program $name" >&2
    exit 1
  fi
  install -m 0755 "$program" "$root$directory/"
  sources+=("$program")
  while read -r library arrow path _; do
    if [[ $library == /* ]]; then
      install -D "$library" "$root$library"
    elif [ "$arrow" = '=>' ] && [ ! -e "$root/usr/lib/$library" ]; then
      if [[ $path != /* ]]; then
        echo "error: cannot find the library $library, which $program needs" >&2
        exit 1
      fi
      install -m 0644 "$path" "$root/usr/lib/$library"
      sources+=("$path")
    fi
  done < <(ldd "$program")
done

# dpkg knows a file under /usr or under /, and reports the other path as unknown.
mapfile -t sources < <(realpath "${sources[@]}")
{ dpkg --search "${sources[@]}" "${sources[@]#/usr}" 2>/dev/null || true; } | cut -d : -f 1 | sort -u |
  while read -r package; do
    licence=/usr/share/doc/$package/copyright
    [ ! -e "$licence" ] || install -D -m 0644 "$licence" "$root$licence"
  done
