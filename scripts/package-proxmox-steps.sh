# shellcheck shell=bash
# The steps of package-proxmox.sh. package-steps.sh sources this file inside the container.

proxmox_daemons=(pvedaemon pveproxy pvestatd pvescheduler pve-ha-lrm pve-ha-crm)
guest_disk=/run/tidewater-proxmox/tw/vm-100-disk-0

install_plugin() {
  local unit
  install -d library/usr/share/perl5 library/DEBIAN
  cp -r /shared/proxmox/fake/PVE library/usr/share/perl5/
  printf '%s\n' 'Package: libpve-storage-perl' 'Version: 9' 'Architecture: all' 'Maintainer: test' 'Description: stand-in' \
    >library/DEBIAN/control
  dpkg-deb --build library library.deb
  for unit in "${proxmox_daemons[@]}"; do
    printf '%s\n' '[Service]' 'ExecStart=sleep infinity' 'ExecReload=touch /root/%N.reloaded' >"/etc/systemd/system/$unit.service"
  done
  systemctl start "${proxmox_daemons[@]}"
  apt-get install -y ./library.deb /shared/proxmox/*.deb
  for unit in "${proxmox_daemons[@]}"; do test -e "$unit.reloaded"; done
  prints /dev/tidewater/ lvmconfig devices/global_filter

  # Calls a function of the storage library. The storage has no options for the cluster, which is therefore this host's.
  install /dev/stdin /usr/bin/storage <<'END'
#!/usr/bin/perl -T
use PVE::Storage;
# An idle detach would hide a device that the shutdown does not release.
$Tidewater::Proxmox::Device::IDLE_SECONDS = 3600;
my ($function, @arguments) = map { m/(.*)/ } @ARGV;
my $config = PVE::Storage::Plugin->parse_config('storage.cfg', "tidewater: tw\n\ttidewater-replicas 1\n");
PVE::Storage->can($function)->($config, $function =~ m/activate/ ? \@arguments : @arguments);
END
  install -D -m 0644 /dev/stdin /etc/pve/pve-root-ca.pem <<<stand-in
  storage vdisk_alloc tw 100 raw vm-100-disk-0 1024
}

# The guest starts at boot, and writes its cache only when it shuts down.
start_proxmox_guest() {
  systemd-run --wait --unit=worker storage activate_volumes tw:vm-100-disk-0
  prints serving tidewater volume device list
  cat >/etc/systemd/system/pve-guests.service <<END
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=storage activate_volumes tw:vm-100-disk-0
ExecStart=dd if=$guest_disk of=/root/guest.booted
ExecStart=sh -c 'sleep infinity <$guest_disk &'
ExecStop=sleep 3
ExecStop=dd if=/root/guest.cache of=$guest_disk bs=64k conv=fsync
[Install]
WantedBy=multi-user.target
END
  systemctl enable --now pve-guests
  head -c 1M /dev/urandom >guest.cache
}

check_proxmox_guest() {
  await systemctl is-active pve-guests
  cmp guest.cache guest.booted
  check_journal
  # A device that the shutdown had not detached would have been taken over.
  not prints 'taken over' tidewater event list
  head -c 1M /dev/urandom >guest.cache
}

remove_plugin() {
  not apt-get remove -y tidewater-proxmox
  systemctl stop pve-guests
  storage deactivate_volumes tw:vm-100-disk-0
  apt-get remove -y tidewater-proxmox
  not grep tidewater /etc/lvm/lvm.conf
}
