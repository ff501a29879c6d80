//! The cost of operations on clones and snapshots follows the request, not the size of the volume.

use std::thread;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::*;

/// Requests of one kind that the chunkservers have answered.
fn answered(cluster: &Cluster, kind: &str) -> u64 {
    let name = format!("tidewater_shard_ops_total{{op=\"{kind}\"}}");
    (0..3).map(|index| metric(cluster, Daemon::Chunkserver(index), &name) as u64).sum()
}

/// The reads and writes that `work` needs.
pub(super) fn requests(cluster: &Cluster, work: impl FnOnce()) -> [u64; 2] {
    let kinds = ["read", "write"];
    let before = kinds.map(|kind| answered(cluster, kind));
    work();
    [0, 1].map(|i| answered(cluster, kinds[i]) - before[i])
}

fn data_runs(cluster: &Cluster, volume: &Volume, len: usize) -> Vec<(u64, bool)> {
    let runs = cluster.block_on(volume.extents(0..len as u64)).unwrap();
    runs.iter().map(|run| (run.len / MIB as u64, run.data)).collect()
}

#[test]
fn whole_chunks_of_a_clone_are_replaced_without_copying() {
    const SEGMENT: usize = 8 * MIB;
    let mut cluster = Cluster::start(ClusterSpec { segment_bytes: 8 << 20, ..spec(3) }).unwrap();
    let c = &cluster;
    // The third segment is a hole, and the fourth has one short chunk.
    let mut v = Writer::create(c, "v", 3 * SEGMENT + 2 * BLOCK, Durability::Flush);
    v.write(c, 0, 2 * SEGMENT - MIB);
    v.write(c, 3 * SEGMENT, 2 * BLOCK);
    ok(c, "snapshot create v@gold");
    ok(c, "snapshot clone v@gold c");
    ok(c, "volume resize c 40MiB");
    let mut clone = Writer::open(c, "c", v.data.clone());
    clone.data.resize(40 * MIB, 0);
    clone.write(c, MIB, BLOCK);
    ok(c, "snapshot create c@before");
    let before = clone.data.clone();

    assert_eq!(requests(c, || clone.write(c, 2 * MIB, 2 * MIB)), [0, 2]);
    assert_eq!(requests(c, || clone.discard(c, SEGMENT, SEGMENT / 2)), [1, 1]);
    assert_eq!(requests(c, || clone.discard(c, 2 * SEGMENT, SEGMENT)), [0, 0]);
    assert_eq!(requests(c, || clone.discard(c, 4 * SEGMENT, SEGMENT)), [0, 0]);
    assert_eq!(ok(c, "volume show c")["placedSegments"], 2);
    ok(c, "snapshot create c@between");
    let between = clone.data.clone();
    let range = |first, count| json!({ "offset": first * MIB, "bytes": count * MIB });
    let changed = ok(c, "snapshot diff c@before --to between");
    assert_eq!(changed["items"], json!([range(2, 2), range(8, 4)]));
    // The range has inherited chunks, and stored ones that the snapshots share.
    assert_eq!(requests(c, || clone.discard(c, 0, SEGMENT - MIB)), [0, 1]);
    assert_eq!(data_runs(c, &clone.volume, SEGMENT), [(7, false), (1, true)]);
    clone.write(c, 2 * SEGMENT - BLOCK, BLOCK);
    clone.discard(c, SEGMENT + 4 * MIB + BLOCK, 2 * MIB);
    clone.discard(c, 3 * SEGMENT, MIB);

    // The snapshots hold the two overwritten chunks, and one block with its index. No discard has allocated a chunk.
    let used = ok(c, "volume du c");
    assert_eq!(["dataBytes", "snapshotBytes"].map(|field| mibs(&used[field])), [1, 4], "{used:#}");
    assert_eq!([0, 1].map(|i| mibs(&used["snapshots"][i]["exclusiveBytes"])), [0, 2]);
    let live = clone.close(c);
    let servers = [0, 1, 2].map(Daemon::Chunkserver);
    cluster.kill_together(&servers).unwrap();
    for daemon in servers {
        cluster.restart(daemon).unwrap();
    }
    let c = &cluster;
    for (name, expected) in
        [("c@before", &before), ("c@between", &between), ("c", &live), ("v@gold", &v.data)]
    {
        assert_contents(c, name, expected);
    }

    for snapshot in ["before", "between"] {
        ok(c, &format!("snapshot delete c@{snapshot} --confirm c"));
    }
    let [_, copied] = requests(c, || drop(ok(c, "volume flatten c")));
    assert_eq!(copied, 3, "one chunk is still inherited, and parts of two");
    assert_contents(c, "c", &live);
    await_freed(&mut cluster, "c");
    verify_store(&mut cluster, servers[0]);
}

