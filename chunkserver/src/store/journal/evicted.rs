//! The file that holds the log of a held replica outside the ring.
//!
//! The file consists of journal [batches](super::format) of pass 0, numbered from 1, with all payloads inline. It never
//! changes once a replica's row names it.

use std::io::IoSlice;

use tidewater_proto::ids::{ReplicaId, Sequence};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Record,
    format::{self, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Before, Stamp},
    read_file,
    recover::{FIRST_OFFSET, recover, scan},
};
use crate::store::{
    catalog::rows::{Marker, ReplicaRow},
    disk::{Disk, DiskError, Mode},
};

/// The file that a replica's row names.
#[derive(Debug)]
pub(crate) struct EvictedLog {
    /// `evicted-SHARD-REPLICA-SINCE`, in the directory of the journals.
    pub(crate) name: String,
    tag: u64,
    last: Sequence,
}

/// The records that were found in an [`EvictedLog`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) records: Vec<Record>,
    pub(crate) is_complete: bool,
}

impl EvictedLog {
    /// Returns `None` if the replica's recovery needs no such file.
    pub(crate) fn of(marker: &Marker, replica: ReplicaId, row: &ReplicaRow) -> Option<Self> {
        let last = row.evicted_upto()?;
        let shard = row.segment.shard(marker.shards as usize);
        let name = format!("evicted-{shard}-{}-{}", replica.0, row.since);
        let tag = xxh3_64(&[&marker.store[..], name.as_bytes()].concat());
        Some(Self { name, tag, last })
    }

    /// The replica whose log is in the file `name`, if that is an evicted log of `shard`.
    pub(crate) fn owner(name: &str, shard: usize) -> Option<ReplicaId> {
        let (replica, _) = name.strip_prefix(&format!("evicted-{shard}-"))?.split_once('-')?;
        replica.parse().ok().map(ReplicaId)
    }

    /// Creates the file durably. After an error, an incomplete file may remain.
    pub(crate) fn write(&self, disk: &dyn Disk, mut records: &[Record]) -> Result<(), DiskError> {
        let mut stamp = Stamp { number: 1, pass: 0, chain: 0, tag: self.tag, offset: FIRST_OFFSET };
        disk.create(&self.name, FIRST_OFFSET)?;
        let file = disk.open(&self.name, Mode::Direct)?;
        while !records.is_empty() {
            let (batch, rest) = records.split_at(batch_len(records));
            let (pieces, sum) = format::encode(&stamp, &Before::default(), batch);
            let pieces: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            let end = stamp.offset + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
            file.grow(end)?;
            file.write_pieces_at(stamp.offset, &pieces)?;
            stamp = Stamp { number: stamp.number + 1, chain: sum, offset: end, ..stamp };
            records = rest;
        }
        file.sync()
    }

    /// Reads the intact records. A missing file counts as incomplete, like a corrupt one.
    pub(crate) fn read(&self, disk: &dyn Disk) -> Result<Found, DiskError> {
        if !disk.list()?.contains(&self.name) {
            return Ok(Found::default());
        }
        let (bytes, _) = read_file(&*disk.open(&self.name, Mode::Direct)?)?;
        let found = recover(vec![scan(&bytes, self.tag, &mut Some)], Some(1));
        let records: Vec<_> = found.batches.into_iter().flat_map(|batch| batch.records).collect();
        let is_last = |record: &Record| matches!(record, Record::Entry { entry, .. } if entry.position.sequence == self.last);
        let is_complete = found.gaps.is_empty() && records.last().is_some_and(is_last);
        Ok(Found { records, is_complete })
    }
}

/// The number of `records`, at least one, that go into the next batch.
fn batch_len(records: &[Record]) -> usize {
    let mut head = Before::default().bytes();
    let mut payload = 0;
    let fits = |record: &&Record| {
        let bytes = format::record_bytes(record);
        head += bytes.0;
        payload += bytes.1;
        format::batch_bytes(head, payload) <= BATCH_BYTES_MAX
    };
    records.iter().take(BATCH_RECORDS_MAX).take_while(fits).count().max(1)
}
