//! A live restore fetches the chunks that the original volume visited most before the others.

use std::{thread, time::Duration};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::{ClusterSpec, wait_until};
use tidewater_client::{Open, blocking::Disk, rpc};
use tidewater_proto::rpc::Durability;

use super::{MIB, Site};
use crate::shell::LIMIT;

/// A smaller backup has no hints.
const CHUNKS: u64 = 256;
/// Both are late in address order, and in different segments.
const READ: u64 = 250;
const WRITTEN: u64 = 190;

/// The only data of a chunk.
fn block(chunk: u64) -> Vec<u8> {
    let mut data = vec![0; 4096];
    StdRng::seed_from_u64(chunk).fill_bytes(&mut data);
    data
}

#[test]
fn the_most_visited_chunks_arrive_first_also_after_a_prune() {
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let Some(site) = Site::start(spec) else { return };
    site.cluster.create_volume("v", CHUNKS * MIB, 1, Durability::Flush).unwrap();
    let disk = Disk::new(site.open("v", Open::exclusive())).unwrap();
    for chunk in 0..CHUNKS {
        disk.write_at(chunk * MIB, block(chunk)).unwrap();
    }
    // Accesses within one second count as a single visit.
    thread::sleep(Duration::from_secs(1));
    disk.read_at(READ * MIB, 4096).unwrap();
    disk.write_at(WRITTEN * MIB, block(WRITTEN)).unwrap();
    disk.close().unwrap();
    site.shell.run("tidewater backup create v $REPO; tidewater backup prune --keep-last 1 $REPO");

    // At this rate, the address order would need half a minute to reach the first of the two.
    site.limit_rate(24 << 10);
    let mut job = site.restore("v", "copy");
    let has_copied_some = || {
        let listed = site.cluster.control().list_jobs(rpc::ListJobsRequest::default());
        let jobs = site.cluster.block_on(listed).unwrap().jobs;
        let is_far_enough = jobs.iter().any(|job| job.done >= 20 * MIB);
        is_far_enough.then_some(()).ok_or_else(|| format!("{jobs:?}"))
    };
    wait_until("the first chunks", LIMIT, has_copied_some).unwrap();
    job.kill();

    // Without a job, only the chunks that have been copied can be read.
    let disk = Disk::new(site.open("copy", Open::read_only())).unwrap();
    for chunk in [READ, WRITTEN] {
        assert!(disk.read_at(chunk * MIB, 4096).unwrap() == block(chunk), "chunk {chunk} differs");
    }
    assert!(site.is_restoring("copy"));
}
