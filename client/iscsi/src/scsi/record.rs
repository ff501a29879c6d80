//! The stored form of the reservations. Records alternate between two slots, so that a torn write leaves the previous one.
//!
//! A record is a BLAKE3 hash, a big-endian 32-bit length and that many bytes of JSON. The hash covers the JSON.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidewater_proto::geometry::BLOCK_BYTES;

use super::{Reservations, number};

/// The bytes at the start of a target's state volume that hold its reservations.
pub const RESERVATION_BYTES: u64 = 2 * SLOT_BYTES as u64;
const SLOT_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = blake3::OUT_LEN + 4;

/// Why a target's stored reservations cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReservationError {
    /// Neither slot matches its hash, or a record cannot be decoded.
    #[error("the state volume's records of the reservations are damaged")]
    Damaged,
    /// The records were written for another disk.
    #[error("the state volume holds the reservations of another volume or cluster")]
    Foreign,
}

#[derive(Serialize, Deserialize)]
struct Record {
    disk: String,
    sequence: u64,
    reservations: Reservations,
}

/// Knows which slot to write next.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    disk: String,
    next_sequence: u64,
}

impl Slots {
    /// Finds the newest record in `stored`, which has [`RESERVATION_BYTES`].
    pub(crate) fn load(
        disk_id: [u8; 16],
        stored: &[u8],
    ) -> Result<(Self, Reservations), ReservationError> {
        let disk = hex::encode(disk_id);
        let records = stored.chunks(SLOT_BYTES).filter_map(verified).map(serde_json::from_slice);
        let records: Vec<Record> =
            records.collect::<Result<_, _>>().map_err(|_| ReservationError::Damaged)?;
        match records.into_iter().max_by_key(|record| record.sequence) {
            Some(record) if record.disk != disk => Err(ReservationError::Foreign),
            Some(record) => {
                Ok((Self { disk, next_sequence: record.sequence + 1 }, record.reservations))
            }
            // The second slot is written only after the first record is complete.
            None if stored[SLOT_BYTES..].iter().any(|&byte| byte != 0) => {
                Err(ReservationError::Damaged)
            }
            None => Ok((Self { disk, next_sequence: 0 }, Reservations::default())),
        }
    }

    /// Returns the offset and the contents of the next record. Call [`Self::advance`] once it is durable.
    pub(crate) fn encode(&self, reservations: &Reservations) -> (u64, Bytes) {
        let record = Record {
            disk: self.disk.clone(),
            sequence: self.next_sequence,
            reservations: reservations.clone(),
        };
        let json = serde_json::to_vec(&record).expect("a record has no maps");
        let length = (json.len() as u32).to_be_bytes();
        let mut data = [&blake3::hash(&json).as_bytes()[..], &length, &json].concat();
        assert!(data.len() <= SLOT_BYTES, "the registrations and their names are bounded");
        data.resize(data.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        (self.next_sequence % 2 * SLOT_BYTES as u64, data.into())
    }

    pub(crate) fn advance(&mut self) {
        self.next_sequence += 1;
    }
}

fn verified(slot: &[u8]) -> Option<&[u8]> {
    let (hash, length) = slot[..HEADER_BYTES].split_at(blake3::OUT_LEN);
    slot[HEADER_BYTES..].get(..number(length) as usize).filter(|json| blake3::hash(json) == *hash)
}
