//! Deleting replicas, abandoning damaged ones and reinstating their surviving data.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    entry::{Change, Entry, Payload},
    ids::{ReplicaId, Sequence},
};

use super::{Completion, Mapped, Recovered, Replica, ShardStore, Transfer};
use crate::store::{
    catalog::{
        Batch, CatalogError,
        rows::{ChunkRow, ReplicaRow, chunks_prefix, replica_key},
    },
    destage,
};

/// How to use the surviving data of a damaged replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Salvage {
    /// No replica set relies on the data. A primary completes it like an interrupted transfer.
    IsFilled,
    /// The data is all that exists and becomes authoritative. The caller must re-append the recovered
    /// entries.
    IsAll,
}

/// Truncates the log at the first lost entry and returns the last sequence kept. An entry from an older epoch
/// also marks a loss: its replacement is missing.
fn end_at_loss(found: &mut Recovered) -> Sequence {
    let mut last = found.base;
    let is_left = |entry: &&Entry<Payload>| {
        let follows = entry.position.epoch >= last.epoch && has_bytes(entry);
        if follows {
            last = entry.position;
        }
        follows
    };
    let left = found.entries.iter().take_while(is_left).count();
    found.entries.truncate(left);
    last.sequence
}

/// Whether an entry's payload is intact. Payloads in reserved slots are not recovered for damaged replicas.
fn has_bytes(entry: &Entry<Payload>) -> bool {
    match &entry.change {
        Change::Write { extent, data } => data.verify(*extent).is_ok(),
        Change::Activate | Change::Zero { .. } | Change::Code { .. } | Change::Inherit { .. } => {
            true
        }
    }
}

/// The replicas that are out of service.
#[derive(Debug)]
pub(crate) struct Damaged {
    /// Damaged replicas that remain on disk until they are deleted or reinstated.
    pub(super) given_up: BTreeSet<ReplicaId>,
    /// Damaged replicas that can catch up, with their recovered entries. Bounded by the journal size.
    pub(super) left: BTreeMap<ReplicaId, (Replica, Recovered)>,
    /// First journal batch of this run. Earlier batches are ignored for a reinstated replica.
    pub(super) opened_at: u64,
}

impl Damaged {
    /// Whether the replica was abandoned as damaged and has not been deleted or reinstated.
    pub(crate) fn has_given_up(&self, replica: ReplicaId) -> bool {
        self.given_up.contains(&replica)
    }
}

impl ShardStore {
    /// Removes a replica from memory immediately and reports `Deleted` when the deletion is durable.
    pub fn delete(&mut self, replica: ReplicaId) {
        self.leave(replica);
        self.journal.retention.tails.forget(replica);
        self.damaged.given_up.remove(&replica);
        self.damaged.left.remove(&replica);
        self.contents.overlay.active.remove(replica);
        self.contents.store.drop_kept(&((replica, 0)..=(replica, u32::MAX)));
        self.destaging.give(destage::Job::Delete { replica });
        self.journal.release(&self.contents, &mut self.destaging);
    }

    /// Whether a damaged replica has surviving data from which it can catch up, now or after a restart.
    pub fn has_left(&self, replica: ReplicaId) -> bool {
        self.damaged.left.get(&replica).is_some_and(|(_, found)| found.left.is_some())
            || self.destaging.hold.replicas.contains(&replica)
    }

