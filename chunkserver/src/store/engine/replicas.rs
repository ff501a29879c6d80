//! A shard's replicas, indexed so that periodic work visits only those that concern it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Deref},
};

use tidewater_proto::ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, Token};

use super::{Transfer, chunk_index::ChunkIndex};
use crate::store::{Freeze, catalog::rows::ReplicaRow};

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) segment: SegmentId,
    pub(super) chunks: ChunkIndex,
    pub(super) checkpoint: Position,
    /// Last entry applied.
    pub(super) applied: Sequence,
    /// Entries up to this sequence no longer need to be retained in the journal.
    pub(super) released: Sequence,
    /// The promise saved in the catalog. `promised` is the latest one appended to the journal.
    pub(super) saved: (Epoch, Token),
    pub(super) promised: (Epoch, Token),
    pub(super) transfer: Transfer,
    /// Offset at which the last appended write ended.
    pub(super) write_end: u64,
}

impl Replica {
    pub(super) fn new(row: &ReplicaRow) -> Self {
        Self {
            segment: row.segment,
            chunks: ChunkIndex::default(),
            checkpoint: row.base,
            applied: row.base.sequence,
            released: row.base.sequence,
            saved: row.promised,
            promised: row.promised,
            transfer: Transfer::recovered(row.copying),
            write_end: 0,
        }
    }

    /// Whether destaging at `point` is valid and advances the replica.
    pub(super) fn moves(&self, point: &Freeze) -> bool {
        let at = point.at.sequence;
        let sound = at <= self.applied || self.transfer.is_active();
        debug_assert!(sound, "{point:?} lies above {}", self.applied);
        if !sound {
            tracing::error!(replica = %point.replica, %at, applied = %self.applied, "ignoring a destage point beyond the applied sequence");
        }
        sound && at > self.released
    }
}

/// A replica joins every index when it is borrowed mutably, so no change can be missed. [`settle`](Self::settle)
/// removes it from those that do not apply.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    all: BTreeMap<ReplicaId, Replica>,
    /// Inserted or borrowed mutably since the last `settle`.
    touched: BTreeSet<ReplicaId>,
    /// Stored chunks of the replicas that are not in `touched`.
    untouched_chunks: u64,
    unsaved: BTreeSet<ReplicaId>,
    receiving: BTreeSet<ReplicaId>,
    storing: BTreeSet<ReplicaId>,
}

impl Deref for Replicas {
    type Target = BTreeMap<ReplicaId, Replica>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl From<BTreeMap<ReplicaId, Replica>> for Replicas {
    fn from(all: BTreeMap<ReplicaId, Replica>) -> Self {
        let mut replicas = Self::default();
        for (id, replica) in all {
            replicas.insert(id, replica);
        }
        replicas
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "mirrors the methods of the map")]
impl Replicas {
    pub(super) fn get_mut(&mut self, id: &ReplicaId) -> Option<&mut Replica> {
        let replica = self.all.get_mut(id)?;
        if self.touched.insert(*id) {
            self.untouched_chunks -= replica.chunks.stored;
            for index in [&mut self.unsaved, &mut self.receiving, &mut self.storing] {
                index.insert(*id);
            }
        }
        Some(replica)
    }

