//! Each call on a healthy node.

use std::{
    fs::{self, File},
    io::{ErrorKind, Read as _},
    path::Path,
};

use rustix::thread::CapabilitySet;
use tidewater_client::{BlockDeviceExt as _, Open, rpc};
use tidewater_csi::spec::{self, volume_capability::access_mode::Mode};
use tonic::{Code, Status};

use super::host::{Host, MIB, Volume, attachments, cluster, eventually, mount_row, write_synced};

fn code<T: std::fmt::Debug>(result: Result<T, Status>) -> Code {
    result.unwrap_err().code()
}

fn head(device: &Path) -> [u8; 4] {
    let mut bytes = [0; 4];
    File::open(device).unwrap().read_exact(&mut bytes).unwrap();
    bytes
}

#[test]
fn file_system_calls_are_idempotent_and_honour_flags_and_read_only_use() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::new(&cluster, "a");
    // Without the NBD module, the default is FUSE.
    host.arguments.clear();
    host.start_both();
    let info = cluster.block_on(host.client().node_get_info(spec::NodeGetInfoRequest {}));
    assert_eq!(info.unwrap().into_inner().node_id, "a");
    let mut volume = Volume::create(&cluster, "data", 64 * MIB, Some("ext4"));
    volume.flags = vec!["noatime".to_owned(), " nosuid".to_owned()];
    let target = host.mount(&volume, "p");
    let again = host.mount(&volume, "p");
    assert_eq!((&target, attachments(&cluster, &volume).len()), (&again, 1));
    assert_eq!(attachments(&cluster, &volume)[0].topology.as_ref().unwrap().host, "a");
    let driver = if Path::new("/sys/module/nbd").exists() { "/dev/nbd" } else { "/dev/loop" };
    let row = mount_row(&target).unwrap();
    assert!(row.contains(" rw,nosuid,noatime ") && row.contains(driver), "{row}");

    write_synced(&target.join("file"), &vec![7; 4 * MIB as usize]).unwrap();
    let statistics = host.statistics(&volume, &target).unwrap();
    let [bytes, inodes] = &statistics.usage[..] else { panic!("{statistics:?}") };
    assert!(
        bytes.used >= 4 << 20 && bytes.used + bytes.available <= bytes.total && inodes.used > 0
    );
    assert_eq!(host.problem(&volume, &target), None);

    // This thread sees the mount only by propagation, as the kubelet does.
    let reader = host.publish(&volume, "reader", true).unwrap();
    host.publish(&volume, "reader", true).unwrap();
    assert!(mount_row(&reader).unwrap().contains(" ro,nosuid,noatime "));
    assert_eq!(
        fs::write(reader.join("new"), "").unwrap_err().kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    write_synced(&target.join("new"), b"kept").unwrap();
    assert_eq!(code(host.publish(&volume, "reader", false)), Code::AlreadyExists);
    let exclusive = Volume { mode: Mode::SingleNodeSingleWriter, ..volume.clone() };
    assert_eq!(code(host.publish(&exclusive, "third", false)), Code::FailedPrecondition);
    let read_only = Volume { mode: Mode::MultiNodeReaderOnly, ..volume.clone() };
    assert_eq!(code(host.stage(&read_only)), Code::AlreadyExists);
    assert_eq!(code(host.unstage(&volume)), Code::FailedPrecondition);

    // Another node reads the file system only once it has no writer.
    let other = Host::start(&cluster, "b");
    assert_eq!(code(other.stage(&read_only)), Code::FailedPrecondition);

    for _ in 0..2 {
        host.unpublish(&volume, "reader").unwrap();
        host.unmount(&volume, "p");
    }
    let elsewhere = other.mount(&read_only, "p");
    assert_eq!(fs::read(elsewhere.join("new")).unwrap(), b"kept");
    assert!(fs::write(elsewhere.join("new"), "").is_err());
    other.unmount(&read_only, "p");
    drop(other);
    assert!(!target.exists() && mount_row(&host.staging(&volume)).is_none());
    assert_eq!(attachments(&cluster, &volume), []);
    assert_eq!(code(host.statistics(&volume, &target)), Code::NotFound);
    assert_eq!(code(host.expand(&volume, &target, 0)), Code::NotFound);
}

#[test]
fn invalid_requests_are_refused_and_leave_nothing_attached() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "data", 64 * MIB, Some("ext4"));
    let valid = || host.stage_request(&volume);
    for request in [
        spec::NodeStageVolumeRequest { volume_id: String::new(), ..valid() },
        spec::NodeStageVolumeRequest { staging_target_path: String::new(), ..valid() },
        spec::NodeStageVolumeRequest { staging_target_path: "relative".to_owned(), ..valid() },
        spec::NodeStageVolumeRequest { volume_capability: None, ..valid() },
        host.stage_request(&Volume { file_system: Some("ntfs"), ..volume.clone() }),
        host.stage_request(&Volume { mode: Mode::MultiNodeMultiWriter, ..volume.clone() }),
    ] {
        let staged = cluster.block_on(host.client().node_stage_volume(request.clone()));
        assert_eq!(code(staged), Code::InvalidArgument, "{request:?}");
    }
    let missing = Volume { id: "csi/missing".to_owned(), ..volume.clone() };
    assert_eq!(code(host.stage(&missing)), Code::NotFound);
    host.unmount(&missing, "p");
    let blank = Volume { flags: vec!["ro".to_owned()], ..volume.clone() };
    assert_eq!(code(host.stage(&blank)), Code::FailedPrecondition);
    let refusal =
        host.stage(&Volume { flags: vec!["nonsense".to_owned()], ..volume.clone() }).unwrap_err();
    assert!(
        refusal.message().contains("csi/data") && refusal.message().contains("mount failed"),
        "{refusal}"
    );
    assert!(refusal.message().contains("; check the mount options"), "{refusal}");
    assert_eq!(refusal.code(), Code::Internal);
    assert_eq!((attachments(&cluster, &volume), host.entries().count()), (Vec::new(), 0));
}