    /// Reinstates a damaged replica, or returns `None` if no data survives. Blocks until the catalog update
    /// is durable. The returned entries are not yet durable.
    pub fn take_up(
        &mut self,
        replica: ReplicaId,
        rest: Salvage,
    ) -> Result<Option<Recovered>, CatalogError> {
        if rest == Salvage::IsFilled && !self.has_left(replica) {
            return Ok(None);
        }
        let Some((mut state, mut found)) = self.damaged.left.remove(&replica) else {
            return Ok(None);
        };
        let key = replica_key(replica);
        let Some(row) = self.contents.store.catalog.get(&key)? else { return Ok(None) };
        let before = ReplicaRow::decode(&row)?;
        if before.left != found.left {
            return Ok(None);
        }
        let taken = ReplicaRow {
            lost: false,
            left: None,
            base: found.base,
            since: self.damaged.opened_at,
            ..before
        };
        let mut batch = Batch::new();
        let taken = match rest {
            Salvage::IsFilled => {
                state.transfer = Transfer::recovered(before.left);
                (found.entries, found.commit) = (Vec::new(), found.base.sequence);
                ReplicaRow { copying: before.left, ..taken }
            }
            Salvage::IsAll => {
                state.transfer.finish();
                let last = end_at_loss(&mut found);
                (found.commit, found.lacks) = (last, Vec::new());
                // The entries become durable only when re-appended. A restart before then recovers up to the
                // base.
                let commit = taken.base.sequence;
                self.forget_changes_above(replica, commit, &mut state, &mut batch)?;
                ReplicaRow { copying: None, lacks: Vec::new(), commit, ..taken }
            }
        };
        (found.copying, found.damaged, found.left) = (taken.copying, false, None);
        batch.push((key.clone(), Some(taken.encode())));
        self.contents.store.catalog.write(batch)?;
        // Check for device failures that raced with the write. Later failures are handled as for any replica.
        let is_there = |(_, mapped): (u32, Mapped)| {
            mapped.device.is_none_or(|device| self.contents.store.is_in_service(device))
        };
        if !state.chunks.iter().all(is_there) {
            let lost = ReplicaRow { copying: None, lost: true, ..taken };
            self.contents.store.catalog.write(vec![(key, Some(lost.encode()))])?;
            return Ok(None);
        }
        self.damaged.given_up.remove(&replica);
        self.accounts.leaving.remove(&replica);
        // The same entries may be appended again with different slots.
        self.accounts.release_slots_of(&self.journal, replica);
        self.contents.insert(replica, state);
        Ok(Some(found))
    }

    /// Caps each chunk's last-change sequence at `last`, because higher sequences will be reused. Data is
    /// kept.
    fn forget_changes_above(
        &self,
        replica: ReplicaId,
        last: Sequence,
        state: &mut Replica,
        batch: &mut Batch,
    ) -> Result<(), CatalogError> {
        self.contents.store.catalog.scan(&chunks_prefix(replica), &mut |key, row| {
            let row = ChunkRow::decode(row)?;
            if row.changed > last {
                let row = ChunkRow { changed: last, ..row };
                batch.push((key.to_vec(), Some(row.encode())));
            }
            Ok(())
        })?;
        let newer = state.chunks.iter().filter(|(_, mapped)| mapped.changed > last);
        let newer: Vec<_> = newer.collect();
        for (chunk, mapped) in newer {
            state.chunks.insert(chunk, Mapped { changed: last, ..mapped });
        }
        Ok(())
    }

    /// Removes a replica from memory. Its slots count as used until it is deleted.
    fn leave(&mut self, replica: ReplicaId) {
        self.contents.store.homes().remove(replica);
        if let Some(state) = self.contents.replicas.remove(&replica) {
            self.accounts.leaving.insert(replica, state.chunks.stored);
        }
    }

    /// Abandons a replica after a device failure. `left` is the number of its chunks on working devices.
    pub(super) fn give_up(&mut self, replica: ReplicaId, left: u64, out: &mut Vec<Completion>) {
        self.leave(replica);
        self.accounts.leaving.entry(replica).and_modify(|stored| *stored = left);
        self.journal.retention.tails.forget(replica);
        self.damaged.left.remove(&replica);
        self.damaged.given_up.insert(replica);
        self.contents.overlay.active.remove(replica);
        // Catalog rows may refer to the reserved slots, so only a restart can free them.
        self.accounts.reserved.forget(replica, |device| self.contents.store.is_in_service(device));
        out.push(Completion::Lost { replica });
    }
}
