//! Abandons the replicas with chunks on a failed device, so that the others can continue.

use std::collections::BTreeMap;

use tidewater_proto::ids::{Epoch, Position, ReplicaId, Token};

use super::{
    Batch, CatalogError, Destager, DeviceError, Fault, ReplicaRow, parse_chunk_key, replica_key,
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

impl Destager {
    /// Abandons the replicas on a newly failed device. Returns `fault` for other errors or if no device
    /// remains.
    pub(super) fn recover_from(&mut self, fault: Fault) -> Result<Vec<Lost>, Fault> {
        let failed = self.store.failed_devices();
        let new = failed.iter().any(|device| !self.given_up.contains(device));
        let left = failed.len() < self.store.devices().len();
        match fault {
            Fault::Device(DeviceError::Failed { .. }) if new && left => self.give_up(),
            other => Err(other),
        }
    }

    /// Marks this shard's replicas on failed devices as lost. After a failed write or sync their content is
    /// unknown, even if the device recovers.
    pub(super) fn give_up(&mut self) -> Result<Vec<Lost>, Fault> {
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
        let mut batch = Batch::new();
        for (replica, Chunks { left, .. }) in copies.into_iter().filter(|(_, chunks)| chunks.gone) {
            // A malformed row was abandoned when the store was opened.
            let row = self.store.catalog.get(&replica_key(replica))?;
            let row = row.and_then(|row| ReplicaRow::decode(&row).ok());
            let Some(row) = row.and_then(ReplicaRow::all_lost) else { continue };
            if row.segment.shard(self.store.config.shards) == self.shard {
                batch.push((replica_key(replica), Some(row.encode())));
                lost.push((replica, left));
            }
        }
        if !batch.is_empty() {
            self.store.catalog.write(batch).map_err(|e: CatalogError| Fault::from(e))?;
        }
        self.mixed.forget(&failed);
        self.given_up = failed;
        Ok(lost)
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
