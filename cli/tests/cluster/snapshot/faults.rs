//! INV-SNAP on real processes: group snapshots under a chain of dependent writes, while servers stall and die.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
};

use super::*;

const VOLUMES: [&str; 2] = ["a", "b"];
/// One link in each segment of each volume.
const LINKS: u64 = 6;
const ROUNDS: usize = 9;

/// The volume and offset to which write `n` goes.
fn link(n: u64) -> (usize, u64) {
    ((n % 2) as usize, n % LINKS / 2 * SEGMENT as u64)
}

#[derive(Default)]
struct Chain {
    acknowledged: AtomicU64,
    stop: AtomicBool,
}

impl Chain {
    /// Issues each write only after the previous one is acknowledged.
    fn run(&self, volumes: &[Volume; 2]) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        while !self.stop.load(SeqCst) {
            let n = self.acknowledged.load(SeqCst) + 1;
            let (volume, offset) = link(n);
            runtime
                .block_on(volumes[volume].write_at(offset, n.to_le_bytes().repeat(BLOCK / 8)))
                .unwrap();
            self.acknowledged.store(n, SeqCst);
        }
    }
}

/// The write found at each link of a group snapshot, in ascending order.
fn read_links(cluster: &Cluster, name: &str) -> Vec<u64> {
    let opened = VOLUMES.map(|volume| open(cluster, volume, Open::read_only().snapshot(name)));
    let read = |(volume, offset): (usize, u64)| {
        let data = cluster.block_on(opened[volume].read_at(offset, BLOCK as u32)).unwrap();
        u64::from_le_bytes(*data.first_chunk().unwrap())
    };
    let mut found: Vec<_> = (0..LINKS).map(link).map(read).collect();
    found.sort_unstable();
    found
}

/// The last write of a snapshot, or `None` if an earlier one is missing.
fn prefix_end(found: &[u64]) -> Option<u64> {
    found.last().copied().filter(|&last| found.iter().copied().eq(last + 1 - LINKS..=last))
}

#[test]
fn a_group_snapshot_never_has_a_write_without_its_predecessors() {
    let mut cluster = Cluster::start(spec(4)).unwrap();
    let volumes = [("a", Durability::Sync), ("b", Durability::Flush)]
        .map(|(name, durability)| Writer::create(&cluster, name, SIZE, durability).volume);
    let chain = Arc::new(Chain::default());
    let writer = thread::spawn({
        let chain = Arc::clone(&chain);
        move || chain.run(&volumes)
    });
    let advance = |cluster: &mut Cluster| {
        let target = chain.acknowledged.load(SeqCst) + 2 * LINKS;
        let advanced = cluster.await_condition("the chain to advance", LIMIT, |_| {
            assert!(!writer.is_finished(), "a write failed");
            let reached = chain.acknowledged.load(SeqCst);
            if reached >= target { Ok(reached) } else { Err(format!("{reached} of {target}")) }
        });
        advanced.unwrap()
    };
    // A planted bug that the checker must find: the volumes are cut one after the other.
    for volume in VOLUMES {
        advance(&mut cluster);
        ok(&cluster, &format!("snapshot create {volume}@torn"));
    }
    let mut taken = Vec::new();
    for round in 0..ROUNDS {
        let floor = advance(&mut cluster);
        let victim = Daemon::Chunkserver(round % 4);
        let create = format!("snapshot create a@s{round} b@s{round}");
        let endpoint = cluster.endpoints().join(",");
        let creating = thread::spawn(move || {
            let flags = ["--timeout", "60s", "--endpoint", &endpoint];
            tidewater(&create.split(' ').chain(flags).collect::<Vec<_>>())
        });
        // The fault lands before, during or after the cut.
        thread::sleep(Duration::from_millis(
            (round as u64 * 37 + tidewater_proto::testing::seed() % 80) % 80,
        ));
        if round % 3 == 2 {
            cluster.restart(victim).unwrap();
        }
        let created = creating.join().unwrap();
        let ceiling = chain.acknowledged.load(SeqCst) + 1;
        if created.code == 0 {
            taken.push((format!("s{round}"), floor..=ceiling));
        } else {
            assert!(created.stderr.contains("no snapshot was taken"), "{}", created.stderr);
        }
    }
    chain.stop.store(true, SeqCst);
    writer.join().unwrap();
    assert!(taken.len() > ROUNDS / 2, "{taken:?}");
    assert_eq!(prefix_end(&read_links(&cluster, "torn")), None);
    for (name, allowed) in taken {
        let found = read_links(&cluster, &name);
        let is_sound = prefix_end(&found).is_some_and(|last| allowed.contains(&last));
        assert!(is_sound, "INV-SNAP: {name} has {found:?} and must end within {allowed:?}");
    }
}