#[test]
fn raw_block_volume_is_published_protected_and_expanded() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "raw", 16 * MIB, None);
    let device = host.mount(&volume, "p");
    host.mount(&volume, "p");
    write_synced(&device, b"data").unwrap();
    let reader = host.publish(&volume, "reader", true).unwrap();
    assert!(write_synced(&reader, b"oops").is_err());
    assert_eq!((head(&device), head(&reader)), (*b"data", *b"data"));

    // The next plugin recognises the devices, although the namespace that opened them is gone.
    super::host::kill(&mut host.plugin);
    host.start_plugin();
    host.publish(&volume, "reader", true).unwrap();
    assert_eq!(code(host.expand(&volume, &device, 32 * MIB)), Code::OutOfRange);
    volume.resize(&cluster, 32 * MIB);
    assert_eq!(host.expand(&volume, &device, 32 * MIB).unwrap(), 32 * MIB);
    assert_eq!(host.total_bytes(&volume, &reader), 32 * MIB);
    assert_eq!(fs::read(&reader).unwrap().len() as u64, 32 * MIB);
    host.unpublish(&volume, "reader").unwrap();
    host.unmount(&volume, "p");
    assert!(!device.exists());
    assert_eq!(attachments(&cluster, &volume), []);
}

#[test]
fn only_a_blank_volume_is_formatted_and_an_interrupted_format_is_repeated() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let open = |volume: &Volume| cluster.control().volume(&volume.id).open(Open::exclusive());
    let with_block = |name: &str, offset: u64, start: &[u8]| {
        let volume = Volume::create(&cluster, name, 64 * MIB, Some("ext4"));
        let mut block = start.to_vec();
        block.resize(4096, 0);
        cluster.block_on(async {
            let opened = open(&volume).await.unwrap();
            opened.write_at(offset, block).await.unwrap();
            opened.close().await.unwrap();
        });
        volume
    };
    // No probe for signatures would find this.
    let used = with_block("used", 40 * MIB, b"data");
    assert!(host.stage(&used).unwrap_err().message().contains("never formatted"));
    cluster.block_on(async {
        let opened = open(&used).await.unwrap();
        assert!(opened.read_at(40 * MIB, 512).await.unwrap().starts_with(b"data"));
        assert_eq!(opened.read_at(0, 4096).await.unwrap(), vec![0; 4096]);
        opened.close().await.unwrap();
    });
    let interrupted = with_block("interrupted", 0, b"tidewater: unfinished format v1\n");
    write_synced(&host.mount(&interrupted, "p").join("file"), b"new").unwrap();
    host.unmount(&interrupted, "p");
}

#[test]
fn xfs_grows_online_and_a_larger_clone_mounts_beside_it() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "parent", 320 * MIB, Some("xfs"));
    let target = host.mount(&volume, "p");
    assert!(mount_row(&target).unwrap().contains(" xfs "));
    write_synced(&target.join("file"), b"inherited").unwrap();
    let control = cluster.control();
    let snapshot = rpc::CreateSnapshotRequest {
        volumes: vec![volume.id.clone()],
        name: "s".to_owned(),
        request: 0,
    };
    cluster.block_on(control.create_snapshot(snapshot)).unwrap();
    let clone = Volume { id: "csi/clone".to_owned(), ..volume.clone() };
    let request = rpc::CloneSnapshotRequest {
        volume: volume.id.clone(),
        snapshot: "s".to_owned(),
        name: clone.id.clone(),
        size_bytes: None,
        ..Default::default()
    };
    cluster.block_on(control.clone_snapshot(request)).unwrap();
    clone.resize(&cluster, 640 * MIB);
    let beside = host.mount(&clone, "q");
    assert_eq!(fs::read(beside.join("file")).unwrap(), b"inherited");
    assert!(host.total_bytes(&clone, &beside) > 500 * MIB);

    volume.resize(&cluster, 640 * MIB);
    for _ in 0..2 {
        assert_eq!(host.expand(&volume, &target, 640 * MIB).unwrap(), 640 * MIB);
        assert!(host.total_bytes(&volume, &target) > 500 * MIB);
    }
    host.unmount(&clone, "q");
    host.unmount(&volume, "p");
}

#[test]
fn ext4_grows_online_or_reports_why_not_and_grows_when_it_is_staged() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "data", 64 * MIB, Some("ext4"));
    let target = host.mount(&volume, "p");
    volume.resize(&cluster, 256 * MIB);
    let expanded = host.expand(&volume, &target, 256 * MIB);
    if rustix::thread::capabilities(None).unwrap().effective.contains(CapabilitySet::SYS_RESOURCE) {
        assert_eq!(expanded.unwrap(), 256 * MIB);
        assert!(host.total_bytes(&volume, &target) > 200 * MIB);
    } else {
        assert_eq!(code(expanded), Code::FailedPrecondition);
        assert!(
            eventually("a condition", || host.problem(&volume, &target))
                .contains("CAP_SYS_RESOURCE")
        );
    }
    host.unmount(&volume, "p");
    volume.resize(&cluster, 512 * MIB);
    host.mount(&volume, "p");
    assert!(host.total_bytes(&volume, &target) > 400 * MIB);
    assert_eq!(host.expand(&volume, &target, 512 * MIB).unwrap(), 512 * MIB);
    host.unmount(&volume, "p");
}
