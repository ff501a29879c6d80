//! Snapshots preserve single blocks, and clones inherit them.

use super::{cost::requests, *};

const CHUNKS: usize = 16;

/// A cluster with the full volume `v`, which is one segment.
fn filled(servers: usize) -> (Cluster, Writer) {
    let spec = ClusterSpec { segment_bytes: (CHUNKS * MIB) as u64, ..spec(servers) };
    let cluster = Cluster::start(spec).unwrap();
    let mut v = Writer::create(&cluster, "v", CHUNKS * MIB, Durability::Sync);
    v.write(&cluster, 0, CHUNKS * MIB);
    (cluster, v)
}

impl Writer {
    /// Writes the same block of every chunk.
    fn scatter(&mut self, cluster: &Cluster, block: usize) {
        (0..CHUNKS).for_each(|chunk| self.write(cluster, chunk * MIB + block * BLOCK, BLOCK));
    }

    fn check(&self, cluster: &Cluster, at: usize, len: usize) {
        let found = cluster.block_on(self.volume.read_at(at as u64, len as u32)).unwrap();
        assert!(found == self.data[at..][..len], "{len} bytes at {at} differ");
    }

    /// Takes a snapshot of the volume `name`, and opens its clone.
    fn into_clone(self, cluster: &Cluster, name: &str, clone: &str) -> Self {
        ok(cluster, &format!("snapshot create {name}@s"));
        ok(cluster, &format!("snapshot clone {name}@s {clone}"));
        Self::open(cluster, clone, self.close(cluster))
    }
}

#[test]
fn small_writes_preserve_and_roll_back_only_their_blocks() {
    let (mut cluster, mut v) = filled(3);
    let c = &cluster;
    ok(c, "snapshot create v@a");
    let a = v.data.clone();
    v.scatter(c, 7);
    v.write(c, 9 * BLOCK - 512, 1024);
    let used = ok(c, "volume du v");
    assert_eq!(used["snapshots"][0]["exclusiveBytes"], 18 * BLOCK, "{used:#}");
    assert_eq!(mibs(&used["snapshotBytes"]), 2, "one pack and the index");
    ok(c, "snapshot create v@b");
    let b = v.close(c);

    let [_, writes] = requests(c, || drop(ok(c, "snapshot rollback v@a --confirm v")));
    assert_eq!(writes, CHUNKS as u64);
    await_freed(&mut cluster, "v");
    let used = ok(&cluster, "volume du v");
    assert_eq!(used["snapshots"][1]["exclusiveBytes"], 18 * BLOCK, "{used:#}");
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    for (name, expected) in [("v", &a), ("v@a", &a), ("v@b", &b)] {
        assert_contents(&cluster, name, expected);
    }
    verify_store(&mut cluster, Daemon::Chunkserver(0));
}

#[test]
fn a_clone_copies_only_the_edges_of_a_write_and_reads_any_ancestor_directly() {
    let (cluster, mut clone) = filled(3);
    let c = &cluster;
    for (depth, (parent, name)) in
        [("v", "c1"), ("c1", "c2"), ("c2", "c3"), ("c3", "c4")].into_iter().enumerate()
    {
        clone = clone.into_clone(c, parent, name);
        assert_eq!(requests(c, || clone.scatter(c, depth)), [0, CHUNKS as u64]);
    }
    // The first write is refused, and its repetition follows two copy-ups.
    let [_, writes] = requests(c, || clone.write(c, 9 * BLOCK - 512, 3 * BLOCK));
    assert_eq!(writes, 4);
    assert_eq!(mibs(&ok(c, "volume du c4")["snapshotBytes"]), 0);
    clone.check(c, 0, CHUNKS * MIB);

    // Each renewal of the lease takes one more request, however slow the machine is.
    let started = std::time::Instant::now();
    let [reads, _] =
        requests(c, || (0..200).for_each(|block| clone.check(c, MIB + block * BLOCK, BLOCK)));
    let renewals = 1 + started.elapsed().as_millis() as u64 / 50;
    assert!(reads <= 200 + renewals, "{reads} requests for 200 reads");
}