    pub(super) fn insert(&mut self, id: ReplicaId, replica: Replica) {
        self.remove(&id);
        self.all.insert(id, replica);
        for index in self.indexes() {
            index.insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: &ReplicaId) -> Option<Replica> {
        self.get_mut(id)?;
        for index in self.indexes() {
            index.remove(id);
        }
        self.all.remove(id)
    }

    fn indexes(&mut self) -> [&mut BTreeSet<ReplicaId>; 4] {
        [&mut self.touched, &mut self.unsaved, &mut self.receiving, &mut self.storing]
    }

    /// Prunes stale index entries. Queries filter them out anyway, so this only makes queries faster.
    pub(super) fn settle(&mut self) {
        for id in std::mem::take(&mut self.touched) {
            let replica = &self.all[&id];
            self.untouched_chunks += replica.chunks.stored;
            for (index, belongs) in [
                (&mut self.unsaved, is_unsaved(replica)),
                (&mut self.receiving, is_receiving(replica)),
                (&mut self.storing, replica.chunks.stored > 0),
            ] {
                if !belongs {
                    index.remove(&id);
                }
            }
        }
    }

    /// Number of destaged chunks that hold data.
    pub(super) fn stored_chunks(&self) -> u64 {
        let touched = self.visit(self.touched.iter());
        self.untouched_chunks + touched.map(|(_, replica)| replica.chunks.stored).sum::<u64>()
    }

    /// The replicas with an applied entry or a promise that only the journal holds.
    pub(super) fn unsaved(&self) -> impl Iterator<Item = (ReplicaId, &Replica)> {
        self.visit(self.unsaved.iter()).filter(|(_, replica)| is_unsaved(replica))
    }

    /// The replicas with an incoming transfer, or with chunks that the start of one has yet to write.
    pub(super) fn receiving(&self) -> impl Iterator<Item = (ReplicaId, &Replica)> {
        self.visit(self.receiving.iter()).filter(|(_, replica)| is_receiving(replica))
    }

    /// The replicas from `start` onwards that have a destaged chunk with data.
    pub(super) fn storing(
        &self,
        start: Bound<ReplicaId>,
    ) -> impl Iterator<Item = (ReplicaId, &Replica)> {
        let later = self.storing.range((start, Bound::Unbounded));
        self.visit(later).filter(|(_, replica)| replica.chunks.stored > 0)
    }

    /// Includes every replica that a destage round can advance, in order.
    pub(super) fn destageable(&self) -> impl Iterator<Item = ReplicaId> {
        self.unsaved.union(&self.receiving).copied()
    }

    /// Promises not yet saved in the catalog.
    pub(super) fn promises_to_save(&self) -> BTreeMap<ReplicaId, (Epoch, Token)> {
        self.unsaved()
            .filter(|(_, replica)| replica.promised > replica.saved)
            .map(|(id, replica)| (id, replica.promised))
            .collect()
    }

    fn visit<'a>(
        &'a self,
        ids: impl Iterator<Item = &'a ReplicaId>,
    ) -> impl Iterator<Item = (ReplicaId, &'a Replica)> {
        ids.map(|id| (*id, &self.all[id]))
    }
}

fn is_unsaved(replica: &Replica) -> bool {
    replica.applied > replica.released || replica.promised > replica.saved
}

fn is_receiving(replica: &Replica) -> bool {
    replica.transfer.is_active() || replica.transfer.flushing().next().is_some()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::store::engine::Mapped;

    fn empty() -> Replica {
        Replica::new(&ReplicaRow::empty(SegmentId::default()))
    }

    fn change(replica: &mut Replica, kind: u8, chunk: u32) {
        let mapped = Mapped { changed: Sequence(1), data: true, device: None };
        match kind {
            0 => replica.chunks.insert(chunk, mapped),
            1 => replica.chunks.remove(chunk),
            2 => replica.applied.0 += 1,
            3 => replica.promised.0.0 += 1,
            4 => (replica.released, replica.saved) = (replica.applied, replica.promised),
            5 => replica.transfer = Transfer::recovered(Some(Sequence(1))),
            _ => replica.transfer.finish(),
        }
    }

    fn ids<'a>(found: impl Iterator<Item = (ReplicaId, &'a Replica)>) -> Vec<ReplicaId> {
        found.map(|(id, _)| id).collect()
    }

    proptest! {
        #[test]
        fn queries_match_a_scan_of_all_replicas(steps in vec((0..4u64, 0..12u8, 0..2u32), 0..200)) {
            let mut replicas = Replicas::default();
            for (id, kind, chunk) in steps {
                let id = ReplicaId(id);
                match kind {
                    7 => replicas.insert(id, empty()),
                    8 => drop(replicas.remove(&id)),
                    9.. => replicas.settle(),
                    _ => replicas.get_mut(&id).into_iter().for_each(|r| change(r, kind, chunk)),
                }
                let scan = |wanted: fn(&Replica) -> bool| {
                    ids(replicas.iter().map(|(&id, r)| (id, r)).filter(|(_, r)| wanted(r)))
                };
                prop_assert_eq!(ids(replicas.unsaved()), scan(is_unsaved));
                prop_assert_eq!(ids(replicas.receiving()), scan(is_receiving));
                prop_assert_eq!(ids(replicas.storing(Bound::Unbounded)), scan(|r| r.chunks.stored > 0));
                let stored: u64 = replicas.values().map(|r| r.chunks.stored).sum();
                prop_assert_eq!(replicas.stored_chunks(), stored);
                let listed: Vec<_> = replicas.destageable().collect();
                let needed = scan(|r| is_unsaved(r) || is_receiving(r));
                prop_assert!(needed.iter().all(|id| listed.contains(id)));
            }
        }
    }

    #[test]
    fn queries_visit_no_idle_replica() {
        let all: BTreeMap<_, _> = (0..1_000).map(|id| (ReplicaId(id), empty())).collect();
        let mut replicas = Replicas::from(all);
        for (id, kind) in [(1, 0), (2, 2), (3, 5)] {
            change(replicas.get_mut(&ReplicaId(id)).expect("inserted"), kind, 0);
        }
        replicas.settle();
        assert_eq!(replicas.indexes().map(|index| index.len()), [0, 1, 1, 1]);
    }
}
