//! Whole chunks are preserved where they lie, and then behave like any other chunk.

use super::*;

/// For each chunk of `data`, the slots of a server that hold it.
fn slots_with(cluster: &Cluster, server: usize, data: &[u8]) -> Vec<Vec<usize>> {
    cluster.destage().unwrap();
    let path = cluster.directory().join(format!("{}/d0/slots", Daemon::Chunkserver(server)));
    let file = fs::read(path).unwrap();
    let find = |chunk: &[u8]| {
        let slots = file.chunks(MIB).enumerate();
        slots.filter(|(_, slot)| *slot == chunk).map(|(number, _)| number).collect()
    };
    data.chunks(MIB).map(find).collect()
}

#[test]
fn overwritten_chunks_stay_in_their_slots_on_every_replica() {
    let mut cluster = Cluster::start(spec(3)).unwrap();
    let mut v = Writer::create(&cluster, "v", SIZE, Durability::Sync);
    v.write(&cluster, 0, SIZE);
    let kept = v.data.clone();
    let before = [0, 1, 2].map(|server| slots_with(&cluster, server, &kept));
    assert!(before.iter().flatten().all(|slots| slots.len() == 1), "{before:?}");
    ok(&cluster, "snapshot create v@s");
    v.write(&cluster, 0, SIZE);
    assert_contents(&cluster, "v@s", &kept);
    assert_eq!(mibs(&ok(&cluster, "volume du v")["snapshots"][0]["exclusiveBytes"]), 6);
    assert_eq!([0, 1, 2].map(|server| slots_with(&cluster, server, &kept)), before);
    assert_contents(&cluster, "v@s", &kept);
    assert_contents(&cluster, "v", &v.close(&cluster));
    verify_store(&mut cluster, Daemon::Chunkserver(0));
}

#[test]
fn preserved_chunks_survive_catch_up_migration_tiering_and_erasure_coding() {
    let hdd = DeviceSpec { name: "hdd".into(), tier: rpc::Tier::Hdd, ..DeviceSpec::default() };
    let nvme = DeviceSpec { tier: rpc::Tier::Nvme, ..DeviceSpec::default() };
    let mut cluster = Cluster::start(ClusterSpec { devices: vec![nvme, hdd], ..spec(4) }).unwrap();
    let daemons = [0, 1, 2, 3].map(Daemon::Chunkserver);
    let ids = daemons.map(|daemon| cluster.server_run(daemon).unwrap().server.to_string());
    // A migration compares the replicas, including their snapshot areas.
    let migrate = |cluster: &Cluster, to: &[String]| {
        ok(cluster, &format!("volume migrate v --to {} --probation 0s --wait", to.join(",")));
    };
    let mut v = Writer::create(&cluster, "v", SEGMENT, Durability::Sync);
    let volume = ok(&cluster, "volume show v")["id"].as_u64().unwrap();
    migrate(&cluster, &ids[..3]);
    v.write(&cluster, 0, SEGMENT);
    cluster.destage().unwrap();
    let mut taken = Vec::new();
    let mut overwrite = |cluster: &Cluster| {
        let label = format!("v@s{}", taken.len());
        ok(cluster, &format!("snapshot create {label}"));
        taken.push((label, v.data.clone()));
        v.write(cluster, 0, SEGMENT);
        for (label, data) in &taken {
            assert_contents(cluster, label, data);
        }
        assert_contents(cluster, "v", &v.data);
    };

    overwrite(&cluster);
    cluster.kill(daemons[1]).unwrap();
    overwrite(&cluster);
    cluster.restart(daemons[1]).unwrap();
    cluster.await_full_redundancy(volume, LIMIT).unwrap();
    migrate(&cluster, &ids[1..]);
    overwrite(&cluster);
    ok(&cluster, "tier policy set --volume v --pin hdd");
    // Each replica has two live chunks, six versions and the table.
    await_output(&mut cluster, "tier status", |status| {
        status["volumes"][0]["tierBytes"]["hdd"] == 3 * 9 * MIB
    });
    overwrite(&cluster);
    ok(&cluster, "volume encode v --erasure 2+2 --wait");
    overwrite(&cluster);
    verify_store(&mut cluster, daemons[1]);
}

#[test]
fn a_full_server_that_missed_a_deletion_frees_the_snapshot_and_rejoins() {
    let devices = vec![DeviceSpec { capacity_bytes: 64 << 20, ..DeviceSpec::default() }];
    let spec = ClusterSpec { devices, shards: 1, segment_bytes: 32 << 20, ..spec(3) };
    let mut cluster = Cluster::start(spec).unwrap();
    let mut v = Writer::create(&cluster, "v", 32 * MIB, Durability::Sync);
    let volume = ok(&cluster, "volume show v")["id"].as_u64().unwrap();
    v.scribble(&cluster);
    ok(&cluster, "snapshot create v@s");
    // A destage round releases reserved slots, which makes room for a few more chunks.
    for _ in 0..2 {
        let error = (0..32).find_map(|chunk| v.try_write(&cluster, chunk * MIB, MIB).err());
        assert_eq!(error.expect("two copies do not fit").kind, Kind::NoSpace);
        cluster.destage().unwrap();
    }
    let absent = Daemon::Chunkserver(2);
    cluster.kill(absent).unwrap();
    ok(&cluster, "snapshot delete v@s --confirm v");
    await_freed(&mut cluster, "v");
    // The deletion leaves the primary's log.
    cluster.destage().unwrap();
    cluster.restart(absent).unwrap();
    cluster.await_full_redundancy(volume, LIMIT).unwrap();
    assert_contents(&cluster, "v", &v.close(&cluster));
    verify_store(&mut cluster, absent);
}
