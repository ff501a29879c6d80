//! Coding, reads and thaws through real shards, with a minimal stand-in for the meta leader.

use std::time::Duration;

use tidewater_proto::{
    entry::Payload,
    erasure::{
        Base, BaseId, BaseState, ChunkSet, CodingPolicy, Fragment, Order, Report, Scheme, Usage,
    },
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, ServerId},
    peer::{Action, Refusal, Reply},
    record::{Durability, Member, SALVAGED, SetChange},
    rpc,
    snapshot::Cut,
};

use super::net::{Net, extent, member};
use crate::{
    replica::RequestId,
    shard::{Job, Purpose, ReadJob, ShardCommand},
    store::Completion,
};

const MIB: u64 = CHUNK_BYTES;
const CHUNKS: u64 = 3;
const SCHEME: Scheme = Scheme { data: 2, parity: 1 };

/// Two members and a spare server, each with one fragment of every base.
struct Cluster {
    net: Net,
    /// Reference copy of the start of the segment, against which reads are checked.
    model: Vec<u8>,
    last_base: u64,
    usage: Usage,
}

fn payload(extent: Extent, byte: u8) -> Payload {
    Payload::new(extent, vec![byte; extent.len() as usize].into())
}

impl Cluster {
    /// Writes a part of each of the first chunks, at either end.
    fn new(durability: Durability) -> Self {
        let mut net = Net::new(&[256 * MIB; 3], 1);
        net.commit(|r| {
            r.durability = durability;
            r.coding.policy = Some(CodingPolicy { scheme: SCHEME, cold_after_ms: None });
        });
        let model = vec![0; (CHUNKS * MIB) as usize];
        let mut cluster = Self { net, model, last_base: 0, usage: Usage::default() };
        for chunk in 0..CHUNKS {
            cluster.write(extent(chunk * MIB, 8192), chunk as u8 + 1);
            cluster.write(extent((chunk + 1) * MIB - 8192, 8192), chunk as u8 + 11);
        }
        cluster
    }

    fn coded(durability: Durability) -> Self {
        let mut cluster = Self::new(durability);
        cluster.encode(1);
        assert_eq!((cluster.references(1), cluster.usage.replicated), (3, 0));
        cluster
    }

    fn change(&mut self, extent: Extent, byte: u8, action: Action<Payload>) {
        let reply = self.net.ask(action);
        assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
        self.model[extent.offset() as usize..extent.end() as usize].fill(byte);
    }

    fn write(&mut self, extent: Extent, byte: u8) {
        self.change(extent, byte, Action::Write { extent, data: payload(extent, byte) });
    }

    /// Reads both ends of every chunk, with reads that are unaligned and cross the chunk boundaries.
    fn check(&mut self) {
        for boundary in (0..=CHUNKS).map(|chunk| chunk * MIB) {
            let start = boundary.saturating_sub(8704);
            let end = (boundary + 8704).min(CHUNKS * MIB);
            let extent = extent(start, end - start);
            let Reply::Data(data) = self.net.ask(Action::Read { extent }) else {
                panic!("{extent:?} is unreadable");
            };
            data.verify(extent).expect("the checksums match");
            assert!(data.data == self.model[start as usize..end as usize], "{extent:?}");
        }
    }

    fn references(&mut self, server: u64) -> u32 {
        self.net.shard(server).replicas.owned[&ReplicaId(server)].replica.coded().chunks().len()
    }

    fn encode(&mut self, id: u64) {
        self.net.commit(|r| r.coding.order = Some(Order::Encode { id }));
        self.run_until(|cluster| {
            cluster.usage.encoded == id && cluster.states() == [BaseState::Ready]
        });
        self.net.commit(|r| r.coding.order = None);
        self.net.run_for(Duration::from_millis(500));
    }

    fn states(&self) -> Vec<BaseState> {
        self.net.record.coding.bases.iter().map(|base| base.state).collect()
    }

