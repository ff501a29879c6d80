//! Holds the replicas with chunks on a paused or failed device, so that the others can continue.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{Epoch, Position, ReplicaId, Sequence, Token};

use super::{
    Batch, CatalogError, Destager, DeviceError, Fault, ReplicaRow, Report, parse_chunk_key,
    replica_key,
};
use crate::store::{
    Device,
    catalog::{
        index::{self, Mapping},
        rows::INDEX_PREFIX,
    },
};

/// The number of a replica's chunks on each device.
pub(crate) type ChunkCounts = BTreeMap<u16, u64>;

/// A replica as the catalog has it.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    pub(crate) row: ReplicaRow,
    /// Each chunk with its last change and, if it has data, its device.
    pub(crate) chunks: Vec<(u32, Sequence, Option<u16>)>,
}

/// The device faults that the destager has met.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// The devices' count of changes, and those that were out of service, when their replicas were last reported.
    known: (u64, BTreeSet<u16>),
    /// The reported replicas that have been neither abandoned nor reloaded.
    pub(super) held: BTreeSet<ReplicaId>,
    /// The next job needs a device that is paused, fails every read, or is on a full file system.
    pub(super) is_waiting: bool,
}

impl Destager {
    /// Prepares to retry a job after a device has left service, or was unreadable or full. Returns `fault` for other errors or
    /// if all devices have failed.
    pub(super) fn recover_from(&mut self, fault: Fault) -> Result<Report, Fault> {
        let may_pass = match fault {
            Fault::Device(DeviceError::Failed { .. } | DeviceError::NoSpace(_))
                if !self.have_all_failed() =>
            {
                if self.outage.known != self.device_states() {
                    return self.hold_replicas();
                }
                self.has_paused_device()
            }
            Fault::Device(DeviceError::Unreadable { .. }) => true,
            Fault::Device(DeviceError::Full { ref device }) => {
                self.store.host.full.note(device);
                true
            }
            _ => false,
        };
        self.outage.is_waiting = may_pass;
        if may_pass { Ok(Report::Starved) } else { Err(fault) }
    }

    fn device_states(&self) -> (u64, BTreeSet<u16>) {
        (self.store.service_changes(), self.store.out_of_service())
    }

    fn have_all_failed(&self) -> bool {
        self.store.devices().iter().all(Device::has_failed)
    }

    /// Whether a device that was out of service at the last report has not failed. It may just have returned.
    fn has_paused_device(&self) -> bool {
        let mut devices = self.outage.known.1.iter().filter_map(|&id| self.store.device(id));
        devices.any(|device| !device.has_failed())
    }

    /// Reports this shard's replicas on devices that are out of service, and holds them. Their content is unknown after an
    /// interrupted write, and only their logs can restore it.
    pub(super) fn hold_replicas(&mut self) -> Result<Report, Fault> {
        if let Some(last) = self.store.devices().last().filter(|_| self.have_all_failed()) {
            let device = last.name().to_owned();
            return Err(DeviceError::Failed { device, source: None }.into());
        }
        let states = self.device_states();
        let out_of_service = states.1.clone();
        let is_new = self.outage.known != states;
        self.outage.known = states;
        let mut replicas: BTreeMap<ReplicaId, ChunkCounts> = BTreeMap::new();
        if is_new && !out_of_service.is_empty() {
            self.store.catalog.scan(INDEX_PREFIX, &mut |key, row| {
                let (replica, ..) = parse_chunk_key(key)?;
                if let Some(place) = Mapping::decode(row).and_then(|row| row.place) {
                    *replicas.entry(replica).or_default().entry(place.device).or_default() += 1;
                }
                Ok(())
            })?;
        }
        replicas.retain(|_, chunks| chunks.keys().any(|device| out_of_service.contains(device)));
        let mut lost = Vec::new();
        for (replica, chunks) in replicas {
            let is_own =
                |row: ReplicaRow| row.segment.shard(self.store.config.shards) == self.shard;
            if self.lost_row(replica)?.is_some_and(is_own) && self.outage.held.insert(replica) {
                lost.push((replica, chunks));
            }
        }
        self.mixed.set_out_of_service(out_of_service);
        Ok(Report::Lost(lost))
    }

    /// Reads a held replica from the catalog and stops skipping it, if all its devices are in service.
    pub(super) fn reload(&mut self, replica: ReplicaId) -> Result<Report, Fault> {
        let mut chunks = Vec::new();
        let mut is_usable = true;
        self.store.catalog.scan(&index::prefix(replica), &mut |key, row| {
            let (_, chunk, _) = parse_chunk_key(key)?;
            let row = Mapping::decode(row);
            let device = row.as_ref().and_then(|row| Some(row.place?.device));
            is_usable &= row.is_some() && device.is_none_or(|id| self.store.is_in_service(id));
            chunks.extend(row.map(|row| (chunk, row.changed, device)));
            Ok(())
        })?;
        let row = self.any_row(replica)?.filter(|_| is_usable);
        if row.is_some() {
            self.outage.held.remove(&replica);
        }
        Ok(Report::Reloaded(replica, row.map(|row| Box::new(Checkpoint { row, chunks }))))
    }

    /// Marks replicas as intact only up to their checkpoints, as after damage to the journal.
    pub(super) fn rewind(&self, replicas: &[ReplicaId]) -> Result<Report, Fault> {
        let mut batch = Batch::new();
        for &replica in replicas {
            if let Some(mut row) = self.any_row(replica)? {
                row.lose_rows(Vec::new());
                batch.push((replica_key(replica), Some(row.encode())));
            }
        }
        self.store.catalog.write(batch)?;
        Ok(Report::Written)
    }

    /// The row of a replica, even if it is held or lost.
    pub(super) fn any_row(&self, replica: ReplicaId) -> Result<Option<ReplicaRow>, Fault> {
        // A malformed row was abandoned when the store was opened.
        let row = self.store.catalog.get(&replica_key(replica))?;
        Ok(row.and_then(|row| ReplicaRow::decode(&row).ok()))
    }

    /// The row that would mark a replica as entirely lost, unless it already is.
    fn lost_row(&self, replica: ReplicaId) -> Result<Option<ReplicaRow>, Fault> {
        Ok(self.any_row(replica)?.and_then(ReplicaRow::all_lost))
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
        // A lost replica's checkpoint has no other use, so it stores the last log position.
        let checkpoint = row.base.max(last);
        let commit = row.commit.max(last.sequence);
        let row =
            ReplicaRow { promised: row.promised.max(promised), base: checkpoint, commit, ..row };
        Ok(self.store.catalog.write(vec![(key, Some(row.encode()))])?)
    }
}
