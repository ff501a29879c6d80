//! Keys and rows of the catalog, format version 9.
//!
//! Numbers in keys are big-endian, so that rows sort by them; numbers in rows are little-endian.
//!
//! | key | row |
//! | --- | --- |
//! | `m` | [`Marker`]: u32 version, u32 shards, 16 bytes store id, u64 server, then the cluster id |
//! | `d`, u16 device | name of the device |
//! | `j`, u16 shard | u64 number of the first batch of its journal that recovery needs |
//! | `r`, u64 replica | [`ReplicaRow`] |
//! | `c`, u64 replica, u32 chunk, u64 owner | [`ChunkRow`] |
//! | `s`, u16 shard | position of the scrub: u8 version, u8 is full pass, u32 chunk, u64 replica, u64 age in ms, u64 boot clock in µs |
//! | `t`, u64 replica | heat summary, opaque to the store |
//! | `v`, u64 fragment | the fragment's description; with u32 stripe, the checks of a parity piece |
//! | `w`, u64 replica | write ages for erasure coding, opaque to the store |
//! | `x`, then as for `c` | start-up index: u8 version, u8 has slot, u16 device, u32 slot, u64 last change, u32 slot per block in a mixed slot |
//!
//! A replica row: u8 version, u8 copying (1; 2: damaged), u8 lost, u8 epochs, u32 segment index, u64 volume, u64 promised epoch, u64
//! promised token, u64 checkpoint epoch, u64 checkpoint sequence, u64 commit point, u64 copying from, u32 sessions; then for each
//! session u64 id, u64 token, u64 lowest open, u32 operations, and for each of these u64 number, u64
//! epoch, u64 sequence; then for each epoch, 64 at most, u64 epoch, u64 sequence of its first entry. Rows of version 2 continue
//! with u64 first batch of the journal that applies to the replica, u32 ranges of chunks whose rows are lost, and for each u32
//! first, u32 last. Rows of version 3 continue those of version 2 with the [coded map](CodedMap::encode), which is not empty.
//! Rows of version 4 have a u32 length and the [inherited map](InheritedMap::encode) before the coded map, which may be empty.
//! A row of version 5, from feature level 6, has the u64 last sequence of an evicted log, and then a row of an earlier version.
//!
//! A chunk row: u8 version, u8 has slot, u16 device, u32 slot, u32 references to the slot, 4 bytes 0,
//! u64 last change, u64 owner, 32 bytes content hash (zeroes: none), 32 bytes bitmap of the blocks
//! that are written (block i is bit i % 8 of byte i / 8), then one u64 checksum for each of them. Rows of version 2 continue
//! with u32 blocks in mixed slots, and for each of these u8 block, u8 block of the slot there, u16 0, u32 slot. A row without such
//! blocks is of version 1, the only one that format version 1 knew.
//!
//! [`Indexed`](super::Indexed) stores a chunk row in two halves, under `c` and `x`. Rows from before format version 8 are whole.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::BufMut;
use tidewater_proto::{
    coded::CodedMap,
    geometry::CHUNK_BLOCKS,
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, ServerId, SessionId, Token, VolumeId},
    inherited::InheritedMap,
    peer::{AppliedSession, Past},
};

use crate::store::fields::Fields;

/// Version of the whole data directory's format. An older directory is converted when a server opens it.
pub const FORMAT_VERSION: u32 = 9;
/// First version whose start-up index is always current.
pub(crate) const FORMAT_VERSION_INDEXED: u32 = 6;
/// Oldest readable version.
pub const FORMAT_VERSION_MIN: u32 = 1;
const ROW_VERSION: u8 = 1;
/// Version of a chunk row that lists blocks in mixed slots.
const ROW_VERSION_AWAY: u8 = 2;
/// Version of a chunk row that is incomplete without its [head](super::patch).
pub(super) const ROW_VERSION_BODY: u8 = 3;
/// Version of a replica row that includes `since` and `lacks`.
const ROW_VERSION_DAMAGED: u8 = 2;
/// Version of a replica row that has coded chunks.
const ROW_VERSION_CODED: u8 = 3;
/// Version of a replica row that has an inherited map.
const ROW_VERSION_INHERITED: u8 = 4;
/// Version of a replica row that names an evicted log.
const ROW_VERSION_EVICTED: u8 = 5;
/// Bytes of a chunk's row before the checksums.
const CHUNK_HEAD_BYTES: usize = 64 + CHUNK_BLOCKS / 8;

