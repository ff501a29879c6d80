# shellcheck shell=bash disable=SC2154
# The scenario of package-test.sh that installs the Proxmox VE plugin on Debian 13, and reboots with a running guest.
# Proxmox's library and services are stand-ins.

# test_proxmox BINARY PACKAGES
test_proxmox() {
  "$scripts/deb-proxmox.sh" "$1" "$work/shared/proxmox" >/dev/null
  cp -r "$scripts/../packaging/proxmox/t/fake" "$work/shared/proxmox/"
  # shellcheck disable=SC2034 # Read by create_container.
  suite=trixie
  new_host pve1 pve1 10.0.1.1 "$2,libjson-perl,libjson-xs-perl,lvm2"
  step create_cluster
  step install_plugin
  step start_proxmox_guest
  # The first shutdown stops a device that a service has attached, and the second one that the boot has.
  for _ in 1 2; do
    shut_down
    boot
    step check_proxmox_guest
  done
  step remove_plugin
  shut_down
}
