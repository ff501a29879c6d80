//! The library's calls that manage volumes. The blocking handles wait for the asynchronous ones, so these tests cover both.

use std::{num::NonZeroU32, thread, time::Duration};

use tidewater_cli::harness::{Cluster as Servers, ClusterSpec};
use tidewater_client::{
    CloneOptions, CreateOptions, Durability, Error, LabelChanges, Labels, LimitChanges, Limits,
    MetaCode, Mode, Open, Outcome, Reason, SnapshotState, VolumeFilter, VolumeInfo,
    blocking::{Cluster, VolumeRef},
};

use crate::scene::IO_LIMIT;

const MIB: u64 = 1 << 20;

fn start() -> (Servers, Cluster) {
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let servers = Servers::start(spec).unwrap();
    let builder = tidewater_client::Cluster::builder().endpoints(servers.endpoints());
    let cluster = Cluster::connect_with(builder.timeout(IO_LIMIT)).unwrap();
    (servers, cluster)
}

fn create(cluster: &Cluster, name: &str, options: CreateOptions) -> VolumeRef {
    let volume = cluster.volume(name);
    volume.create_with(8 * MIB, options.replicas(1)).unwrap();
    volume
}

fn write(volume: &VolumeRef, offset: u64, byte: u8) {
    let disk = volume.open(Open::exclusive()).unwrap();
    disk.write_at(offset, vec![byte; 4096]).unwrap();
    disk.close().unwrap();
}

fn first_byte(volume: &VolumeRef) -> u8 {
    let disk = volume.open(Open::read_only()).unwrap();
    let byte = disk.read_at(0, 512).unwrap()[0];
    disk.close().unwrap();
    byte
}

fn names(volumes: &[VolumeInfo]) -> Vec<&str> {
    volumes.iter().map(|volume| volume.name.as_str()).collect()
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, Error>, code: MetaCode) -> Error {
    let error = result.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Some(code), Outcome::NotApplied), "{error}");
    error
}

#[test]
fn volumes_are_created_inspected_changed_and_listed_by_label() {
    let (_servers, cluster) = start();
    let mut limits = Limits::default();
    limits.iops = Some(5_000);
    limits.burst = Some(Duration::from_secs(2));
    let acme = CreateOptions::default().label("tenant", "acme");
    let options = acme.clone().label("role", "db").limits(limits).durability(Durability::Flush);
    let db = create(&cluster, "vm/db", options);
    create(&cluster, "vm/web", acme);
    let other = create(&cluster, "other", CreateOptions::default().label("tenant", "zeta"));
    assert_eq!(refused(db.create(MIB), MetaCode::Exists).errno(), libc::EEXIST);

    let disk = db.open(Open::exclusive().program("pg", "a")).unwrap();
    let info = db.info().unwrap();
    assert_eq!((info.id, info.size_bytes, info.replicas), (disk.device().id(), 8 * MIB, 1));
    assert_eq!(
        (info.durability, info.limits, info.is_encrypted),
        (Durability::Flush, limits, false)
    );
    assert!(info.created.elapsed().unwrap_or_default() < Duration::from_hours(1));
    let [holder] = &info.attachments[..] else { panic!("{info:?}") };
    assert_eq!((holder.session, holder.mode), (disk.device().session(), Mode::Exclusive));
    assert_eq!([&holder.program, &holder.instance], ["pg", "a"]);
    assert_eq!(refused(db.delete(), MetaCode::Conflict).reason(), Some(Reason::Attached));

    assert_eq!(disk.resized(8 * MIB, Duration::from_millis(10)), Ok(None));
    thread::scope(|scope| {
        let notice = scope.spawn(|| disk.resized(8 * MIB, IO_LIMIT));
        db.resize(16 * MIB).unwrap();
        assert_eq!(notice.join().unwrap(), Ok(Some(16 * MIB)));
    });
    disk.write_at(15 * MIB, vec![1; 512]).unwrap();
    disk.close().unwrap();

    db.set_limits(LimitChanges::default().iops(None).weight(300)).unwrap();
    refused(db.set_limits(LimitChanges::default().iops(1).burst(Duration::MAX)), MetaCode::Invalid);
    (limits.iops, limits.weight) = (None, Some(300));
    assert_eq!(db.info().unwrap().limits, limits);
    db.set_limits(Limits::default().into()).unwrap();
    assert_eq!(db.info().unwrap().limits, Limits::default());

    let listed = |filter: VolumeFilter| cluster.volumes_matching(&filter).unwrap();
    let all = VolumeFilter::default;
    assert_eq!(names(&cluster.volumes().unwrap()), ["other", "vm/db", "vm/web"]);
    assert_eq!(names(&listed(all().label("tenant", "acme"))), ["vm/db", "vm/web"]);
    assert_eq!(names(&listed(all().has_label("role"))), ["vm/db"]);
    assert_eq!(names(&listed(all().prefix("vm/").without_label("role"))), ["vm/web"]);

    let two = NonZeroU32::new(2).unwrap();
    let first = cluster.volume_page(&all(), two, None).unwrap();
    assert_eq!(names(&first.volumes), ["other", "vm/db"]);
    other.delete().unwrap();
    let last = cluster.volume_page(&all(), two, first.next.as_deref()).unwrap();
    assert_eq!((names(&last.volumes), &last.next), (vec!["vm/web"], &None));

    let changes = LabelChanges::default().set("role", "x").remove("role");
    db.set_labels(changes.remove("note").set("note", "a=b, ü")).unwrap();
    refused(db.set_labels(LabelChanges::default().set("no spaces", "")), MetaCode::Invalid);
    let renamed = db.rename("other").unwrap().info().unwrap();
    let labels = [("note", "a=b, ü"), ("tenant", "acme")].map(|(k, v)| (k.into(), v.into()));
    assert_eq!((renamed.id, renamed.labels), (info.id, Labels::from(labels)));
    refused(db.info(), MetaCode::NotFound);
}