/// The promised epoch that marks a replica row as the row of a fragment.
pub const FRAGMENT_EPOCH: Epoch = Epoch(u64::MAX);

/// Key of the marker.
pub const MARKER_KEY: &[u8] = b"m";
/// Key prefix of device rows.
pub const DEVICE_PREFIX: &[u8] = b"d";
/// Key prefix of replica rows.
pub const REPLICA_PREFIX: &[u8] = b"r";
/// Key prefix of chunk rows.
pub const CHUNK_PREFIX: &[u8] = b"c";
/// Key prefix of start-up index rows.
pub const INDEX_PREFIX: &[u8] = b"x";

/// A row or key is malformed or has an unknown version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("catalog row of kind {kind:?} is malformed or of another version")]
pub struct BadRow {
    /// First byte of the key.
    pub kind: char,
}

/// Which version of a chunk: the volume's own, or one kept for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The volume as it is now.
    Volume,
    /// A snapshot, by its non-zero number.
    Snapshot(u64),
}

/// The row that records a data directory's format and owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    /// Format of everything in the directory.
    pub version: u32,
    /// Shards the replicas are spread over.
    pub shards: u32,
    /// Random id assigned at creation. Journals and devices are tagged with it.
    pub store: [u8; 16],
    /// Server id.
    pub server: ServerId,
    /// Cluster id.
    pub cluster: String,
}

/// A replica's persistent state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRow {
    /// The replica's segment.
    pub segment: SegmentId,
    /// Highest epoch promised, and the token with it.
    pub promised: (Epoch, Token),
    /// The checkpoint: the position up to which all entries have been destaged to slots.
    pub base: Position,
    /// A commit point that covers the last destage round. It is durable before the round writes in place, so
    /// recovery replays every entry that a torn write could have damaged.
    pub commit: Sequence,
    /// Sequence at which the current transfer started, if one is running.
    pub copying: Option<Sequence>,
    /// The replica has lost data and is unusable until it catches up or is deleted.
    pub lost: bool,
    /// For a lost replica, the sequence up to which its slots are intact and from which it can catch up.
    pub left: Option<Sequence>,
    /// Inclusive ranges of chunks whose rows may be lost. Cleared when a transfer completes.
    pub lacks: Vec<(u32, u32)>,
    /// First journal batch that applies to this replica. Records and damage in earlier batches are
    /// superseded.
    pub since: u64,
    /// The last entry of the log that was moved out of the journal's batches before `since`. It has no meaning once the
    /// checkpoint has reached it.
    pub evicted: Sequence,
    /// Applied operations, epoch history and coded map as of `base`.
    pub applied: Past,
}

/// A slot of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Device id.
    pub device: u16,
    /// Slot of the device.
    pub slot: u32,
}

/// A block of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spot {
    /// Slot number.
    pub slot: u32,
    /// Block number within the slot.
    pub block: u8,
}

/// A chunk's location, version and block checksums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkRow {
    /// The chunk's own slot, or `None` if every block is a hole.
    pub place: Option<Place>,
    /// The written blocks that are stored in mixed slots of the same device instead of the chunk's own slot, sorted by
    /// block number.
    pub away: Vec<(u8, Spot)>,
    /// Rows that refer to the slot.
    pub references: u32,
    /// Entry that last changed the chunk.
    pub changed: Sequence,
    /// Version of the chunk.
    pub owner: Owner,
    /// BLAKE3 of the content, where known.
    pub hash: [u8; 32],
    /// Checksum of each block; none for a hole.
    pub sums: Vec<Option<u64>>,
}

impl Owner {
    fn number(self) -> u64 {
        match self {
            Self::Volume => 0,
            Self::Snapshot(number) => number,
        }
    }

    fn from_number(number: u64) -> Self {
        if number == 0 { Self::Volume } else { Self::Snapshot(number) }
    }
}

