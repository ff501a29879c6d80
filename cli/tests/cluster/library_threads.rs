//! Open volumes share threads, and idle ones give up their connections without losing a guarantee.

use std::{fs, thread, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};
use tidewater_client::{
    BlockDeviceExt as _, Kind, Open, Volume,
    blocking::{wait, wait_while},
};
use tidewater_proto::rpc::Durability;

use crate::scene::three_servers;

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_mins(2);
/// The number of connections above which idle volumes close theirs at once.
const CROWDED: usize = 384;

fn open(cluster: &Cluster, name: &str, options: Open) -> Volume {
    wait(cluster.control().volume(name).open(options.io_timeout(LIMIT))).unwrap()
}

fn count(directory: &str) -> usize {
    fs::read_dir(format!("/proc/self/{directory}")).unwrap().count()
}

#[test]
fn idle_volumes_close_their_connections_and_still_flush_resize_and_get_fenced() {
    let cluster = &Cluster::start(ClusterSpec { chunkservers: 1, ..three_servers(MIB) }).unwrap();
    let before = (count("fd"), count("task"));
    let [unflushed, fenced, image] = ["unflushed", "fenced", "image"].map(|name| {
        cluster.create_volume(name, MIB, 1, Durability::Flush).unwrap();
        let volume = open(cluster, name, Open::exclusive().lazy_watch());
        wait(volume.write_at(0, vec![7; 512])).unwrap();
        volume
    });
    let reader = |_| cluster.control().volume("image").open(Open::read_only().io_timeout(LIMIT));
    let readers = stream::iter(0..CROWDED + 100).map(reader).buffer_unordered(32);
    let readers: Vec<_> = wait(readers.try_collect()).unwrap();
    assert!(count("task") <= before.1 + 16, "{} threads", count("task"));

    let unconnected = count("fd");
    for readers in readers.chunks(CROWDED - 20) {
        // The earlier readers become idle.
        thread::sleep(Duration::from_millis(500));
        for reader in readers {
            assert_eq!(wait(reader.read_at(0, 512)).unwrap(), vec![7; 512]);
        }
    }
    assert!(count("fd") <= unconnected + CROWDED, "{} descriptors", count("fd"));

    wait(unflushed.flush()).unwrap();
    cluster.block_on(cluster.control().volume("unflushed").resize(2 * MIB)).unwrap();
    assert_eq!(wait_while(unflushed.resized(MIB), LIMIT, || false), Some(Ok(2 * MIB)));
    let successor = open(cluster, "fenced", Open::exclusive().take_over());
    assert_eq!(wait(fenced.write_at(0, vec![8; 512])).unwrap_err().kind, Kind::Fenced);
    assert_eq!(wait(fenced.resized(MIB)).unwrap_err().kind, Kind::Fenced);
    assert_eq!(wait(successor.read_at(0, 512)).unwrap(), vec![7; 512]);

    drop((unflushed, fenced, image, readers, successor));
    let freed = wait_until("closed volumes to free their resources", LIMIT, || {
        // The blocking API's thread stays, and the harness has connected to the meta nodes.
        let now = (count("fd"), count("task"));
        let is_freed = now.0 <= before.0 + 8 && now.1 <= before.1 + 1;
        is_freed.then_some(()).ok_or(format!("{now:?}, and {before:?} before"))
    });
    freed.unwrap();
}
