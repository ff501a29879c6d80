//! Mounts through the kernel's NBD driver, in a QEMU guest.

use std::{fs, process::Command};

use tidewater_cli::harness::binary;
use tidewater_proto::rpc::Durability;

use super::stage::{Stage, run};

const SCRIPT: &str = r#"
await() { for _ in $(seq 600); do if eval "$1"; then return; fi; sleep 0.2; done 2>/dev/null; false; }
tidewater volume mount disk /mnt --format
grep '^/dev/nbd0 /mnt ext4' /proc/mounts
head -c 8388608 /dev/urandom >/tmp/data
cp /tmp/data /mnt/data
fstrim /mnt
tidewater volume unmount /mnt
await '[ ! -e /sys/block/nbd0/pid ]'

printf 'name = "app"\nvolumes = ["disk"]\ndead_after = "10s"\n' >/tmp/app.toml
tidewater program apply /tmp/app.toml
tidewater agent run app --instance a --mount disk=/mnt -- sh -ec \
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
fn the_kernel_nbd_driver_mounts_a_volume_and_frees_it_when_an_agent_is_killed() {
    let Some(stage) = Stage::start(&["/usr/bin/apt-get"]) else { return };
    stage.cluster.create_volume("disk", 128 << 20, 3, Durability::Flush).expect("created");
    let (script, endpoints) = (stage.path("guest.sh"), stage.cluster.endpoints().join(","));
    fs::write(&script, format!("export TIDEWATER_ENDPOINT={endpoints}\n{SCRIPT}"))
        .expect("written");
    let mut guest = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/nbd-guest.sh"));
    let console = run(guest.arg(binary().expect("built")).arg(script));
    assert!(console.contains("guest passed"), "{console}");
    let image = stage.check_file_system("disk");
    assert!(
        run(Command::new("/sbin/debugfs").args(["-R", "cat marker", &image])).contains("synced")
    );
}