/// Key of a device.
pub fn device_key(device: u16) -> Vec<u8> {
    [DEVICE_PREFIX, &device.to_be_bytes()].concat()
}

/// Device of a key.
pub fn parse_device_key(key: &[u8]) -> Result<u16, BadRow> {
    key.get(1..).and_then(|n| n.try_into().ok()).map(u16::from_be_bytes).ok_or(BadRow { kind: 'd' })
}

/// Key of a shard's journal.
pub fn journal_key(shard: usize) -> Vec<u8> {
    [b"j", &(shard as u16).to_be_bytes()[..]].concat()
}

/// Key and row that say which batch of a shard's journal is the first that recovery needs.
pub fn journal_row(shard: usize, from: u64) -> (Vec<u8>, Option<Vec<u8>>) {
    (journal_key(shard), Some(from.to_le_bytes().to_vec()))
}

/// Decodes a journal row into the first needed batch number.
pub fn decode_journal(row: &[u8]) -> Result<u64, BadRow> {
    row.try_into().map(u64::from_le_bytes).map_err(|_| BadRow { kind: 'j' })
}

/// Key of a shard's scrub position.
pub(crate) fn scrub_key(shard: usize) -> Vec<u8> {
    [b"s", &(shard as u16).to_be_bytes()[..]].concat()
}

/// The position of an unfinished scrub pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScrubRow {
    /// Replica and index of the last scrubbed chunk. The scrub resumes after it.
    pub(crate) last: (ReplicaId, u32),
    pub(crate) is_full_pass: bool,
    pub(crate) age_ms: u64,
    /// The value of the boot clock at the time when `age_ms` was measured.
    pub(crate) saved_at_us: u64,
}

impl ScrubRow {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut row = vec![ROW_VERSION, self.is_full_pass.into()];
        row.put_u32_le(self.last.1);
        for field in [self.last.0.0, self.age_ms, self.saved_at_us] {
            row.put_u64_le(field);
        }
        row
    }

    pub(crate) fn decode(row: &[u8]) -> Option<Self> {
        let mut fields = Fields(row.strip_prefix(&[ROW_VERSION])?);
        let is_full_pass = fields.u8()? != 0;
        let chunk = fields.u32()?;
        let last = (ReplicaId(fields.u64()?), chunk);
        Some(Self { last, is_full_pass, age_ms: fields.u64()?, saved_at_us: fields.u64()? })
    }
}

/// Key of a replica.
pub fn replica_key(replica: ReplicaId) -> Vec<u8> {
    [REPLICA_PREFIX, &replica.0.to_be_bytes()].concat()
}

/// Key of a replica's heat summary.
pub fn heat_key(replica: ReplicaId) -> Vec<u8> {
    [b"t", &replica.0.to_be_bytes()[..]].concat()
}

/// Key of a fragment's description, and prefix of its other rows.
pub fn fragment_key(fragment: ReplicaId) -> Vec<u8> {
    [b"v", &fragment.0.to_be_bytes()[..]].concat()
}

/// Key of the checks of a parity piece.
pub fn checks_key(fragment: ReplicaId, stripe: u32) -> Vec<u8> {
    [&fragment_key(fragment)[..], &stripe.to_be_bytes()].concat()
}

/// Key of a replica's write ages.
pub fn write_ages_key(replica: ReplicaId) -> Vec<u8> {
    [b"w", &replica.0.to_be_bytes()[..]].concat()
}

/// Replica of a key.
pub fn parse_replica_key(key: &[u8]) -> Result<ReplicaId, BadRow> {
    let number = key.get(1..).and_then(|n| n.try_into().ok()).ok_or(BadRow { kind: 'r' })?;
    Ok(ReplicaId(u64::from_be_bytes(number)))
}

/// Key prefix of one replica's chunk rows.
pub fn chunks_prefix(replica: ReplicaId) -> Vec<u8> {
    [CHUNK_PREFIX, &replica.0.to_be_bytes()].concat()
}

/// Key of one version of a chunk.
pub fn chunk_key(replica: ReplicaId, chunk: u32, owner: Owner) -> Vec<u8> {
    let owner = owner.number().to_be_bytes();
    [CHUNK_PREFIX, &replica.0.to_be_bytes(), &chunk.to_be_bytes(), &owner].concat()
}

