//! Faults aimed at bases: crashes just after each transition, and lost or corrupt fragments.

use tidewater_chunkserver::store::disk::Keep;
use tidewater_proto::{
    erasure::{Base, BaseState, Location},
    geometry::BLOCK_BYTES,
    ids::SegmentId,
    record::SegmentRecord,
};

use super::{Scenario, Step};
use crate::{
    net::Site,
    queue::{MS, SECOND},
    server::End,
    world::{Event, World},
};

/// Probability, per mille, of injecting a fault after a base changes state.
const AIMED: u64 = 35;
/// Probability, per mille, of injecting a fault during a fragment rebuild. Higher because rebuilds are rare.
const AIMED_AT_REBUILD: u64 = 300;
/// The blocks of a piece that hold registers and snapshot links. Blocks of zeroes are not stored.
const CORRUPTED_BLOCKS: [u64; 3] = [0, 128, 255];

fn is_rebuilding(base: &Base) -> bool {
    base.fragments.iter().any(|fragment| fragment.replacement.is_some())
}

impl World {
    /// Most states of a base are so short that the random faults of `nemesis` would rarely hit them.
    pub(super) fn schedule_aimed_fault(&mut self, record: &SegmentRecord) {
        let rebuilds = record.coding.bases.iter().any(is_rebuilding);
        if self.random.chance(if rebuilds { AIMED_AT_REBUILD } else { AIMED }) {
            let latest = if self.random.chance(700) { 15 * MS } else { 300 * MS };
            let after = self.random.within(0..latest);
            self.queue.put(after, Event::Erasure(Step::Aim(record.segment)));
        }
    }

    /// Stops or isolates the primary, a fragment's server or the meta leader.
    pub(super) fn aim_at_base(&mut self, segment: SegmentId) {
        let Some(record) = self.meta.core.record(segment).cloned() else { return };
        let holders: Vec<_> = record.coding.locations().map(|at| at.server).collect();
        let Some(holder) = self.random.pick(&holders).filter(|_| self.injecting) else { return };
        for base in &record.coding.bases {
            self.erasure.coverage.count(match base.state {
                _ if is_rebuilding(base) => Scenario::FaultWhileRebuilding,
                BaseState::Building => Scenario::FaultWhileBuilding,
                BaseState::Ready => Scenario::FaultWhileReady,
                BaseState::Draining => Scenario::FaultWhileDraining,
            });
        }
        let victim = if self.random.chance(500) { record.primary_member().server } else { holder };
        match self.random.within(0..10) {
            0..3 => self.kill(victim),
            3..7 if self.servers[&victim].is_up() => {
                self.note_fault(&format!("{victim} loses its power at once"));
                self.end(victim, End::Power(Keep::None));
                let back = self.random.within(50 * MS..3 * SECOND);
                self.queue.put(back, Event::Start(victim));
            }
            7 => self.isolate(Site::Server(victim)),
            8 => self.cut_all_power(),
            _ => self.depose(),
        }
    }

    /// Corrupts a fragment, or wipes a server that has only fragments, if every base can afford one more loss.
    pub(super) fn harm_fragments(&mut self) {
        self.note_harmed_fragments();
        let records = self.meta.records();
        let bases = || records.iter().flat_map(|record| &record.coding.bases);
        let harmed = |base: &Base| {
            base.fragments.iter().filter(|f| self.erasure.checker.is_harmed(f.id)).count()
        };
        if !self.injecting || bases().any(|base| harmed(base) >= base.scheme.parity.into()) {
            return;
        }
        let targets: Vec<_> = bases()
            .filter(|base| base.is_built())
            .flat_map(|base| {
                base.fragments.iter().map(|f| (f.location(), base.stripes(), harmed(base)))
            })
            .filter(|(at, ..)| {
                self.servers[&at.server].is_up() && !self.erasure.checker.is_harmed(at.id)
            })
            .collect();
        let Some((at, stripes, others)) = self.random.pick(&targets) else { return };
        // Keeps the nemesis from damaging a third fragment.
        self.unrepaired = true;
        if others > 0 {
            self.erasure.coverage.count(Scenario::SecondLoss);
        }
        let has_replica = records.iter().flat_map(|r| r.copies()).any(|m| m.server == at.server);
        if has_replica || self.random.chance(300) {
            self.corrupt_fragment(at, stripes);
        } else {
            self.note_fault(&format!("{} loses its disks and their fragments", at.server));
            self.erasure.coverage.count(Scenario::FragmentsLost);
            self.replace_disks(at.server);
        }
        if self.random.chance(400) {
            self.harm_fragments();
        }
    }

    fn corrupt_fragment(&mut self, at: Location, stripes: u32) {
        self.note_fault(&format!("fragment {} at {} is corrupted", at.id, at.server));
        self.erasure.coverage.count(Scenario::FragmentsCorrupted);
        self.erasure.checker.harm(at.id);
        let server = self.servers.get_mut(&at.server).expect("known");
        for piece in 0..stripes {
            let slot = server.shard().and_then(|shard| shard.slot_of(at.id, piece));
            let Some((device, offset)) = slot else { continue };
            let disks = server.disks();
            let disk = if device == "d1" { &disks.device } else { &disks.lower };
            for block in CORRUPTED_BLOCKS {
                disk.flip("slots", offset + (block + 1) * BLOCK_BYTES - 1, 0);
            }
        }
    }
}
