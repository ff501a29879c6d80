//! PostgreSQL and a QEMU guest run on volumes whose restores have not finished.

use std::{fs, time::Instant};

use tidewater_cli::harness::{ClusterSpec, ExportSpec, binary, isolate_mounts, wait_until};
use tidewater_proto::rpc::Durability;

use super::{MIB, Site};
use crate::{
    markdown::root,
    mounted::VOLUME_BYTES,
    postgres::{HISTORY, Postgres, SUMS, stop},
    profile::postgres_directory,
    shell::LIMIT,
    tool::{can_mount, have, skip},
};

/// Random data that no program reads. At [`SLOW`], it keeps a restore going for five minutes.
const FILLER: &str = "head -c 300M /dev/urandom";
const SLOW: u64 = MIB;

fn site() -> Option<Site> {
    Site::start(ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() })
}

#[test]
#[ignore = "takes minutes; `make jepsen` runs it"]
fn postgresql_starts_runs_pgbench_and_passes_amcheck() {
    let Some(bin) = postgres_directory() else { return skip("PostgreSQL is not installed") };
    if !can_mount() || !have(&["nbdfuse", "mkfs.ext4", "mount", "umount", "sync"]) {
        return;
    }
    let Some(mut site) = site() else { return };
    isolate_mounts(site.cluster.directory()).unwrap();
    site.cluster.create_volume("db", VOLUME_BYTES, 1, Durability::Flush).unwrap();
    let original = Postgres::new(&bin);
    let mounted = original.create(&mut site.cluster, "db");
    let filler = original.home().join("mnt/filler");
    site.shell.run(&format!("{FILLER} >{0}; sync {0}", filler.display()));
    let server = original.start(&site.cluster.directory().join("original.log"));
    original.run("pgbench", &["-i", "-q"]).unwrap();
    original.run("pgbench", &["-n", "-c", "4", "-t", "50"]).unwrap();
    // The database is running, so the restored one has to recover first.
    site.shell.run("tidewater backup create db $REPO");
    stop(server);
    drop(mounted);

    site.limit_rate(SLOW);
    let job = site.restore("db", "copy");
    let copy = Postgres::new(&bin);
    let mut mounted = copy.expose(&mut site.cluster, "copy");
    mounted.mount();
    let server = copy.start(&site.cluster.directory().join("copy.log"));
    assert_eq!(copy.number(HISTORY), Ok(200));
    copy.run("pgbench", &["-n", "-c", "4", "-t", "50"]).unwrap();
    let check = || {
        copy.run("pg_amcheck", &["--install-missing", "--heapallindexed", "postgres"]).unwrap();
        assert_eq!(copy.number(HISTORY), Ok(400));
        assert_eq!(copy.number(SUMS), Ok(1), "the balances disagree");
    };
    check();
    assert!(site.is_restoring("copy"), "the restore has finished before the checks");
    site.finish("copy", job);

    // A new mount has nothing in the page cache.
    stop(server);
    mounted.unmount();
    mounted.mount();
    let server = copy.start(&site.cluster.directory().join("restored.log"));
    check();
    stop(server);
}

/// Builds a root file system whose `init` checks its own programs against their checksums, and writes a file.
const ROOT: &str = r#"
mkdir -p root/{bin,sbin}
for program in $(type -P bash md5sum sync); do
  cp -L "$program" root/bin/
  ldd "$program" | grep -o '/[^ ]*' | xargs -I {} cp -L --parents {} root
done
(cd root && find . -type f -exec md5sum {} +) >sums
mv sums root/
printf '#!/bin/bash\nmd5sum --quiet --check /sums && echo first >/boots && sync && echo booted\n' >root/sbin/init
chmod +x root/sbin/init
echo 'mkdir -p /root; mount -t ext4 /dev/vda /root; chroot /root /sbin/init; umount /root' >guest.sh
"#;

/// QEMU loads the kernel and the initramfs itself. The root file system is on the volume.
#[test]
#[ignore = "downloads QEMU and a kernel; `make jepsen` runs it"]
fn a_guest_boots() {
    if !have(&["apt-get", "mkfs.ext4", "e2fsck", "debugfs"]) {
        return;
    }
    let Some(mut site) = site() else { return };
    site.shell.run(&format!("{ROOT}\n{FILLER} >root/filler; mkfs.ext4 -q -d root disk.raw 512M"));
    site.shell.run("tidewater volume import disk.raw vm --replicas 1");
    site.shell.run("tidewater backup create vm $REPO");

    site.limit_rate(SLOW);
    let job = site.restore("vm", "copy");
    let began = Instant::now();
    let gateway = site.cluster.add_gateway(&[ExportSpec::exclusive("copy")]).unwrap();
    let mut guest = site.shell.start(&format!(
        "{} {} guest.sh -drive if=virtio,format=raw,file={} </dev/null >console",
        root().join("scripts/nbd-guest.sh").display(),
        binary().unwrap().display(),
        site.cluster.nbd_uri(gateway, "copy"),
    ));
    let console =
        || fs::read_to_string(site.cluster.directory().join("console")).unwrap_or_default();
    wait_until("the guest to power off", 5 * LIMIT, || guest.status().ok_or_else(console)).unwrap();
    eprintln!("the guest has run for {:?}", began.elapsed());
    assert!(
        console().lines().any(|line| line.trim() == "booted"),
        "{}\n{}",
        console(),
        site.shell.printed()
    );
    assert!(site.is_restoring("copy"), "the restore has finished before the boot");
    site.finish("copy", job);
    site.cluster.stop(gateway).unwrap();
    site.shell.run(
        "tidewater volume export copy copy.raw; e2fsck -fn copy.raw
         debugfs -R 'cat /boots' copy.raw | grep -x first
         debugfs -R 'cat /filler' copy.raw | cmp - root/filler",
    );
}