#[test]
fn du_makes_one_request_per_segment() {
    let cluster = Cluster::start(spec(3)).unwrap();
    let c = &cluster;
    let mut v = Writer::create(c, "v", SIZE, Durability::Sync);
    for name in ["a", "b", "c", "d"] {
        v.write(c, 0, SIZE);
        ok(c, &format!("snapshot create v@{name}"));
    }
    let mut used = Value::Null;
    assert_eq!(requests(c, || used = ok(c, "volume du v")), [3, 0]);
    assert_eq!(["dataBytes", "snapshotBytes"].map(|field| mibs(&used[field])), [6, 18]);
    assert_eq!([0, 1, 2, 3].map(|i| mibs(&used["snapshots"][i]["exclusiveBytes"])), [6, 6, 6, 0]);
}

#[test]
fn a_slow_cut_holds_no_writes_and_outlasts_the_timeout() {
    const SEGMENTS: usize = 160;
    let spec = ClusterSpec { segment_bytes: MIB as u64, ..spec(3) };
    let mut cluster = Cluster::start(spec).unwrap();
    // With one replica, a paused server stalls its own segments and nothing fails over.
    cluster.create_volume("v", (SEGMENTS * MIB) as u64, 1, Durability::Sync).unwrap();
    let volume = open(&cluster, "v", Open::exclusive());
    let write = |segment: usize, byte| volume.write_at((segment * MIB) as u64, vec![byte; BLOCK]);
    let writes = stream::iter(0..SEGMENTS).map(|segment| write(segment, 1)).buffer_unordered(16);
    cluster.block_on(writes.try_collect::<()>()).unwrap();
    let paused = Daemon::Chunkserver(0);
    let server = cluster.server_run(paused).unwrap().server;
    let id = ok(&cluster, "volume show v")["id"].as_u64().unwrap();
    let request = rpc::ListSegmentsRequest { volume: id, first: 0, limit: 64, linearizable: true };
    let segments = cluster.block_on(cluster.control().list_segments(request)).unwrap().segments;
    let elsewhere = segments.iter().find(|s| s.members[0].server != server).unwrap().index as usize;

    cluster.pause(paused).unwrap();
    let endpoint = cluster.endpoints().join(",");
    let creating = thread::spawn(move || {
        tidewater(&["snapshot", "create", "v@s", "--timeout", "2s", "--endpoint", &endpoint])
    });
    await_output(&mut cluster, "snapshot list v", |list| list["items"][0]["state"] == "creating");
    cluster.block_on(write(elsewhere, 2)).unwrap();
    // The stall outlasts the command's timeout.
    thread::sleep(Duration::from_secs(3));
    cluster.resume(paused).unwrap();
    creating.join().unwrap().expect_code(0);

    cluster.block_on(write(elsewhere, 3)).unwrap();
    let snapshot = open(&cluster, "v@s", Open::read_only());
    let found = cluster.block_on(snapshot.read_at((elsewhere * MIB) as u64, 512)).unwrap();
    assert_eq!(found[0], 2, "the snapshot ends with the write during its preparation");
}