/// Replica, chunk and version of a key.
pub fn parse_chunk_key(key: &[u8]) -> Result<(ReplicaId, u32, Owner), BadRow> {
    let mut fields = Fields(key);
    let mut parse = || {
        fields.u8()?;
        let replica = ReplicaId(u64::from_be_bytes(fields.array()?));
        let chunk = u32::from_be_bytes(fields.array()?);
        Some((replica, chunk, Owner::from_number(u64::from_be_bytes(fields.array()?))))
    };
    parse().ok_or(BadRow { kind: 'c' })
}

impl Marker {
    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32_le(self.version);
        out.put_u32_le(self.shards);
        out.extend(self.store);
        out.put_u64_le(self.server.0);
        out.extend(self.cluster.as_bytes());
        out
    }

    /// Decodes a marker without checking its version.
    pub fn decode(row: &[u8]) -> Result<Self, BadRow> {
        let mut fields = Fields(row);
        let mut parse = || {
            Some(Self {
                version: fields.u32()?,
                shards: fields.u32()?,
                store: fields.array()?,
                server: ServerId(fields.u64()?),
                cluster: String::from_utf8(fields.0.to_vec()).ok()?,
            })
        };
        parse().ok_or(BadRow { kind: 'm' })
    }
}

impl ReplicaRow {
    /// The row of a new, empty replica.
    pub fn empty(segment: SegmentId) -> Self {
        let promised = (Epoch(0), Token(0));
        let base = Position::default();
        let commit = Sequence(0);
        let copying = None;
        let lost = false;
        let left = None;
        let applied = Past::default();
        let lacks = Vec::new();
        let since = 0;
        let evicted = Sequence(0);
        Self {
            segment,
            promised,
            base,
            commit,
            copying,
            lost,
            left,
            lacks,
            since,
            evicted,
            applied,
        }
    }

    /// The row of a fragment. No journal batch applies to it, so journal damage leaves it intact.
    pub fn fragment(segment: SegmentId) -> Self {
        Self { promised: (FRAGMENT_EPOCH, Token(0)), since: u64::MAX, ..Self::empty(segment) }
    }

    /// Sequence up to which the slots are complete, even after an interrupted transfer or journal damage.
    pub fn whole_upto(&self) -> Sequence {
        self.copying.map_or(self.base.sequence, |have| have.min(self.base.sequence))
    }

    /// The last entry of the replica's evicted log, if recovery needs that log.
    pub fn evicted_upto(&self) -> Option<Sequence> {
        (self.evicted > self.base.sequence).then_some(self.evicted)
    }

    /// Marks the replica as entirely lost. Returns `None` if it already was.
    pub fn all_lost(self) -> Option<Self> {
        let had_something = !self.lost || self.left.is_some();
        had_something.then_some(Self { lost: true, left: None, ..self })
    }