#[test]
fn a_reader_sees_each_write_to_a_block_that_it_knew_as_inherited() {
    let (cluster, v) = filled(3);
    let c = &cluster;
    let mut writer = v.into_clone(c, "v", "c");
    writer.write(c, 0, BLOCK);
    let reader = open(c, "c", Open::read_only());
    for at in (1..=5).map(|block| block * BLOCK) {
        for _ in 0..3 {
            let found = c.block_on(reader.read_at(at as u64, 2 * BLOCK as u32)).unwrap();
            assert!(found == writer.data[at..][..2 * BLOCK], "the blocks at {at} are stale");
            writer.write(c, at, BLOCK);
        }
    }
}

#[test]
fn a_holder_that_was_taken_over_reads_no_stale_inherited_block() {
    let (cluster, v) = filled(3);
    let c = &cluster;
    let mut old = v.into_clone(c, "v", "c");
    old.write(c, 0, BLOCK);
    for block in 1..=5 {
        (0..3).for_each(|_| old.check(c, block * BLOCK, BLOCK));
        let volume = open(c, "c", Open::exclusive().take_over());
        let mut new = Writer { volume, data: old.data.clone(), random: old.random.clone() };
        new.write(c, block * BLOCK, BLOCK);
        let stale = c.block_on(old.volume.read_at((block * BLOCK) as u64, BLOCK as u32));
        assert_eq!(stale.map(drop).map_err(|error| error.kind), Err(Kind::Fenced));
        old = new;
    }
}

#[test]
fn partly_inherited_chunks_read_through_an_unwritten_ancestor() {
    let (cluster, v) = filled(3);
    let c = &cluster;
    let mut middle = v.into_clone(c, "v", "middle");
    middle.scatter(c, 1);
    // The snapshot of this clone has no segment.
    let mut clone = middle.into_clone(c, "middle", "unwritten").into_clone(c, "unwritten", "c");
    clone.scatter(c, 3);
    ok(c, "snapshot create c@s");
    let kept = clone.data.clone();
    clone.scatter(c, 2);
    clone.check(c, 2 * MIB + BLOCK + 512, 3 * BLOCK);
    assert_contents(c, "c", &clone.data);
    assert_contents(c, "c@s", &kept);
}

#[test]
fn a_partly_inherited_clone_is_backed_up_coded_migrated_rolled_back_and_flattened() {
    let (cluster, v) = filled(4);
    let c = &cluster;
    let mut site = Cluster::start(spec(1)).unwrap();
    let repo = format!("--repo {}/repo", c.directory().display());
    let mut clone = v.into_clone(c, "v", "c");
    clone.scatter(c, 5);
    clone.write(c, 4 * MIB, 4 * MIB);
    ok(c, "snapshot create c@a");
    ok(c, &format!("backup create c@a {repo}"));
    ok(&site, &format!("standby create c --replicas 1 {repo}"));
    let a = clone.data.clone();
    // These change only from inherited to zero, and from inherited to written.
    clone.discard(c, MIB + 9 * BLOCK, BLOCK);
    clone.write(c, 2 * MIB + 9 * BLOCK, 512);
    ok(c, "snapshot create c@b");
    let range = json!([{ "offset": MIB, "bytes": 2 * MIB }]);
    assert_eq!(ok(c, "snapshot diff c@a --to b")["items"], range);
    ok(c, &format!("backup create c@b {repo}"));
    ok(&site, "snapshot create c@before");
    ok(&site, &format!("standby update c {repo}"));
    assert_contents(&site, "c", &clone.data);
    await_output(&mut site, "volume du c", |used| {
        used["snapshots"][0]["exclusiveBytes"] == 2 * BLOCK
    });

    let coded = ok(c, "volume encode c --erasure 2+2 --wait");
    assert!(coded["replicatedBytes"].as_u64() > Some(0), "partly inherited chunks: {coded}");
    clone.scatter(c, 6);
    let ids: Vec<_> =
        (0..4).map(|i| c.server_run(Daemon::Chunkserver(i)).unwrap().server).collect();
    for to in [&ids[..3], &ids[1..]] {
        ok(
            c,
            &format!("volume migrate c --to {},{},{} --probation 0s --wait", to[0], to[1], to[2]),
        );
    }
    assert_contents(c, "c", &clone.close(c));
    ok(c, "snapshot rollback c@a --confirm c");
    assert_contents(c, "c", &a);
    for snapshot in ["a", "b"] {
        ok(c, &format!("snapshot delete c@{snapshot} --confirm c"));
    }
    ok(c, "volume flatten c");
    ok(c, "snapshot delete v@s --confirm v");
    assert_contents(c, "c", &a);
}
