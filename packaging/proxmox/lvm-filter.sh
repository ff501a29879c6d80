#!/bin/sh
# Adds the pattern that hides Tidewater's devices to LVM's global filter, or removes it. The other patterns are kept.
#
#   lvm-filter.sh add|remove
set -eu
config=${LVM_SYSTEM_DIR:-/etc/lvm}/lvm.conf
pattern='"r|^/dev/tidewater/|"'
# Matches the start of the setting, unless that is in a comment.
setting='^[[:space:]]*global_filter[[:space:]]*=[[:space:]]*'

[ -e "$config" ] && command -v lvmconfig >/dev/null || exit 0
is_filtered() { lvmconfig devices/global_filter 2>/dev/null | grep -qF "$pattern"; }

case ${1:?add or remove} in
  add)
    ! is_filtered || exit 0
    cp -p "$config" "$config.tidewater-backup"
    if grep -q "$setting" "$config"; then
      sed -i --follow-symlinks "s#$setting\[#&$pattern, #" "$config"
    else
      sed -i --follow-symlinks "0,/^devices[[:space:]]*{/s##&\n\tglobal_filter = [$pattern]#" "$config"
    fi
    if is_filtered; then
      rm "$config.tidewater-backup"
      # LVM accepts a device if any of its names is accepted, whatever the order of the patterns.
      ! lvmconfig devices/global_filter 2>/dev/null | grep -q '"a' ||
        echo "warning: check that devices/global_filter in $config accepts no /dev/nbd* or /dev/loop* device" >&2
    else
      mv "$config.tidewater-backup" "$config"
      echo "warning: cannot edit $config; add $pattern to the start of devices/global_filter" >&2
    fi
    ;;
  remove)
    literal='"r|\^/dev/tidewater/|"'
    sed -i --follow-symlinks -e "\#$setting\[$literal\]\$#d" -e "s#$literal, \?##" "$config"
    ;;
esac