    /// Records that the rows of these chunk ranges are lost. An entirely lost replica stays so.
    pub fn lose_rows(&mut self, chunks: Vec<(u32, u32)>) {
        let left = if self.lost { self.left } else { Some(self.whole_upto()) };
        self.lost = true;
        self.left = left;
        self.copying = None;
        self.lacks.extend(chunks);
    }

    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        let (copying, whole_upto) = match (self.copying, self.left) {
            (_, Some(left)) => (2, left.0),
            (Some(have), None) => (1, have.0),
            (None, None) => (0, 0),
        };
        let Past { sessions, epochs, coded, inherited } = &self.applied;
        let version = if inherited.is_installed() {
            ROW_VERSION_INHERITED
        } else if !coded.is_empty() {
            ROW_VERSION_CODED
        } else if !self.lacks.is_empty() || self.since != 0 {
            ROW_VERSION_DAMAGED
        } else {
            ROW_VERSION
        };
        let mut out = Vec::new();
        if let Some(last) = self.evicted_upto() {
            out.put_u8(ROW_VERSION_EVICTED);
            out.put_u64_le(last.0);
        }
        out.extend([version, copying, u8::from(self.lost), epochs.len() as u8]);
        out.put_u32_le(self.segment.index);
        let (epoch, token) = self.promised;
        let base = self.base;
        let volume = self.segment.volume.0;
        let base = [base.epoch.0, base.sequence.0];
        for word in [volume, epoch.0, token.0, base[0], base[1], self.commit.0, whole_upto] {
            out.put_u64_le(word);
        }
        out.put_u32_le(sessions.len() as u32);
        for session in sessions {
            for word in [session.session.0, session.token.0, session.lowest_open] {
                out.put_u64_le(word);
            }
            out.put_u32_le(session.applied.len() as u32);
            for (number, at) in &session.applied {
                for word in [*number, at.epoch.0, at.sequence.0] {
                    out.put_u64_le(word);
                }
            }
        }
        for first in epochs {
            out.put_u64_le(first.epoch.0);
            out.put_u64_le(first.sequence.0);
        }
        if version != ROW_VERSION {
            out.put_u64_le(self.since);
            out.put_u32_le(self.lacks.len() as u32);
            for (first, last) in &self.lacks {
                out.put_u32_le(*first);
                out.put_u32_le(*last);
            }
        }
        if inherited.is_installed() {
            let encoded = inherited.encode();
            out.put_u32_le(encoded.len() as u32);
            out.extend(encoded);
        }
        out.extend(coded.encode());
        out
    }

    /// Decodes a row.
    pub fn decode(row: &[u8]) -> Result<Self, BadRow> {
        decode_replica(&mut Fields(row)).ok_or(BadRow { kind: 'r' })
    }
}

fn decode_replica(fields: &mut Fields<'_>) -> Option<ReplicaRow> {
    let mut evicted = Sequence(0);
    if fields.0.first() == Some(&ROW_VERSION_EVICTED) {
        fields.u8()?;
        evicted = Sequence(fields.u64()?);
    }
    let [version @ ROW_VERSION..=ROW_VERSION_INHERITED, copying, lost, epochs] = fields.array()?
    else {
        return None;
    };
    let lost = lost == 1;
    let index = fields.u32()?;
    let segment = SegmentId { volume: VolumeId(fields.u64()?), index };
    let promised = (Epoch(fields.u64()?), Token(fields.u64()?));
    let base = decode_position(fields)?;
    let commit = Sequence(fields.u64()?);
    let from = Sequence(fields.u64()?);
    let sessions = (0..fields.u32()?).map(|_| decode_session(fields)).collect::<Option<_>>()?;
    let epochs = (0..epochs).map(|_| decode_position(fields)).collect::<Option<_>>()?;
    let (copying, left) = ((copying == 1).then_some(from), (copying == 2).then_some(from));
    let is_plain = version == ROW_VERSION;
    let (since, ranges) = if is_plain { (0, 0) } else { (fields.u64()?, fields.u32()?) };
    let lacks = (0..ranges).map(|_| Some((fields.u32()?, fields.u32()?))).collect::<Option<_>>()?;
    let inherited_bytes = if version == ROW_VERSION_INHERITED { fields.u32()? } else { 0 };
    let inherited = InheritedMap::decode(fields.bytes(inherited_bytes as usize)?)?;
    let coded = CodedMap::decode(fields.0)?;
    let fits_version = match version {
        ROW_VERSION_INHERITED => inherited.is_installed(),
        _ => coded.is_empty() != (version == ROW_VERSION_CODED),
    };
    let applied = Past { sessions, epochs, coded, inherited };
    let row = ReplicaRow {
        segment,
        promised,
        base,
        commit,
        copying,
        lost,
        left,
        lacks,
        since,
        evicted,
        applied,
    };
    fits_version.then_some(row)
}

fn decode_session(fields: &mut Fields<'_>) -> Option<AppliedSession> {
    let session = SessionId(fields.u64()?);
    let token = Token(fields.u64()?);
    let lowest_open = fields.u64()?;
    let operations = fields.u32()?;
    let applied = (0..operations)
        .map(|_| Some((fields.u64()?, decode_position(fields)?)))
        .collect::<Option<_>>()?;
    Some(AppliedSession { session, token, lowest_open, applied })
}

fn decode_position(fields: &mut Fields<'_>) -> Option<Position> {
    Some(Position { epoch: Epoch(fields.u64()?), sequence: Sequence(fields.u64()?) })
}

