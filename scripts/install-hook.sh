#!/usr/bin/env bash
# Installs the libvirt hook for the binary in PREFIX. libvirt reads hooks only from /etc, whatever the prefix.
#
#   scripts/install-hook.sh PREFIX [DESTDIR]
set -euo pipefail
prefix=${1:?prefix}
hooks=${2:-}/etc/libvirt/hooks/qemu.d

if ! mkdir -p "$hooks" 2>/dev/null || [ ! -w "$hooks" ]; then
  echo "skipped the libvirt hook: cannot write to $hooks; on a hypervisor, install as root" >&2
  exit 0
fi
hook=$(<"$(dirname "$0")/../packaging/libvirt/hook")
binary=$prefix/bin/tidewater
install -m 0755 /dev/stdin "$hooks/tidewater" <<<"${hook/\/usr\/bin\/tidewater/"${binary@Q}"}"
