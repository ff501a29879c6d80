//! The INV-CODED checker: a referenced base keeps its fragments, and no fragment outlives its base.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_chunkserver::{Clock as _, replica::Replica, shard::ShardCommand};
use tidewater_meta::sim::Command;
use tidewater_proto::{
    coded::CodedMap,
    erasure::{Base, BaseId, BaseState, Fragment},
    ids::{ReplicaId, ServerId},
    record::SegmentRecord,
};

use super::Scenario;
use crate::{
    Failure,
    content::SEGMENTS,
    meta::{Then, VOLUME, segment},
    mutant::Mutant,
    queue::{MS, Micros, SECOND},
    world::World,
};

/// Time allowed for a healthy cluster to finish its builds, thaws and deletions.
const SETTLE_TIMEOUT: Micros = 60 * SECOND;

#[derive(Default)]
pub(super) struct Checker {
    /// Fragments that a planned fault may have destroyed. All others must be intact.
    harmed: BTreeSet<ReplicaId>,
    /// The server incarnation in which each fragment last matched its hash.
    verified: BTreeMap<ReplicaId, u64>,
}

impl Checker {
    pub(super) fn harm(&mut self, fragment: ReplicaId) {
        self.harmed.insert(fragment);
        self.verified.remove(&fragment);
    }

    pub(super) fn is_harmed(&self, fragment: ReplicaId) -> bool {
        self.harmed.contains(&fragment)
    }
}

impl World {
    /// The coded map of the segment's primary, if that may answer reads now.
    pub(super) fn coded_at_primary(&self, record: &SegmentRecord) -> Option<&CodedMap> {
        let server = &self.servers[&record.primary_member().server];
        let primary =
            server.shard_ref()?.copies().find(|replica| replica.id() == record.primary)?;
        primary.answers_reads(server.clock().now()).then(|| primary.coded())
    }

    /// Accepts that a server's present fragments may be lost.
    pub(crate) fn excuse_fragments(&mut self, server: ServerId) {
        for record in self.meta.records() {
            for at in record.coding.locations().filter(|at| at.server == server) {
                self.erasure.checker.harm(at.id);
            }
        }
    }

    fn is_unsound(&self, server: ServerId) -> bool {
        let server = &self.servers[&server];
        server.damaged || server.undetected_until > self.queue.now()
    }

    pub(super) fn note_harmed_fragments(&mut self) {
        let unsound: Vec<_> =
            self.servers.keys().copied().filter(|&s| self.is_unsound(s)).collect();
        for server in unsound {
            self.excuse_fragments(server);
        }
    }

    /// Whether every fragment that a fault has harmed is replaced, or has proved to be intact.
    pub(crate) fn are_fragments_repaired(&self) -> bool {
        let records = self.meta.records();
        let bases = records.iter().flat_map(|record| &record.coding.bases);
        let is_sound = |f: &Fragment| !f.damaged && !self.erasure.checker.is_harmed(f.id);
        bases.filter(|base| base.is_built()).flat_map(|base| &base.fragments).all(is_sound)
    }

    /// Checks every reference of the primaries, and every fragment of the built bases.
    pub(super) fn check_fragments(&mut self) {
        self.note_harmed_fragments();
        for record in self.meta.records() {
            let map = self.coded_at_primary(&record).cloned().unwrap_or_default();
            for (id, chunks) in map.bases() {
                let base = record.coding.base(id);
                if base.is_none_or(|base| base.chunks.intersection(chunks) != *chunks) {
                    self.fail(format!("INV-CODED: {chunks:?} refer to {id}, which is {base:?}"));
                }
            }
            for base in record.coding.bases.iter().filter(|base| base.is_built()) {
                base.fragments.iter().for_each(|fragment| self.check_fragment(base, fragment));
            }
        }
    }

    /// Reads a fragment once in each incarnation of its server, and a harmed one until it is gone or intact.
    fn check_fragment(&mut self, base: &Base, fragment: &Fragment) {
        let Fragment { id, server: at, .. } = *fragment;
        if self.is_unsound(at) {
            return;
        }
        let server = self.servers.get_mut(&at).expect("known");
        let life = server.life();
        let checker = &mut self.erasure.checker;
        let Some(shard) = server.shard() else { return };
        let is_known = checker.verified.remove(&id) == Some(life) && shard.stored().contains(&id);
        if is_known || shard.fragment_hash(id) == fragment.hash {
            checker.verified.insert(id, life);
            checker.harmed.remove(&id);
        }
        let is_lost = checker.verified.get(&id) != Some(&life) && !checker.is_harmed(id);
        // The read polls the store, where a pending disk fault may end the process.
        self.after(at);
        if is_lost && self.servers[&at].is_life(life) {
            let base = base.id;
            self.fail(format!(
                "INV-CODED: fragment {id} of {base} at {at} is lost without a fault"
            ));
        }
    }