impl ChunkRow {
    /// A chunk of holes.
    pub fn hole(changed: Sequence) -> Self {
        Self {
            place: None,
            away: Vec::new(),
            references: 0,
            changed,
            owner: Owner::Volume,
            hash: [0; 32],
            sums: vec![None; CHUNK_BLOCKS],
        }
    }

    /// Where a block lies; none for a hole.
    pub fn spot(&self, block: u16) -> Option<Spot> {
        self.sums[usize::from(block)]?;
        spot(self.place, &self.away, block as u8)
    }

    /// Splits [`away`](Self::away) into runs of blocks that are adjacent both in the chunk and on the disk.
    pub(crate) fn away_runs(&self) -> impl Iterator<Item = &[(u8, Spot)]> {
        runs(&self.away)
    }

    /// Whether the blocks in mixed slots are written and in ascending order, and the chunk has a slot for them.
    pub(super) fn has_sound_away(&self) -> bool {
        (self.away.is_empty() || self.place.is_some())
            && self.away.is_sorted_by(|(a, _), (b, _)| a < b)
            && self.away.iter().all(|(block, _)| self.sums[usize::from(*block)].is_some())
    }

    /// The written blocks. Block i is bit i % 8 of byte i / 8.
    pub(crate) fn bitmap(&self) -> [u8; CHUNK_BLOCKS / 8] {
        let mut bitmap = [0; CHUNK_BLOCKS / 8];
        for (byte, sums) in bitmap.iter_mut().zip(self.sums.as_chunks::<8>().0) {
            *byte = sums.iter().rev().fold(0, |bits, sum| bits << 1 | u8::from(sum.is_some()));
        }
        bitmap
    }

    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        let bytes = CHUNK_HEAD_BYTES + 8 * (self.sums.len() + self.away.len());
        let mut out = Vec::with_capacity(bytes);
        let version = if self.away.is_empty() { ROW_VERSION } else { ROW_VERSION_AWAY };
        out.extend([version, u8::from(self.place.is_some())]);
        let place = self.place.unwrap_or(Place { device: 0, slot: 0 });
        out.put_u16_le(place.device);
        for word in [place.slot, self.references, 0] {
            out.put_u32_le(word);
        }
        out.put_u64_le(self.changed.0);
        out.put_u64_le(self.owner.number());
        out.extend(self.hash);
        out.extend(self.bitmap());
        for sum in self.sums.iter().flatten() {
            out.extend_from_slice(&sum.to_le_bytes());
        }
        if !self.away.is_empty() {
            out.put_u32_le(self.away.len() as u32);
            for (block, spot) in &self.away {
                out.extend([*block, spot.block, 0, 0]);
                out.put_u32_le(spot.slot);
            }
        }
        out
    }

    /// Decodes a row.
    pub fn decode(row: &[u8]) -> Result<Self, BadRow> {
        let decoded = match row.split_first() {
            Some((&ROW_VERSION, rest)) => decode_chunk(&mut Fields(rest), false),
            Some((&ROW_VERSION_AWAY, rest)) => decode_chunk(&mut Fields(rest), true),
            _ => None,
        };
        decoded.ok_or(BadRow { kind: 'c' })
    }

    /// Encodes a row without blocks in mixed slots as a body.
    pub(super) fn encode_body(&self) -> Vec<u8> {
        assert!(self.away.is_empty(), "only the head lists the blocks in mixed slots");
        let mut out = self.encode();
        out[0] = ROW_VERSION_BODY;
        out
    }

    pub(super) fn decode_body(row: &[u8]) -> Option<Self> {
        decode_chunk(&mut Fields(row.strip_prefix(&[ROW_VERSION_BODY])?), false)
    }
}

/// The location of a written block.
pub(crate) fn spot(place: Option<Place>, away: &[(u8, Spot)], block: u8) -> Option<Spot> {
    match away.binary_search_by_key(&block, |(away, _)| *away) {
        Ok(index) => Some(away[index].1),
        Err(_) => place.map(|place| Spot { slot: place.slot, block }),
    }
}

