//! Misconfigured nodes, other mount namespaces, freed space, failed file systems and live migration.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    process::Stdio,
};

use rustix::mount::{MountFlags, MountPropagationFlags};
use tidewater_client::{BlockDevice as _, Io, IoDone, Open};
use tidewater_csi::spec::volume_capability::access_mode::Mode;
use tidewater_launcher::Cluster;
use tonic::Code;

use super::host::{
    Host, MIB, Volume, attachments, cluster, eventually, kill, mount_row, tool, write_synced,
};

#[test]
fn mount_that_the_caller_would_not_see_is_refused() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let kubelet = host.directory.join("kubelet");
    // The plugin's own mount remains shared, but no longer with this thread.
    rustix::mount::mount_change(kubelet, MountPropagationFlags::PRIVATE).unwrap();
    for (name, kind) in [("files", Some("ext4")), ("raw", None)] {
        let volume = Volume::create(&cluster, name, 32 * MIB, kind);
        for refusal in [host.stage(&volume), host.publish(&volume, "p", false).map(drop)] {
            let refusal = refusal.unwrap_err();
            assert_eq!(refusal.code(), Code::FailedPrecondition);
            assert!(refusal.message().contains("node.kubeletDir"), "{refusal}");
        }
        assert_eq!(attachments(&cluster, &volume), []);
    }
}

#[test]
fn volume_moves_although_another_namespace_has_a_copy_of_its_mount() {
    let Some(cluster) = cluster() else { return };
    let old = Host::start(&cluster, "old");
    let new = Host::start(&cluster, "new");
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    fs::write(old.mount(&volume, "p").join("file"), b"not synced").unwrap();
    let mut agent = tool("unshare");
    agent.args(["--mount", "--propagation=private", "cat"]);
    let mut agent = agent.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    agent.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    agent.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let copies = fs::read_to_string(format!("/proc/{}/mountinfo", agent.id())).unwrap();
    assert!(copies.contains(old.staging(&volume).to_str().unwrap()));

    old.unmount(&volume, "p");
    assert!(old.staging(&volume).is_dir());
    assert_eq!(fs::read(new.mount(&volume, "p").join("file")).unwrap(), b"not synced");
    new.unmount(&volume, "p");
    agent.wait().unwrap();
}

fn allocated_bytes(cluster: &Cluster, volume: &Volume) -> u64 {
    cluster.block_on(async {
        let opened = cluster.control().volume(&volume.id).open(Open::read_only()).await.unwrap();
        let found = opened.submit(Io::Extents { offset: 0, len: opened.info().size_bytes }).await;
        opened.close().await.unwrap();
        let Ok(IoDone::Extents(runs)) = found else { panic!("cannot list the extents") };
        runs.iter().filter(|run| run.data).map(|run| run.len).sum()
    })
}

#[test]
fn deleted_files_free_their_space_even_if_they_were_deleted_earlier() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::new(&cluster, "a");
    host.arguments.push("--trim-interval=0s".to_owned());
    host.start_both();
    let volume = Volume::create(&cluster, "data", 64 * MIB, Some("ext4"));
    let is_freed = || (allocated_bytes(&cluster, &volume) < 16 * MIB).then_some(());
    let fill_and_delete = |target: &Path| {
        write_synced(&target.join("file"), &vec![7; 24 * MIB as usize]).unwrap();
        assert_eq!(is_freed(), None);
        fs::remove_file(target.join("file")).unwrap();
        rustix::fs::syncfs(File::open(target).unwrap()).unwrap();
    };
    fill_and_delete(&host.mount(&volume, "p"));
    eventually("the discards", is_freed);
    host.unmount(&volume, "p");

    let keeping = Volume { flags: vec!["noatime,nodiscard".to_owned()], ..volume.clone() };
    fill_and_delete(&host.mount(&keeping, "p"));
    host.unmount(&keeping, "p");
    host.mount(&volume, "p");
    assert_eq!(is_freed(), None);
    kill(&mut host.plugin);
    host.arguments.pop();
    host.arguments.push("--trim-interval=1s".to_owned());
    host.start_plugin();
    eventually("the trim", is_freed);
    host.unmount(&volume, "p");
}

