//! Abandons the replicas with chunks on a failed device, so that the others can continue.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{Epoch, Position, ReplicaId, Token};

use super::{
    Batch, CatalogError, Destager, DeviceError, Fault, ReplicaRow, Report, parse_chunk_key,
    replica_key,
};
use crate::store::catalog::{index::Mapping, rows::INDEX_PREFIX};

/// An abandoned replica and its number of chunks on working devices.
pub(crate) type Lost = (ReplicaId, u64);

/// Whether a replica has chunks on failed devices, and how many it has on working ones.
#[derive(Default)]
struct Chunks {
    gone: bool,
    left: u64,
}

/// The device faults that the destager has met.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// Failed devices whose replicas have been reported.
    given_up: BTreeSet<u16>,
    /// The reported replicas whose rows are not yet marked as lost.
    pub(super) held: BTreeSet<ReplicaId>,
    /// The next job must read from a device that fails every read.
    pub(super) is_unreadable: bool,
}

impl Destager {
    /// Prepares to retry a job after a device has newly failed or was unreadable. Returns `fault` for other errors or
    /// if no device remains.
    pub(super) fn recover_from(&mut self, fault: Fault) -> Result<Report, Fault> {
        let failed = self.store.failed_devices();
        let new = failed.iter().any(|device| !self.outage.given_up.contains(device));
        let left = failed.len() < self.store.devices().len();
        match fault {
            Fault::Device(DeviceError::Failed { .. }) if new && left => self.give_up(),
            Fault::Device(DeviceError::Unreadable { .. }) => {
                self.outage.is_unreadable = true;
                Ok(Report::Starved)
            }
            other => Err(other),
        }
    }

    /// Reports this shard's replicas on failed devices, and holds them until the shard abandons them. Their content is
    /// unknown after a failed write or sync, and only the journal can restore it.
    pub(super) fn give_up(&mut self) -> Result<Report, Fault> {
        let failed = self.store.failed_devices();
        if let [.., last] = self.store.devices()
            && failed.len() == self.store.devices().len()
        {
            let device = last.name().to_owned();
            return Err(DeviceError::Failed { device, source: None }.into());
        }
        let mut copies: BTreeMap<ReplicaId, Chunks> = BTreeMap::new();
        self.store.catalog.scan(INDEX_PREFIX, &mut |key, row| {
            let (replica, ..) = parse_chunk_key(key)?;
            let place = Mapping::decode(row).and_then(|row| row.place);
            if let Some(place) = place {
                let chunks = copies.entry(replica).or_default();
                let gone = failed.contains(&place.device);
                chunks.gone |= gone;
                chunks.left += u64::from(!gone);
            }
            Ok(())
        })?;
        let mut lost = Vec::new();
        for (replica, Chunks { left, .. }) in copies.into_iter().filter(|(_, chunks)| chunks.gone) {
            let is_own =
                |row: ReplicaRow| row.segment.shard(self.store.config.shards) == self.shard;
            if self.lost_row(replica)?.is_some_and(is_own) && self.outage.held.insert(replica) {
                lost.push((replica, left));
            }
        }
        self.mixed.forget(&failed);
        self.outage.given_up = failed;
        Ok(Report::Lost(lost))
    }

    /// The row that would mark a replica as entirely lost, unless it already is.
    fn lost_row(&self, replica: ReplicaId) -> Result<Option<ReplicaRow>, Fault> {
        // A malformed row was abandoned when the store was opened.
        let row = self.store.catalog.get(&replica_key(replica))?;
        Ok(row.and_then(|row| ReplicaRow::decode(&row).ok()?.all_lost()))
    }

    pub(super) fn abandon(&mut self, replicas: &[ReplicaId]) -> Result<Report, Fault> {
        let mut batch = Batch::new();
        for &replica in replicas {
            let row = self.lost_row(replica)?;
            batch.extend(row.map(|row| (replica_key(replica), Some(row.encode()))));
            self.outage.held.remove(&replica);
        }
        self.store.catalog.write(batch)?;
        Ok(Report::Written)
    }

    pub(super) fn note_lost(
        &self,
        replica: ReplicaId,
        promised: (Epoch, Token),
        last: Position,
    ) -> Result<(), Fault> {
        let key = replica_key(replica);
        let Some(row) = self.store.catalog.get(&key)? else { return Ok(()) };
        let row = ReplicaRow::decode(&row).map_err(CatalogError::from)?;
        // A lost replica's base has no other use, so it stores the last log position.
        let (base, commit) = (row.base.max(last), row.commit.max(last.sequence));
        let row = ReplicaRow { promised: row.promised.max(promised), base, commit, ..row };
        Ok(self.store.catalog.write(vec![(key, Some(row.encode()))])?)
    }
}