    /// No member's log may refer to a base that has just been retired.
    pub(super) fn check_retirement(&mut self, record: &SegmentRecord, base: BaseId) {
        // A fault may have cut the end off such a member's log.
        let sound = record.members.iter().filter(|member| {
            !self.is_unsound(member.server) && !self.servers[&member.server].tail_corrupt
        });
        let shards = sound.filter_map(|m| Some((m, self.servers[&m.server].shard_ref()?)));
        let replicas = shards.filter_map(|(m, s)| s.copies().find(|c| c.id() == m.replica));
        let referring = replicas.filter(|replica| {
            let mut map = replica.coded().clone();
            let tail = replica.entries().filter(|e| e.position.sequence > replica.commit_point());
            tail.for_each(|entry| map.apply(&entry.change));
            map.references(base) > 0
        });
        let referring: Vec<_> = referring.map(Replica::id).collect();
        if !referring.is_empty() {
            self.fail(format!("INV-CODED: {base} is retired while {referring:?} refer to it"));
        }
    }

    /// Describes the first unfinished order or base, or something stored that no record names.
    fn unsettled(&self) -> Option<String> {
        let records = self.meta.records();
        let is_changing = |base: &Base| base.state != BaseState::Ready;
        for record in &records {
            if record.coding.order.is_some() || record.coding.bases.iter().any(is_changing) {
                return Some(format!("coding does not finish: {record:?}"));
            }
        }
        let replicas = records.iter().flat_map(|r| r.copies()).map(|held| held.replica);
        let fragments = records.iter().flat_map(|r| r.coding.locations()).map(|at| at.id);
        let named: BTreeSet<_> = replicas.chain(fragments).collect();
        self.servers.iter().find_map(|(id, server)| {
            let Some(shard) = server.shard_ref() else { return Some(format!("{id} is down")) };
            let left = shard.stored().into_iter().find(|stored| !named.contains(stored))?;
            Some(format!("{left} remains at {id}"))
        })
    }

    /// Waits until the cluster, which must be healthy and idle, has no coding left to do.
    pub(crate) fn settle_coding(&mut self) -> Result<(), Failure> {
        let is_settled = |world: &Self| world.unsettled().is_none();
        if !self.run_until_reached(SETTLE_TIMEOUT, is_settled)? {
            self.fail(format!("INV-CODED: {}", self.unsettled().unwrap_or_default()));
        }
        self.failed()
    }

    /// Purges the volume in the middle of a build. No server may keep anything, even after a restart.
    pub(crate) fn purge(&mut self) -> Result<(), Failure> {
        self.operate(Command::thaw(VOLUME));
        self.run_until(self.queue.now() + 100 * MS)?;
        self.settle_coding()?;
        self.change_policy();
        self.operate(Command::encode(VOLUME));
        let building =
            |world: &Self| world.meta.records().iter().any(|r| !r.coding.bases.is_empty());
        let began = self.queue.now();
        while !building(self) && self.queue.now() < began + 5 * SECOND {
            self.run_until(self.queue.now() + MS)?;
        }
        let delay = self.random.within(0..200 * MS);
        self.run_until(self.queue.now() + delay)?;
        if building(self) {
            self.erasure.coverage.count(Scenario::Purged);
        }
        self.erasure.purged = true;
        for command in self.meta.core.purge(VOLUME) {
            self.propose(command, Then::Nothing);
        }
        self.run_until(self.queue.now() + 5 * SECOND)?;
        if !self.meta.records().is_empty() {
            self.fail("the volume was not purged".to_owned());
        }
        self.cut_all_power();
        self.settle_coding()
    }

    /// Acts as a server's watch after the purge.
    pub(crate) fn announce_purge(&mut self, server: ServerId) {
        let mut purged = self.meta.core.purged_on(server);
        let shard = self.servers.get_mut(&server).and_then(|server| server.shard());
        let Some(shard) = shard.filter(|_| self.meta.records().is_empty()) else { return };
        if self.mutant == Some(Mutant::UnpurgedFragments) {
            purged.retain(|(_, id)| shard.copies().any(|replica| replica.id() == *id));
        }
        for (segment, id) in purged {
            shard.command(ShardCommand::Retired(segment, id));
        }
        for index in 0..SEGMENTS as u32 {
            shard.command(ShardCommand::Gone(segment(index)));
        }
    }
}