#[test]
fn snapshots_and_groups_are_compared_cloned_and_rolled_back() {
    let (_servers, cluster) = start();
    let [data, wal] =
        ["db@1/data", "wal"].map(|name| create(&cluster, name, CreateOptions::default()));
    write(&data, 0, 1);
    write(&wal, 0, 2);
    let cut = cluster.snapshot_group(&[data.name(), wal.name()], "cut").unwrap();
    assert_eq!((cut.len(), cut[0].id), (2, cut[1].id));
    assert_eq!(wal.group("cut").unwrap(), cut);

    write(&data, 0, 3);
    write(&data, 5 * MIB, 3);
    data.snapshot("later").unwrap();
    write(&data, 2 * MIB, 3);
    write(&wal, 0, 4);
    assert_eq!(data.changed_ranges("cut", Some("later")).unwrap(), [0..MIB, 5 * MIB..6 * MIB]);
    let live = data.changed_ranges("cut", None).unwrap();
    assert_eq!(live, [0..MIB, 2 * MIB..3 * MIB, 5 * MIB..6 * MIB]);
    let missing = refused(data.changed_ranges("none", None), MetaCode::NotFound);
    assert_eq!(missing.reason(), Some(Reason::UnknownSnapshot));
    assert!(cluster.volume("").snapshots().is_err());

    refused(wal.clone_group("cut", &[("wal", "a"), ("stranger", "b")]), MetaCode::Invalid);
    refused(wal.clone_group("cut", &[("wal", "a"), ("wal", "b")]), MetaCode::Invalid);
    let clones = wal.clone_group("cut", &[("wal", "a"), (data.name(), "b")]).unwrap();
    assert_eq!(clones.iter().map(first_byte).collect::<Vec<_>>(), [2, 1]);

    let options = CloneOptions::default().size_bytes(16 * MIB).label("use", "test");
    let clone = data.clone_with("later", "clone", options).unwrap();
    let info = clone.info().unwrap();
    let parent = info.parent.unwrap();
    assert_eq!([parent.volume, parent.snapshot], [data.name(), "later"]);
    assert_eq!((info.size_bytes, info.labels["use"].as_str()), (16 * MIB, "test"));
    let [_, later] = &data.snapshots().unwrap()[..] else { panic!("expected two snapshots") };
    assert_eq!((later.name.as_str(), later.state), ("later", SnapshotState::Ready));
    assert_eq!(later.clones, ["clone"]);
    refused(data.delete_snapshot("later"), MetaCode::Conflict);
    clone.flatten().unwrap();
    assert_eq!((clone.info().unwrap().parent, first_byte(&clone)), (None, 3));

    let writer = wal.open(Open::exclusive()).unwrap();
    let attached = refused(data.roll_back_group("cut"), MetaCode::Conflict);
    assert_eq!(attached.reason(), Some(Reason::Attached));
    writer.close().unwrap();
    assert_eq!([&data, &wal].map(first_byte), [3, 4]);
    data.roll_back_group("cut").unwrap();
    assert_eq!([&data, &wal].map(first_byte), [1, 2]);
    data.roll_back("later").unwrap();
    assert_eq!([&data, &wal].map(first_byte), [3, 2]);
    data.delete_snapshot("later").unwrap();
}
