//! Deleting replicas, abandoning damaged ones and reinstating their surviving data.

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::Extent,
    ids::{ReplicaId, Sequence},
};

use super::{Mapped, Recovered, Replica, ShardStore, Transfer};
use crate::store::{
    catalog::{
        Batch, Catalog, CatalogError,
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
        Change::Activate
        | Change::Zero { .. }
        | Change::Code { .. }
        | Change::Inherit { .. }
        | Change::Copy { .. } => true,
    }
}

/// Replaces the copies that have been destaged with no-ops, and likewise the earlier entries for their targets. Once the
/// rows are capped, these entries would be applied again, and the sources may be newer by now (INV-COPY).
///
/// An earlier entry may also have freed neighbouring versions. The next primary finds those unreferenced.
fn skip_destaged_copies(state: &Replica, entries: &mut [Entry<Payload>]) {
    let mut targets = BTreeSet::new();
    for entry in entries.iter_mut().rev() {
        if let Change::Copy { to, .. } = entry.change
            && state.chunks.get(to).is_some_and(|row| row.changed >= entry.position.sequence)
        {
            targets.insert(to);
        }
        let chunks = entry.change.extent().map_or(0..0, Extent::chunks);
        if targets.range(chunks).next().is_some() {
            entry.change = Change::Activate;
        }
    }
}

/// The rows that cap each chunk's last-change sequence at `last`.
fn capped_rows(
    catalog: &dyn Catalog,
    replica: ReplicaId,
    last: Sequence,
) -> Result<Batch, CatalogError> {
    let mut batch = Batch::new();
    catalog.scan(&chunks_prefix(replica), &mut |key, row| {
        let row = ChunkRow::decode(row)?;
        if row.changed > last {
            batch.push((key.to_vec(), Some(ChunkRow { changed: last, ..row }.encode())));
        }
        Ok(())
    })?;
    Ok(batch)
}

impl ShardStore {
    /// Removes a replica from memory immediately and reports `Deleted` when the deletion is durable.
    pub fn delete(&mut self, replica: ReplicaId) {
        self.release_held(|held| held == replica);
        self.remove(replica);
        self.journal.forget(replica);
        self.damaged.remove(replica);
        self.contents.store.drop_kept(&((replica, 0)..=(replica, u32::MAX)));
        self.destaging.give(destage::Job::Delete { replica });
        self.journal.release(&self.contents, &mut self.destaging);
    }

    /// Whether a damaged replica has surviving data from which it can catch up, now or after a restart.
    pub fn has_left(&self, replica: ReplicaId) -> bool {
        self.damaged.has_left(replica) || self.holds.contains(replica)
    }

    /// Reinstates a damaged replica, or returns `None` if no data survives. Blocks until the catalog update
    /// is durable. The returned entries are not yet durable.
    pub fn take_up(
        &mut self,
        replica: ReplicaId,
        rest: Salvage,
    ) -> Result<Option<Recovered>, CatalogError> {
        let found = self.take_up_deferred(replica, rest);
        self.destaging.flush_deferred()?;
        Ok(found)
    }

    /// Like [`take_up`](Self::take_up), without blocking. The catalog update becomes durable before any of the
    /// replica's records or chunks.
    pub(crate) fn take_up_deferred(
        &mut self,
        replica: ReplicaId,
        rest: Salvage,
    ) -> Option<Recovered> {
        if rest == Salvage::IsFilled && !self.has_left(replica) {
            return None;
        }
        let (mut state, mut found) = self.damaged.take_left(replica)?;
        // A device that leaves service after this check is handled as for any replica.
        let is_there = |(_, mapped): (u32, Mapped)| {
            mapped.device.is_none_or(|device| self.contents.store.is_in_service(device))
        };
        if !state.chunks.iter().all(is_there) {
            self.damaged.keep_left(state, found, self.damaged.since());
            return None;
        }
        let checkpoint = found.base;
        let since = self.damaged.since();
        let copying = found.left.take().filter(|_| rest == Salvage::IsFilled);
        match rest {
            Salvage::IsFilled => {
                state.transfer = Transfer::recovered(copying);
                found.entries = Vec::new();
                found.commit = checkpoint.sequence;
            }
            Salvage::IsAll => {
                state.transfer.finish();
                found.commit = end_at_loss(&mut found);
                found.lacks = Vec::new();
                skip_destaged_copies(&state, &mut found.entries);
                // Sequences above the checkpoint will be reused. The chunks keep their data.
                let newer =
                    state.chunks.iter().filter(|(_, mapped)| mapped.changed > checkpoint.sequence);
                for (chunk, mapped) in newer.collect::<Vec<_>>() {
                    state.chunks.insert(chunk, Mapped { changed: checkpoint.sequence, ..mapped });
                }
            }
        }
        found.copying = copying;
        found.damaged = false;
        self.destaging.defer(move |catalog| {
            let key = replica_key(replica);
            let Some(row) = catalog.get(&key)? else { return Ok(Batch::new()) };
            let mut row = ReplicaRow {
                lost: false,
                left: None,
                base: checkpoint,
                since,
                evicted: Sequence(0),
                copying,
                ..ReplicaRow::decode(&row)?
            };
            let mut batch = Batch::new();
            if rest == Salvage::IsAll {
                // The entries become durable only when re-appended. A restart before then recovers up to the checkpoint.
                row.commit = checkpoint.sequence;
                row.lacks = Vec::new();
                batch = capped_rows(catalog, replica, checkpoint.sequence)?;
            }
            batch.push((key, Some(row.encode())));
            Ok(batch)
        });
        self.damaged.remove(replica);
        // The same entries may be appended again with different slots.
        self.accounts.release_replica(&self.journal, replica);
        self.contents.insert(replica, state);
        Some(found)
    }

    /// Removes a replica from memory. Its slots are orphaned until it is deleted.
    pub(super) fn remove(&mut self, replica: ReplicaId) -> Option<Replica> {
        let state = self.contents.remove(replica)?;
        self.accounts.orphan(replica, state.chunks.stored);
        Some(state)
    }
}