    fn run_until(&mut self, reached: impl Fn(&Self) -> bool) {
        for _ in 0..1_000 {
            if reached(self) {
                return;
            }
            self.net.run_for(Duration::from_millis(25));
            for report in std::mem::take(&mut self.net.coding) {
                self.decide(report);
            }
        }
        panic!("stuck at {:?}, {:?}", self.net.record.coding, self.usage);
    }

    fn decide(&mut self, report: Report) {
        let revision = self.net.record.revision;
        match report {
            Report::Wanted { revision: seen, .. } if seen == revision => {
                self.last_base += 1;
                let id = BaseId(self.last_base);
                let state = BaseState::Building;
                let fragment =
                    |server| Fragment::new(ReplicaId(100 * id.0 + server), ServerId(server));
                let fragments = (1..=3).map(fragment).collect();
                let chunks = ChunkSet::default();
                self.net.commit(|r| {
                    let epoch = r.epoch;
                    r.coding.bases.push(Base {
                        id,
                        state,
                        scheme: SCHEME,
                        epoch,
                        chunks,
                        fragments,
                    });
                });
            }
            Report::Built { chunks, hashes, .. } => self.net.commit(|r| {
                let base = r.coding.bases.last_mut().expect("being built");
                base.state = BaseState::Ready;
                base.chunks = chunks;
                base.fragments.iter_mut().zip(hashes).for_each(|(f, hash)| f.hash = Some(hash));
            }),
            Report::Unreferenced { base, .. } => self.net.commit(|r| {
                let fragments = r.coding.base(base).map(|base| base.fragments.clone());
                let retired =
                    |f: Fragment| Member { replica: f.id, server: f.server, fresh: false };
                r.retired.extend(fragments.into_iter().flatten().map(retired));
                r.coding.bases.retain(|other| other.id != base);
            }),
            Report::Usage(usage) => {
                if usage.revision == revision
                    && !usage.busy
                    && self.states() == [BaseState::Ready; 2]
                {
                    self.net.commit(|r| r.coding.bases[0].state = BaseState::Draining);
                }
                self.usage = usage;
            }
            Report::Wanted { .. } => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn coded_chunks_are_read_and_changed_like_any_other_without_meta() {
    for durability in [Durability::Sync, Durability::Flush] {
        let mut cluster = Cluster::coded(durability);
        assert!(
            (1..=2).all(|id| cluster
                .net
                .shard(id)
                .store
                .contents
                .chunk_table(ReplicaId(id))
                .is_empty())
        );
        cluster.check();
        let runs = cluster.net.ask(Action::Extents { extent: extent(0, 4 * MIB) });
        assert_eq!(runs, Reply::Extents(vec![(3 * MIB as u32, true), (MIB as u32, false)]));

        let block = extent(2 * MIB, 4096);
        let expect = payload(block, 3);
        let data = payload(block, 21);
        cluster.change(block, 21, Action::Compare { extent: block, expect, data });
        let across = extent(MIB - 512, 1024);
        cluster.change(across, 0, Action::Zero { extent: across, discard: true });
        cluster.check();
        assert_eq!(cluster.references(1), 0);
    }
}

#[test]
fn a_recode_replaces_the_base_and_a_thaw_order_removes_it() {
    let mut cluster = Cluster::coded(Durability::Sync);
    cluster.write(extent(MIB + 512, 512), 22);
    cluster.encode(2);
    assert_eq!(cluster.usage.references, [(BaseId(2), 3)]);
    cluster.check();
    cluster.net.commit(|r| {
        r.coding.order = Some(Order::Thaw);
        r.coding.bases[0].state = BaseState::Draining;
    });
    cluster.run_until(|cluster| cluster.states().is_empty());
    cluster.net.run_for(Duration::from_millis(500));
    cluster.check();
    assert!(
        cluster.net.content(2, extent(MIB, MIB)) == cluster.model[MIB as usize..][..MIB as usize]
    );
}

#[test]
fn the_map_survives_restarts_and_reaches_a_learner_that_takes_over() {
    let mut cluster = Cluster::coded(Durability::Sync);
    // The primary recovers the map from its row, and the member from its journal.
    cluster.net.destage(1);
    for id in [1, 2] {
        cluster.net.stop(ServerId(id));
        cluster.net.start(ServerId(id));
    }
    cluster.net.commit(|r| r.epoch = r.epoch.next());
    cluster.net.run_for(Duration::from_secs(2));
    assert_eq!([cluster.references(1), cluster.references(2)], [3, 3]);
    cluster.write(extent(512, 512), 23);
    cluster.net.commit(|r| r.learners.push(member(3)));
    cluster.net.await_proposal(SetChange::Promote { replica: ReplicaId(3) });
    cluster.net.commit(|r| {
        r.members.append(&mut r.learners);
        r.epoch = r.epoch.next();
        r.primary = ReplicaId(3);
    });
    cluster.net.run_for(Duration::from_secs(2));
    assert_eq!(cluster.references(3), 2);
    cluster.check();
}

#[test]
fn an_idle_segment_is_coded_once_it_is_cold_and_a_rewritten_chunk_waits() {
    let mut cluster = Cluster::new(Durability::Sync);
    let policy = CodingPolicy { scheme: SCHEME, cold_after_ms: Some(4_000) };
    cluster.net.commit(|r| r.coding.policy = Some(policy));
    cluster.net.run_for(Duration::from_secs(3));
    cluster.write(extent(0, 512), 24);
    assert!(cluster.net.coding.iter().all(|report| matches!(report, Report::Usage(_))));
    cluster.run_until(|cluster| !cluster.usage.references.is_empty());
    assert_eq!(
        (&cluster.usage.references[..], cluster.usage.replicated),
        (&[(BaseId(1), 2)][..], 1)
    );
    cluster.run_until(|cluster| cluster.usage.references == [(BaseId(2), 3)]);
    cluster.check();
}

#[test]
fn a_snapshot_preserves_coded_chunks() {
    let mut cluster = Cluster::coded(Durability::Sync);
    cluster.net.commit(|r| {
        r.snapshots.live.push(7);
        r.snapshots.cut = Some(Cut { id: 7, segments: 1, hold_ms: 100 });
    });
    cluster.net.run_for(Duration::from_millis(200));
    cluster.net.commit(|r| r.snapshots.cut = None);
    let before = cluster.model.clone();
    cluster.write(extent(512, 512), 25);
    let second = extent(MIB, MIB);
    cluster.change(second, 0, Action::Zero { extent: second, discard: true });
    cluster.check();
    for offset in (0..CHUNKS).map(|chunk| chunk * MIB) {
        let reply =
            cluster.net.ask(Action::ReadSnapshot { snapshot: 7, extent: extent(offset, 4096) });
        let Reply::Data(data) = reply else { panic!("{reply:?}") };
        assert!(data.data == before[offset as usize..][..4096], "at {offset}");
    }
    let map = Action::MapSnapshot { snapshot: 7, since: None, extent: extent(0, CHUNKS * MIB) };
    assert_eq!(cluster.net.ask(map), Reply::Extents(vec![((CHUNKS * MIB) as u32, true)]));
}

#[test]
fn a_coded_chunk_whose_base_is_gone_is_refused_and_never_reads_as_zeroes() {
    let mut cluster = Cluster::coded(Durability::Sync);
    cluster.net.commit(|r| r.coding.bases.clear());
    let block = extent(0, 4096);
    assert_eq!(cluster.net.ask(Action::Read { extent: block }), Reply::Refused(Refusal::Corrupt));
    assert_eq!(cluster.net.write(block, 26), Reply::Refused(Refusal::Corrupt));
    cluster.write(extent(0, MIB), 27);
    assert_eq!(cluster.net.read(block), [27; 4096]);
}

#[test]
fn a_store_read_that_a_code_entry_overtakes_starts_again() {
    let mut cluster = Cluster::coded(Durability::Sync);
    let replica = ReplicaId(1);
    let block = extent(0, 4096);
    let number = cluster.net.post(Action::Read { extent: block });
    let shard = cluster.net.shard(1);
    // A store read for the same request began before the entry was applied, and returns before the fetch does.
    // The only client numbers its requests as the shard does.
    let read = ReadJob::new(replica, block, Purpose::Client(RequestId(number)));
    let tag = shard.jobs.start(Job::Read(read));
    shard.jobs.mark_overtaken(replica, extent(0, MIB));
    shard.complete(Completion::Read { tag, result: Ok(payload(block, 0)) });
    assert_eq!(cluster.net.answer(number), Reply::Data(payload(block, 1)));
}

#[test]
fn a_salvaged_replica_keeps_its_references_and_loses_only_what_followed_the_damage() {
    let mut cluster = Cluster::coded(Durability::Sync);
    cluster.net.destage(2);
    // Neither write is destaged. The second follows a thaw, which is lost with it.
    for (offset, byte) in [(CHUNKS * MIB, 77), (0, 78), (CHUNKS * MIB, 79)] {
        assert!(matches!(cluster.net.write(extent(offset, 4096), byte), Reply::Done(_)));
    }
    let survivor = ReplicaId(2);
    cluster.net.stop(ServerId(2));
    cluster.net.corrupt_journal(ServerId(2), 77);
    cluster.net.start(ServerId(2));
    assert!(cluster.net.shard(2).replicas.owned.is_empty(), "the replica is damaged");
    cluster.net.commit(|r| {
        r.epoch = r.epoch.next();
        r.primary = survivor;
        r.active = Some(SALVAGED);
        r.retired = r.members.extract_if(.., |m| m.replica != survivor).collect();
        r.members[0].fresh = false;
    });
    cluster.net.run_for(Duration::from_secs(2));
    assert_eq!(cluster.references(2), 3);
    cluster.check();
}

#[test]
fn a_returning_member_learns_of_codes_and_thaws_by_log_or_by_transfer() {
    for is_destaged in [false, true] {
        let mut cluster = Cluster::new(Durability::Sync);
        cluster.net.destage(2);
        cluster.net.commit(|r| (r.epoch, r.former) = (r.epoch.next(), r.members.split_off(1)));
        cluster.encode(1);
        cluster.write(extent(512, 512), 28);
        if is_destaged {
            cluster.net.destage(1);
        }
        cluster.net.commit(|r| r.learners.append(&mut r.former));
        cluster.net.await_proposal(SetChange::Promote { replica: ReplicaId(2) });
        cluster.net.commit(|r| {
            r.members.append(&mut r.learners);
            r.epoch = r.epoch.next();
            r.primary = ReplicaId(2);
        });
        cluster.net.run_for(Duration::from_secs(2));
        let stored = cluster.net.shard(2).store.contents.chunk_table(ReplicaId(2));
        assert_eq!((cluster.references(2), stored.len()), (2, 1), "destaged: {is_destaged}");
        cluster.check();
    }
}

#[test]
fn coding_under_a_policy_waits_for_a_trough_but_an_order_does_not() {
    for is_ordered in [false, true] {
        let mut cluster = Cluster::new(Durability::Sync);
        let troughs = vec![rpc::Trough { start_ms: 6_000, end_ms: 60_000 }];
        let order = rpc::BackgroundOrder { troughs, horizon_ms: 60_000, urgent_migration: false };
        cluster.net.shard(1).command(ShardCommand::Background(order));
        cluster.net.run_for(Duration::from_millis(100));
        cluster.net.commit(|r| {
            r.coding.policy = Some(CodingPolicy { scheme: SCHEME, cold_after_ms: Some(1_000) });
            r.coding.order = is_ordered.then_some(Order::Encode { id: 1 });
        });
        for _ in 0..5 {
            // A client keeps the shard from being idle, in a chunk that is not to be coded.
            cluster.net.read(extent(CHUNKS * MIB, 4096));
            cluster.net.run_for(Duration::from_secs(1));
        }
        let is_wanted = cluster.net.coding.iter().any(|r| matches!(r, Report::Wanted { .. }));
        assert_eq!(is_wanted, is_ordered);
        cluster.run_until(|cluster| cluster.states() == [BaseState::Ready]);
    }
}