/// See [`ChunkRow::away_runs`].
pub(crate) fn runs(away: &[(u8, Spot)]) -> impl Iterator<Item = &[(u8, Spot)]> {
    away.chunk_by(|(a, at), (b, next)| {
        a + 1 == *b && at.slot == next.slot && at.block.checked_add(1) == Some(next.block)
    })
}

/// Decodes the fields that follow a chunk row's version.
fn decode_chunk(fields: &mut Fields<'_>, has_away: bool) -> Option<ChunkRow> {
    let placed = fields.u8()?;
    let place = Place { device: fields.u16()?, slot: fields.u32()? };
    let references = fields.u32()?;
    fields.u32()?;
    let changed = Sequence(fields.u64()?);
    let owner = Owner::from_number(fields.u64()?);
    let hash = fields.array()?;
    let sums = decode_sums(fields)?;
    let away = if has_away { decode_away(fields)? } else { Vec::new() };
    let place = (placed == 1).then_some(place);
    let row = ChunkRow { place, away, references, changed, owner, hash, sums };
    (fields.0.is_empty() && row.has_sound_away()).then_some(row)
}

fn decode_sums(fields: &mut Fields<'_>) -> Option<Vec<Option<u64>>> {
    let bitmap: [u8; CHUNK_BLOCKS / 8] = fields.array()?;
    let written = bitmap.iter().map(|byte| byte.count_ones() as usize).sum::<usize>();
    let mut sums = fields.bytes(8 * written)?.as_chunks().0.iter().map(|s| u64::from_le_bytes(*s));
    // Every uncached read decodes a row, and most chunks have no holes.
    if written == CHUNK_BLOCKS {
        return Some(sums.map(Some).collect());
    }
    let sum = |block: usize| (bitmap[block / 8] >> (block % 8) & 1 == 1).then(|| sums.next())?;
    Some((0..CHUNK_BLOCKS).map(sum).collect())
}