#[test]
fn failed_file_system_is_mounted_again_for_the_next_pod() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    for kind in ["ext4", "xfs"] {
        let volume = Volume::create(&cluster, kind, 320 * MIB, Some(kind));
        let target = host.mount(&volume, "p");
        write_synced(&target.join("file"), b"kept").unwrap();
        if kind == "xfs" {
            assert!(
                tool("xfs_io").args(["-xc", "shutdown"]).arg(&target).status().unwrap().success()
            );
        } else {
            rustix::mount::mount_remount(&target, MountFlags::RDONLY, "").unwrap();
        }
        let refusal = host.publish(&volume, "q", false).unwrap_err();
        assert!(refusal.message().contains("no longer accepts writes"), "{kind}: {refusal}");
        host.unpublish(&volume, "p").unwrap();
        let next = host.publish(&volume, "q", false).unwrap();
        assert_eq!(fs::read(next.join("file")).unwrap(), b"kept");
        write_synced(&next.join("file"), b"more").unwrap();
        host.unmount(&volume, "q");
    }
}

#[test]
fn ext4_features_do_not_depend_on_the_hosts_defaults() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::new(&cluster, "a");
    let config = host.directory.join("mke2fs.conf");
    fs::write(&config, "[fs_types]\next4 = {\nfeatures = extent,inline_data\n}\n").unwrap();
    host.variables.push(("MKE2FS_CONFIG", config));
    host.start_both();
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    let row = mount_row(&host.mount(&volume, "p")).unwrap();
    let device = row.rsplit(' ').nth(1).unwrap();
    let shown =
        String::from_utf8(tool("dumpe2fs").args(["-h", device]).output().unwrap().stdout).unwrap();
    assert!(shown.contains("has_journal") && !shown.contains("inline_data"), "{shown}");
    host.unmount(&volume, "p");
}

#[repr(align(4096))]
struct Block([u8; 4096]);

/// A device that is opened as QEMU opens it for live migration.
struct Disk(File);

impl Disk {
    fn open(path: &Path) -> Self {
        let direct = rustix::fs::OFlags::DIRECT.bits().cast_signed();
        Self(File::options().read(true).write(true).custom_flags(direct).open(path).unwrap())
    }

    fn write(&self, value: u8) -> io::Result<()> {
        self.0.write_all_at(&Block([value; 4096]).0, 0)
    }

    fn read(&self) -> u8 {
        let mut block = Block([0; 4096]);
        self.0.read_exact_at(&mut block.0, 0).unwrap();
        block.0[0]
    }
}

#[test]
fn raw_volume_migrates_between_nodes_with_one_writer_at_a_time() {
    let Some(cluster) = cluster() else { return };
    let [mut a, mut b, c] = ["a", "b", "c"].map(|name| Host::start(&cluster, name));
    let mut volume = Volume::create(&cluster, "vm", 16 * MIB, None);
    volume.mode = Mode::MultiNodeMultiWriter;
    let source = Disk::open(&a.mount(&volume, "p"));
    source.write(1).unwrap();
    // A cancelled migration leaves the volume where it is.
    assert_eq!(Disk::open(&c.mount(&volume, "p")).read(), 1);
    c.unmount(&volume, "p");

    let destination = Disk::open(&b.mount(&volume, "p"));
    assert_eq!(destination.read(), 1);
    assert_eq!(c.stage(&volume).unwrap_err().code(), Code::FailedPrecondition);
    for host in [&mut a, &mut b] {
        kill(&mut host.plugin);
        host.start_plugin();
        host.await_holder("server", host.plugin.as_ref());
    }
    source.write(2).unwrap();
    assert_eq!(destination.read(), 2);
    destination.write(3).unwrap();
    assert!(source.write(4).is_err(), "INV-HANDOVER: the source wrote after the destination");
    drop(source);

    // The guest returns before its first node has unstaged the volume.
    a.unpublish(&volume, "p").unwrap();
    let returned = Disk::open(&a.publish(&volume, "q", false).unwrap());
    assert_eq!(returned.read(), 3);
    drop(destination);
    b.unmount(&volume, "p");
    returned.write(5).unwrap();
    drop(returned);
    a.unmount(&volume, "q");
    assert_eq!(attachments(&cluster, &volume), []);
}
