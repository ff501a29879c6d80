//! Mounts through the kernel's NBD driver, in a QEMU guest.

use std::{fs, process::Command};

use tidewater_launcher::binary;
use tidewater_proto::rpc::Durability;

use super::stage::{Stage, run};

const SCRIPT: &str = r#"
await() { for _ in $(seq 600); do if eval "$1"; then return; fi; sleep 0.2; done 2>/dev/null; false; }
tidewater volume mount disk /mnt --format
grep '^/dev/nbd0 /mnt ext4' /proc/mounts
head -c 8388608 /dev/urandom >/tmp/data
cp /tmp/data /mnt/data
fstrim /mnt

field() { tidewater volume device list -o json | sed -n "s/.*\"$1\": \"\?\([^\",]*\).*/\1/p"; }
progresses() { rm -f /tmp/progress; await '[ -e /tmp/progress ]'; }
(while [ ! -e /tmp/stop ]; do
  dd if=/tmp/data of=/mnt/copy bs=256k count=8 oflag=direct conv=fsync
  dd if=/mnt/copy bs=256k iflag=direct | cmp -n 2097152 - /tmp/data
  touch /tmp/progress
done) 2>/tmp/errors &
writer=$!
for victim in serverPid keeperPid serverPid serverPid; do
  progresses
  await '[ "$(field keeperPid)" != null ]'
  kill -9 "$(field $victim)"
  progresses
done
progresses
server=$(field serverPid)
kill -STOP "$server" && sleep 35 && kill -CONT "$server"
progresses
kill -STOP "$server" "$(field keeperPid)" && kill -9 "$server" "$(field keeperPid)"
await '[ "$(field state)" = stopped ]'
tidewater volume device restart /mnt --timeout 2m
progresses
tidewater volume resize disk 256MiB
await '[ "$(df -m /mnt | awk "END { print \$2 }")" -gt 200 ]'
echo journalled >/mnt/recent && sync /mnt/recent
tidewater snapshot create disk@live --timeout 1m
tidewater volume mount disk@live /snapshot
grep journalled /snapshot/recent
tidewater volume unmount /snapshot --timeout 1m
touch /tmp/stop
wait $writer
tidewater volume unmount /mnt --timeout 1m
[ ! -e /sys/block/nbd0/pid ]
if dmesg | grep 'I/O error'; then false; fi

device=$(tidewater volume device attach disk -o name)
e2fsck -fn "$device"
mknod /tmp/alias b $(tr : ' ' <"/sys/block/${device#/dev/}/dev")
exec 7</tmp/alias
if tidewater volume device detach "$device" 7<&-; then false; fi
exec 7<&-
# The limit keeps a read waiting through a resize and a restart.
tidewater volume set disk --bandwidth-limit 64KiB/s
sleep 4
(dd if="$device" of=/dev/null bs=8M count=1 iflag=direct && touch /tmp/read) &
sleep 2
tidewater volume resize disk 320MiB
sleep 4
tidewater volume device restart disk --timeout 2m
tidewater volume set disk --bandwidth-limit none
await '[ -e /tmp/read ] && [ "$(blockdev --getsize64 "$device")" = 335544320 ]'
tidewater volume device detach "$device" --timeout 1m

# A repeated attach revives a stopped device, whose link then dangles after the idle detach.
attach() { tidewater volume device attach disk --link /tmp/link --accept-handover --detach-idle 20s --timeout 2m -o name; }
device=$(attach)
exec 7</tmp/link
server=$(field serverPid)
kill -STOP "$server" "$(field keeperPid)" && kill -9 "$server" "$(field keeperPid)"
await '[ "$(field state)" = stopped ]'
[ "$(attach 7<&-)" = "$device" ]
e2fsck -fn /tmp/link
exec 7<&-
await '[ -z "$(field state)" ]'
[ -L /tmp/link ]
[ ! -e /tmp/link ]

# The driver reads the partition table at the first open after an attach or a resize.
tidewater volume create parted --size 8MiB
device=$(tidewater volume device attach parted -o name)
printf '\0\0\0\0\203\0\0\0\0\10\0\0\0\10\0\0' | dd of="$device" bs=1 seek=446
printf '\125\252' | dd of="$device" bs=1 seek=510 conv=fsync
tidewater volume device detach parted --timeout 1m
device=$(tidewater volume device attach parted --partitions -o name)
[ -e "${device}p1" ]
tidewater volume device detach parted --timeout 1m
device=$(tidewater volume device attach parted -o name)
has_size() { [ "$(blockdev --getsize64 "$device")" = "$1" ]; }
await 'has_size 8388608 && [ ! -e "${device}p1" ]'
tidewater volume resize parted 16MiB
await 'has_size 16777216'
await 'has_size 16777216 && [ ! -e "${device}p1" ]'
tidewater volume device detach parted --timeout 1m

tidewater volume mount disk /mnt
tidewater volume mount disk /second --take-over
if tidewater volume unmount /mnt --timeout 1m; then false; fi
tidewater volume unmount /second --timeout 1m
await '[ ! -e /sys/block/nbd0/pid ]'

printf 'name = "app"\nvolumes = ["disk"]\ndead_after = "10s"\n' >/tmp/app.toml
tidewater program apply /tmp/app.toml
tidewater agent run app --instance a --listen 127.0.0.1:7440 --mount disk=/mnt -- sh -ec \
  'echo synced >/mnt/marker; sync; while :; do dd if=/tmp/data of=/mnt/scratch bs=64k count=4 conv=fsync 2>&-; touch /tmp/written; done' &
await '[ -e /tmp/written ]'
[ -e /sys/block/nbd0/pid ]
kill -9 $!
await '[ ! -e /sys/block/nbd0/pid ] && [ ! -e /sys/fs/ext4/nbd0 ]'
tidewater program stop app

tidewater volume mount disk /mnt --format
cmp /tmp/data /mnt/data
tidewater volume unmount /mnt
echo "guest $(echo passed)"
"#;

#[test]
#[ignore = "downloads QEMU and a kernel; `make jepsen` runs it"]
fn an_nbd_mount_outlives_its_server_and_an_agents_mount_does_not() {
    run_guest("default");
}

#[test]
#[ignore = "downloads QEMU and a kernel; `make jepsen` runs it"]
fn nbd_mounts_behave_alike_on_linux_6_12() {
    run_guest("6.12");
}

fn run_guest(kernel: &str) {
    let Some(stage) = Stage::start(&["/usr/bin/apt-get"]) else { return };
    stage.cluster.create_volume("disk", 128 << 20, 3, Durability::Flush).expect("created");
    let script = stage.path("guest.sh");
    let endpoints = stage.cluster.endpoints().join(",");
    fs::write(&script, format!("export TIDEWATER_ENDPOINT={endpoints}\n{SCRIPT}"))
        .expect("written");
    let mut guest = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/nbd-guest.sh"));
    let console = run(guest.env("GUEST_KERNEL", kernel).arg(binary().expect("built")).arg(script));
    assert!(console.contains("guest passed"), "{console}");
    let image = stage.check_file_system("disk");
    assert!(
        run(Command::new("/sbin/debugfs").args(["-R", "cat marker", &image])).contains("synced")
    );
}