fn decode_away(fields: &mut Fields<'_>) -> Option<Vec<(u8, Spot)>> {
    let mut away = Vec::new();
    for _ in 0..fields.u32()? {
        let [block, there, 0, 0] = fields.array()? else { return None };
        away.push((block, Spot { slot: fields.u32()?, block: there }));
    }
    Some(away)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica() -> ReplicaRow {
        let at = Position { epoch: Epoch(2), sequence: Sequence(9) };
        let session = AppliedSession {
            session: SessionId(4),
            token: Token(3),
            lowest_open: 6,
            applied: vec![(7, at)],
        };
        let first = Position { epoch: Epoch(2), sequence: Sequence(5) };
        let applied = Past { sessions: vec![session], epochs: vec![first], ..Past::default() };
        ReplicaRow {
            segment: SegmentId { volume: VolumeId(1), index: 5 },
            promised: (Epoch(3), Token(3)),
            base: at,
            commit: Sequence(10),
            copying: Some(Sequence(8)),
            lost: true,
            left: None,
            lacks: Vec::new(),
            since: 0,
            evicted: Sequence(0),
            applied,
        }
    }

    fn damaged_replica() -> ReplicaRow {
        let copying = None;
        let left = Some(Sequence(8));
        ReplicaRow { copying, left, lacks: vec![(3, u32::MAX)], since: 6, ..replica() }
    }

    #[test]
    fn a_row_names_its_evicted_log_until_the_checkpoint_covers_it() {
        let row = ReplicaRow { evicted: Sequence(10), ..damaged_replica() };
        let expected = [&[5, 10, 0, 0, 0, 0, 0, 0, 0][..], &damaged_replica().encode()].concat();
        assert_eq!(row.encode(), expected);
        assert_eq!(ReplicaRow::decode(&expected).as_ref(), Ok(&row));
        assert_eq!(ReplicaRow { evicted: Sequence(9), ..row }.encode(), damaged_replica().encode());
    }

    fn chunk() -> ChunkRow {
        let mut row = ChunkRow::hole(Sequence(9));
        row.place = Some(Place { device: 1, slot: 7 });
        row.references = 1;
        row.sums[9] = Some(0x0102_0304_0506_0708);
        row
    }

    fn chunk_away() -> ChunkRow {
        ChunkRow { away: vec![(9, Spot { slot: 5, block: 3 })], ..chunk() }
    }

    /// Golden bytes: a change here is a change of the disk format and needs a new version.
    #[test]
    fn the_row_encoding_is_stable() {
        let word = |n: u8| format!("{n:02x}00000000000000");
        let words: String = [1, 3, 3, 2, 9, 10, 8].map(word).concat();
        let session = [4, 3, 6].map(word).concat() + "01000000" + &[7, 2, 9].map(word).concat();
        let first = [2, 5].map(word).concat();
        let golden = format!("0101010105000000{words}01000000{session}{first}");
        assert_eq!(hex::encode(replica().encode()), golden);
        let damage = format!("{}01000000{}", word(6), "03000000ffffffff");
        let damaged = golden.replacen("010101", "020201", 1) + &damage;
        assert_eq!(hex::encode(damaged_replica().encode()), damaged);
        let zeroes = |n: usize| "00".repeat(n);
        let golden = format!(
            "010101000700000001000000{}{}{}{}0002{}0807060504030201",
            zeroes(4),
            word(9),
            word(0),
            zeroes(32),
            zeroes(30)
        );
        assert_eq!(hex::encode(chunk().encode()), golden);
        let away = golden.replacen("0101", "0201", 1) + "010000000903000005000000";
        assert_eq!(hex::encode(chunk_away().encode()), away);
        assert_eq!(
            hex::encode(chunk_key(ReplicaId(2), 3, Owner::Volume)),
            format!("63{}0200000003{}", zeroes(7), zeroes(8))
        );
        let marker = Marker {
            version: 1,
            shards: 2,
            store: [5; 16],
            server: ServerId(3),
            cluster: "c".into(),
        };
        assert_eq!(
            hex::encode(marker.encode()),
            format!("0100000002000000{}{}63", "05".repeat(16), word(3))
        );
    }

    #[test]
    fn a_row_with_invalid_displaced_blocks_is_malformed() {
        let spot = Spot { slot: 5, block: 3 };
        let hole = ChunkRow { away: vec![(8, spot)], ..chunk() };
        let twice = ChunkRow { away: vec![(9, spot), (9, spot)], ..chunk() };
        let nowhere = ChunkRow { place: None, ..chunk_away() };
        for row in [hole, twice, nowhere] {
            assert!(ChunkRow::decode(&row.encode()).is_err(), "{row:?}");
        }
    }

    #[test]
    fn a_block_is_in_its_chunks_slot_unless_displaced() {
        let mut row = chunk_away();
        row.sums[8] = Some(1);
        assert_eq!(row.spot(8), Some(Spot { slot: 7, block: 8 }));
        assert_eq!(row.spot(9), Some(Spot { slot: 5, block: 3 }));
        assert_eq!(row.spot(10), None, "a hole");
    }

    #[test]
    fn rows_round_trip_and_truncated_rows_are_rejected() {
        let replica = replica().encode();
        let chunk = chunk().encode();
        assert_eq!(ReplicaRow::decode(&replica), Ok(self::replica()));
        assert_eq!(ChunkRow::decode(&chunk), Ok(self::chunk()));
        for cut in 0..replica.len() {
            assert!(ReplicaRow::decode(&replica[..cut]).is_err());
        }
        let damaged = damaged_replica().encode();
        assert_eq!(ReplicaRow::decode(&damaged), Ok(damaged_replica()));
        for cut in 0..damaged.len() {
            assert!(ReplicaRow::decode(&damaged[..cut]).is_err());
        }
        for cut in 0..chunk.len() {
            assert!(ChunkRow::decode(&chunk[..cut]).is_err());
        }
        let away = chunk_away().encode();
        assert_eq!(ChunkRow::decode(&away), Ok(chunk_away()));
        for cut in 0..away.len() {
            assert!(ChunkRow::decode(&away[..cut]).is_err());
        }
        let key = chunk_key(ReplicaId(8), 9, Owner::Snapshot(4));
        assert_eq!(parse_chunk_key(&key), Ok((ReplicaId(8), 9, Owner::Snapshot(4))));
        assert_eq!(parse_replica_key(&replica_key(ReplicaId(8))), Ok(ReplicaId(8)));
    }
}
