#!/bin/sh
# The guest's script. The test defines encrypt_server, encrypt_volume and close_volume from the security guide.

# The default key derivation takes most of the guest's memory and time.
cryptsetup() {
  if [ "$1" = luksFormat ]; then set -- "$@" --pbkdf pbkdf2 --pbkdf-force-iterations 1000; fi
  DM_DISABLE_UDEV=1 command cryptsetup "$@"
}
tidewater() { command tidewater --timeout 2m "$@"; }
mkdir -p /etc/tidewater /var/lib/tidewater /mnt /run/cryptsetup

encrypt_server
# `up` must refuse to start without tcp_diag. This check runs in the guest, because a test must not unload the host's modules.
rmmod tcp_diag
tidewater up --dir /var/lib/tidewater/local --servers 1 2>&1 | grep 'lacks the module tcp_diag'
insmod /modules/tcp_diag.ko
tidewater up --dir /var/lib/tidewater/local --servers 1 >/tmp/up &
until grep -q ^console /tmp/up; do kill -0 $! && sleep 1 || exit; done
tidewater volume create plain --size 8MiB --replicas 1
yes text-of-plain | head -c 64k | dd of="$(tidewater volume device attach plain -o name)" conv=fsync

tidewater volume create vault --size 64MiB --replicas 1
encrypt_volume
yes text-of-vault | head -c 64k >/mnt/file
close_volume

tidewater volume export plain /tmp/plain.raw
tidewater volume export vault /tmp/vault.raw
strings /tmp/plain.raw | grep -q text-of-plain
if strings /tmp/vault.raw | grep -q text-of-vault; then exit; fi

tidewater snapshot create vault@closed
tidewater snapshot clone vault@closed copy
cryptsetup open --key-file /etc/tidewater/vault.key "$(tidewater volume device attach copy -o name)" copy
mount /dev/mapper/copy /mnt
grep -q text-of-vault /mnt/file
sync
echo verified
