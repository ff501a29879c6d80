//! Bytes of the journal, format version 2. All numbers are little-endian.
//!
//! A file begins with an empty block of 4096 bytes, kept for later versions. Then come batches, each
//! a multiple of 4096 bytes: the header area, then the payload of each record, padded to 4096 bytes.
//!
//! | offset | bytes | field | meaning |
//! |-------:|------:|-------|---------|
//! | 0 | 4 | magic | `TWJB` |
//! | 4 | 4 | version | 2 |
//! | 8 | 8 | number | of the batch, from 1, contiguous |
//! | 16 | 8 | pass | pass number; selects the file |
//! | 24 | 8 | chain | `sum` of the batch before |
//! | 32 | 8 | tag | xxh3 of the store's id and the shard's number |
//! | 40 | 4 | offset | of the batch in the file, in 4096 bytes |
//! | 44 | 4 | header | length of the header area in 4096 bytes |
//! | 48 | 4 | length | of the whole batch in 4096 bytes |
//! | 52 | 4 | records | number of records |
//! | 56 | 8 | sum | xxh3 of the header area without this field |
//! | 64 | | records | packed |
//! | | | before | summary of the previous batch |
//!
//! A record: u8 kind (1 entry, 2 promise), u8 change (0 activate, 1 write, 2 zero, 3 zero
//! and discard, 4 code, 5 inherit, 6 copy), u8 has operation, u8 payload is in a slot, u32 payload bytes here, u64 replica, u64 volume, u32
//! segment index, u32 checksums. Entry: u64 epoch, sequence, token, session, number, lowest open, commit, u32
//! offset, u32 length, where the payload is in a slot u16 device, u16 first block and u32 slot, then the checksums, u64 each.
//! A code entry ends with u64 base, an inherit entry with a 128-byte bitmap of chunks, and a copy entry with u64 source chunk.
//! Promise: u64 epoch, token.
//!
//! The previous batch's summary: u32 file offset in 4096-byte blocks, u32 replica count, then per replica u64
//! id, highest sequence, promised epoch and token. If a batch is corrupt, its successor thus identifies the
//! affected replicas. Version 1 has no summary and is still readable.
//!
//! Payload checksums detect torn writes. A payload in a slot is durable before its batch is written.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    entry::{Change, Entry, Payload},
    erasure::ChunkSet,
    geometry::Extent,
    ids::{
        BaseId, Epoch, OpId, Position, ReplicaId, SegmentId, Sequence, SessionId, Token, VolumeId,
    },
};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::Record;
use crate::store::{catalog::rows::Place, fields::Fields};

/// Unit of the journal, bytes.
pub const BLOCK: usize = 4096;
/// Largest batch, bytes.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Most records in a batch.
pub const BATCH_RECORDS_MAX: usize = 4096;

const MAGIC: u32 = u32::from_le_bytes(*b"TWJB");
const VERSION: u32 = 2;
/// Oldest readable version. It lacks the summary of the previous batch.
const VERSION_MIN: u32 = 1;
const FIXED_BYTES: usize = 64;
const SUM_AT: usize = 56;
const RECORD_BYTES: usize = 32;
const ENTRY_BYTES: usize = 64;
const SLOT_BYTES: usize = 8;
const SHARE_BYTES: usize = 32;

/// The header fields that identify and locate a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// Number of the batch.
    pub number: u64,
    /// Pass number, which selects the journal file.
    pub pass: u64,
    /// Header checksum of the previous batch.
    pub chain: u64,
    /// Identifies the store and shard; see [`tag`].
    pub tag: u64,
    /// Byte offset in the file.
    pub offset: u64,
}

/// A valid header.
#[derive(Clone, Debug)]
pub struct Header {
    /// Identity and location of the batch.
    pub stamp: Stamp,
    /// Header checksum, which the next batch stores as `chain`.
    pub sum: u64,
    /// Bytes of the whole batch.
    pub bytes: usize,
    version: u32,
    area: usize,
    records: usize,
}

/// Summary of one replica's records in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Highest sequence of an entry.
    pub last: Sequence,
    /// Highest promise.
    pub promise: (Epoch, Token),
}

/// Summary of a batch's records by replica.
pub type Shares = BTreeMap<ReplicaId, Share>;

/// A batch's summary of its predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Before {
    /// Byte offset of the previous batch in its file.
    pub offset: u64,
    /// Summary of the previous batch's records.
    pub shares: Shares,
}

/// The records of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// The intact records.
    pub records: Vec<Record>,
    /// Summary of the records with a torn or corrupt payload.
    pub lost: Shares,
    /// Summary of the previous batch. Absent in version 1.
    pub before: Option<Before>,
}

impl Share {
    fn add(&mut self, record: &Record) {
        match record {
            Record::Entry { entry, .. } => self.last = self.last.max(entry.position.sequence),
            Record::Promise { epoch, token, .. } => {
                self.promise = self.promise.max((*epoch, *token));
            }
        }
    }

    /// Merges two summaries, keeping the higher values.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { last: self.last.max(other.last), promise: self.promise.max(other.promise) }
    }
}

/// Summarises records by replica.
pub fn shares<'a>(records: impl IntoIterator<Item = &'a Record>) -> Shares {
    let mut shares = Shares::new();
    for record in records {
        shares.entry(record.replica()).or_default().add(record);
    }
    shares
}

impl Before {
    /// Encoded size in the next batch's header area.
    pub fn bytes(&self) -> usize {
        8 + SHARE_BYTES * self.shares.len()
    }
}

/// Tag of a shard's journal.
pub fn tag(store: [u8; 16], shard: usize) -> u64 {
    xxh3_64(&[&store[..], &(shard as u64).to_le_bytes()].concat())
}

/// Bytes that a record adds to a batch: in the header area, and after it.
pub fn record_bytes(record: &Record) -> (usize, usize) {
    match record {
        Record::Entry { entry, slot, .. } => entry_bytes(entry, slot.is_some()),
        Record::Promise { .. } => (RECORD_BYTES + 16, 0),
    }
}

/// Header and payload bytes that an entry adds to a batch.
pub(crate) fn entry_bytes(entry: &Entry<Payload>, in_slot: bool) -> (usize, usize) {
    match payload(entry) {
        Some(p) if in_slot => (RECORD_BYTES + ENTRY_BYTES + SLOT_BYTES + p.sums.len(), 0),
        Some(p) => {
            (RECORD_BYTES + ENTRY_BYTES + p.sums.len(), p.data.len().next_multiple_of(BLOCK))
        }
        None if matches!(entry.change, Change::Code { .. } | Change::Copy { .. }) => {
            (RECORD_BYTES + ENTRY_BYTES + 8, 0)
        }
        None if matches!(entry.change, Change::Inherit { .. }) => {
            (RECORD_BYTES + ENTRY_BYTES + ChunkSet::BYTES, 0)
        }
        None => (RECORD_BYTES + ENTRY_BYTES, 0),
    }
}

/// Padded size of a batch, given its records' total header and payload bytes.
pub fn batch_bytes(header: usize, payload: usize) -> usize {
    (FIXED_BYTES + header).next_multiple_of(BLOCK) + payload
}

fn payload(entry: &Entry<Payload>) -> Option<&Payload> {
    match &entry.change {
        Change::Write { data, .. } => Some(data),
        Change::Activate
        | Change::Zero { .. }
        | Change::Code { .. }
        | Change::Inherit { .. }
        | Change::Copy { .. } => None,
    }
}

/// Encodes a batch as consecutive buffers aligned for direct I/O, and returns its header checksum. Aligned
/// payloads are not copied.
pub fn encode(stamp: &Stamp, before: &Before, records: &[Record]) -> (Vec<Bytes>, u64) {
    let sizes = records.iter().map(record_bytes);
    let (headers, payloads) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
    let mut head = Vec::with_capacity(FIXED_BYTES + headers + before.bytes());
    head.resize(FIXED_BYTES, 0);
    for record in records {
        put_record(&mut head, record);
    }
    put_before(&mut head, before);
    let mut head = padded(&head);
    let bytes = head.len() + payloads;
    let sum = put_fixed(&mut head, stamp, bytes, records.len());
    let mut pieces = Vec::with_capacity(1 + records.len());
    pieces.push(head.freeze());
    for record in records {
        if let Record::Entry { entry, slot: None, .. } = record
            && let Some(payload) = payload(entry)
        {
            pieces.push(aligned(&payload.data));
        }
    }
    (pieces, sum)
}

/// Pads and aligns `data` for direct I/O, copying only if necessary.
pub(crate) fn aligned(data: &Bytes) -> Bytes {
    let lies_right = data.len().is_multiple_of(BLOCK) && data.as_ptr().addr().is_multiple_of(BLOCK);
    if lies_right { data.clone() } else { padded(data).freeze() }
}

/// Copies `data` to aligned memory and pads it with zeroes.
fn padded(data: &[u8]) -> AlignedBuf {
    let mut out = AlignedBuf::stale(data.len().next_multiple_of(BLOCK));
    out[..data.len()].copy_from_slice(data);
    out[data.len()..].fill(0);
    out
}

fn put_fixed(head: &mut [u8], stamp: &Stamp, bytes: usize, records: usize) -> u64 {
    // The fields start out next to the records, because one contiguous hash is twice as fast as `header_sum`.
    const SHIFT: usize = FIXED_BYTES - SUM_AT;
    let area = head.len();
    let mut fixed = &mut head[SHIFT..FIXED_BYTES];
    fixed.put_u32_le(MAGIC);
    fixed.put_u32_le(VERSION);
    for word in [stamp.number, stamp.pass, stamp.chain, stamp.tag] {
        fixed.put_u64_le(word);
    }
    let blocks = |bytes: usize| (bytes / BLOCK) as u32;
    for word in [blocks(stamp.offset as usize), blocks(area), blocks(bytes), records as u32] {
        fixed.put_u32_le(word);
    }
    let sum = checksum::sum(&head[SHIFT..]);
    head.copy_within(SHIFT..FIXED_BYTES, 0);
    head[SUM_AT..FIXED_BYTES].copy_from_slice(&sum.to_le_bytes());
    sum
}

fn header_sum(head: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&head[..SUM_AT]);
    hasher.update(&head[FIXED_BYTES..]);
    hasher.digest()
}

fn put_before(out: &mut Vec<u8>, before: &Before) {
    out.put_u32_le((before.offset / BLOCK as u64) as u32);
    out.put_u32_le(before.shares.len() as u32);
    for (replica, Share { last, promise: (epoch, token) }) in &before.shares {
        for word in [replica.0, last.0, epoch.0, token.0] {
            out.put_u64_le(word);
        }
    }
}

fn put_record(out: &mut Vec<u8>, record: &Record) {
    match record {
        Record::Entry { replica, segment, entry, commit, slot, block } => {
            put_entry(out, *replica, *segment, entry, *commit, slot.map(|slot| (slot, *block)));
        }
        Record::Promise { replica, segment, epoch, token } => {
            put_common(out, [2, 0, 0, 0], 0, *replica, *segment, 0);
            out.put_u64_le(epoch.0);
            out.put_u64_le(token.0);
        }
    }
}

fn put_common(
    out: &mut Vec<u8>,
    kind: [u8; 4],
    payload: usize,
    replica: ReplicaId,
    segment: SegmentId,
    sums: usize,
) {
    out.extend(kind);
    out.put_u32_le(payload as u32);
    out.put_u64_le(replica.0);
    out.put_u64_le(segment.volume.0);
    out.put_u32_le(segment.index);
    out.put_u32_le(sums as u32);
}

fn put_entry(
    out: &mut Vec<u8>,
    replica: ReplicaId,
    segment: SegmentId,
    entry: &Entry<Payload>,
    commit: Sequence,
    slot: Option<(Place, u8)>,
) {
    let change = match &entry.change {
        Change::Activate => 0,
        Change::Write { .. } => 1,
        Change::Zero { discard: false, .. } => 2,
        Change::Zero { discard: true, .. } => 3,
        Change::Code { .. } => 4,
        Change::Inherit { .. } => 5,
        Change::Copy { .. } => 6,
    };
    let kind = [1, change, u8::from(entry.op.is_some()), u8::from(slot.is_some())];
    let (bytes, sums) = payload(entry).map_or((0, &[][..]), |p| (p.data.len(), &p.sums[..]));
    let bytes = if slot.is_some() { 0 } else { bytes };
    put_common(out, kind, bytes, replica, segment, sums.len() / 8);
    let op = entry.op.unwrap_or(OpId { session: SessionId(0), number: 0 });
    let Position { epoch, sequence } = entry.position;
    let words =
        [epoch.0, sequence.0, entry.token.0, op.session.0, op.number, entry.lowest_open, commit.0];
    for word in words {
        out.put_u64_le(word);
    }
    let (offset, len) = entry.change.extent().map_or((0, 0), |e| (e.packed_offset(), e.len()));
    out.put_u32_le(offset);
    out.put_u32_le(len as u32);
    if let Some((Place { device, slot }, block)) = slot {
        out.put_u16_le(device);
        out.put_u16_le(block.into());
        out.put_u32_le(slot);
    }
    out.extend(sums);
    if let Change::Code { base, .. } = entry.change {
        out.put_u64_le(base.0);
    }
    if let Change::Copy { from, .. } = entry.change {
        out.put_u64_le(from.into());
    }
    if let Change::Inherit { chunks } = &entry.change {
        out.extend(chunks.to_bytes().into_iter().chain(std::iter::repeat(0)).take(ChunkSet::BYTES));
    }
}

/// Decodes the batch header at `offset`, or returns `None` if it is invalid.
pub fn decode_header(file: &[u8], offset: usize, tag: u64) -> Option<Header> {
    let mut fields = Fields(file.get(offset..)?);
    let magic = fields.u32()?;
    let version = fields.u32()?;
    if magic != MAGIC || !(VERSION_MIN..=VERSION).contains(&version) {
        return None;
    }
    let number = fields.u64()?;
    let pass = fields.u64()?;
    let chain = fields.u64()?;
    let found = fields.u64()?;
    let blocks = |fields: &mut Fields<'_>| fields.u32().map(|n| n as usize * BLOCK);
    let at = blocks(&mut fields)?;
    let header_bytes = blocks(&mut fields)?;
    let bytes = blocks(&mut fields)?;
    let records = fields.u32()? as usize;
    let sum = fields.u64()?;
    let fits = header_bytes >= BLOCK && header_bytes <= bytes && at == offset && found == tag;
    let head = file.get(offset..offset + header_bytes)?;
    if !fits || header_sum(head) != sum || offset + bytes > file.len() {
        return None;
    }
    let stamp = Stamp { number, pass, chain, tag, offset: offset as u64 };
    Some(Header { stamp, sum, bytes, version, area: header_bytes, records })
}

/// Number, pass and chain of a header at `offset`, which may be torn or corrupt.
pub(crate) fn peek(file: &[u8], offset: usize) -> Option<(u64, u64, u64)> {
    let mut fields = Fields(file.get(offset..)?);
    let ours = fields.u32()? == MAGIC && fields.u32()? <= VERSION;
    let stamp = (fields.u64()?, fields.u64()?, fields.u64()?);
    ours.then_some(stamp)
}

/// Decodes a batch's records, with payloads as slices of `file`. Returns `None` if they are malformed.
pub fn decode_records(file: &Bytes, header: &Header) -> Option<Contents> {
    let start = header.stamp.offset as usize;
    let mut at = start + header.area;
    let mut fields = Fields(&file[start + FIXED_BYTES..at]);
    let mut records = Vec::with_capacity(header.records.min(BATCH_RECORDS_MAX));
    let mut lost = Vec::new();
    for _ in 0..header.records {
        let record = decode_record(&mut fields, file, &mut at)?;
        let is_whole = match &record {
            Record::Entry { entry, slot: None, .. } => match &entry.change {
                Change::Write { extent, data } => data.verify(*extent).is_ok(),
                Change::Activate
                | Change::Zero { .. }
                | Change::Code { .. }
                | Change::Inherit { .. }
                | Change::Copy { .. } => true,
            },
            Record::Entry { .. } | Record::Promise { .. } => true,
        };
        if is_whole { records.push(record) } else { lost.push(record) }
    }
    let before = if header.version > 1 { Some(decode_before(&mut fields)?) } else { None };
    Some(Contents { records, lost: shares(&lost), before })
}

fn decode_before(fields: &mut Fields<'_>) -> Option<Before> {
    let offset = u64::from(fields.u32()?) * BLOCK as u64;
    let replicas = fields.u32()?;
    let share = |fields: &mut Fields<'_>| {
        let replica = ReplicaId(fields.u64()?);
        let last = Sequence(fields.u64()?);
        Some((replica, Share { last, promise: (Epoch(fields.u64()?), Token(fields.u64()?)) }))
    };
    let shares = (0..replicas).map(|_| share(fields)).collect::<Option<_>>()?;
    Some(Before { offset, shares })
}

fn decode_record(fields: &mut Fields<'_>, file: &Bytes, at: &mut usize) -> Option<Record> {
    let [kind, change, has_op, in_slot @ (0 | 1)] = fields.array()? else { return None };
    let payload_bytes = fields.u32()? as usize;
    let replica = ReplicaId(fields.u64()?);
    let volume = VolumeId(fields.u64()?);
    let segment = SegmentId { volume, index: fields.u32()? };
    let sums = fields.u32()? as usize;
    match kind {
        1 => {
            let data = file.get(*at..*at + payload_bytes).map(|data| file.slice_ref(data))?;
            *at += payload_bytes.next_multiple_of(BLOCK);
            let marks = [has_op == 1, in_slot == 1];
            let (entry, commit, slot, block) = decode_entry(fields, change, marks, data, sums)?;
            Some(Record::Entry { replica, segment, entry, commit, slot, block })
        }
        2 => {
            let epoch = Epoch(fields.u64()?);
            let token = Token(fields.u64()?);
            Some(Record::Promise { replica, segment, epoch, token })
        }
        _ => None,
    }
}

fn decode_entry(
    fields: &mut Fields<'_>,
    change: u8,
    [has_op, in_slot]: [bool; 2],
    data: Bytes,
    sums: usize,
) -> Option<(Entry<Payload>, Sequence, Option<Place>, u8)> {
    let position = Position { epoch: Epoch(fields.u64()?), sequence: Sequence(fields.u64()?) };
    let token = Token(fields.u64()?);
    let op = OpId { session: SessionId(fields.u64()?), number: fields.u64()? };
    let lowest_open = fields.u64()?;
    let commit = Sequence(fields.u64()?);
    let offset = fields.u32()?;
    let len = fields.u32()?;
    let (slot, block) = if in_slot {
        let device = fields.u16()?;
        let block = fields.u16()?.try_into().ok()?;
        (Some(Place { device, slot: fields.u32()? }), block)
    } else {
        (None, 0)
    };
    let sums = Bytes::copy_from_slice(fields.bytes(sums.checked_mul(8)?)?);
    let extent = || Extent::unpack(offset, len).ok();
    let change = match change {
        0 => Change::Activate,
        1 => Change::Write { extent: extent()?, data: Payload { data, sums } },
        2 => Change::Zero { extent: extent()?, discard: false },
        3 => Change::Zero { extent: extent()?, discard: true },
        4 => Change::Code {
            extent: extent().filter(|x| x.is_codable())?,
            base: BaseId(fields.u64()?),
        },
        5 => Change::Inherit {
            chunks: Box::new(ChunkSet::from_bytes(fields.bytes(ChunkSet::BYTES)?)?),
        },
        6 => Change::copy(fields.u64()?.try_into().ok()?, extent()?)?,
        _ => return None,
    };
    let op = has_op.then_some(op);
    Some((Entry { position, token, op, lowest_open, change }, commit, slot, block))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        let extent = Extent::stored(4608, 512).expect("valid");
        let data = Payload::new(extent, Bytes::from(vec![7; 512]));
        let entry = Entry {
            position: Position { epoch: Epoch(2), sequence: Sequence(3) },
            token: Token(4),
            op: Some(OpId { session: SessionId(5), number: 6 }),
            lowest_open: 6,
            change: Change::Write { extent, data },
        };
        let replica = ReplicaId(1);
        let segment = SegmentId { volume: VolumeId(8), index: 9 };
        let zero =
            Entry { change: Change::Zero { extent, discard: true }, op: None, ..entry.clone() };
        vec![
            Record::Entry { replica, segment, entry, commit: Sequence(2), slot: None, block: 0 },
            Record::Promise { replica, segment, epoch: Epoch(3), token: Token(4) },
            Record::Entry {
                replica,
                segment,
                entry: zero,
                commit: Sequence(2),
                slot: None,
                block: 0,
            },
        ]
    }

    fn before() -> Before {
        let share = Share { last: Sequence(20), promise: (Epoch(21), Token(22)) };
        Before { offset: 8192, shares: Shares::from([(ReplicaId(23), share)]) }
    }

    fn stamp() -> Stamp {
        Stamp { number: 10, pass: 11, chain: 12, tag: 13, offset: 4096 }
    }

    /// A change of the sum is a change of the disk format and needs a new version.
    #[test]
    fn the_batch_encoding_is_stable() {
        let (batch, sum) = encode(&stamp(), &before(), &records());
        let batch = batch.concat();
        assert_eq!(batch.len(), 8192);
        assert_eq!(&batch[..8], b"TWJB\x02\0\0\0");
        assert_eq!((sum, xxh3_64(&batch)), (GOLDEN_SUM, GOLDEN_BATCH));
    }

    /// Builds the batch exactly as the version 1 encoder did.
    #[test]
    fn a_batch_of_version_1_is_read() {
        let mut head = vec![0; FIXED_BYTES];
        for record in records() {
            put_record(&mut head, &record);
        }
        head.resize(BLOCK, 0);
        put_fixed(&mut head, &stamp(), 8192, 3);
        head[4] = 1;
        let sum = header_sum(&head);
        head[SUM_AT..FIXED_BYTES].copy_from_slice(&sum.to_le_bytes());
        assert_eq!(sum, GOLDEN_SUM_1);
        let file = Bytes::from([&[0; 4096][..], &head, &[7; 512], &[0; 3584]].concat());
        let header = decode_header(&file, 4096, 13).expect("a header");
        let whole = Contents { records: records(), lost: Shares::new(), before: None };
        assert_eq!(decode_records(&file, &header), Some(whole));
    }

    const GOLDEN_SUM_1: u64 = 4_566_507_915_168_945_453;

    /// A record whose payload is in a slot.
    fn elsewhere() -> Record {
        let mut record = records().remove(0);
        if let Record::Entry { slot, .. } = &mut record {
            *slot = Some(Place { device: 3, slot: 70_000 });
        }
        record
    }

    #[test]
    fn a_slot_record_has_a_stable_encoding_and_decodes_without_its_payload() {
        let (batch, sum) = encode(&stamp(), &before(), &[elsewhere()]);
        let batch = batch.concat();
        assert_eq!(batch.len(), 4096, "no payload follows");
        assert_eq!((sum, xxh3_64(&batch)), (GOLDEN_SLOT_SUM, GOLDEN_SLOT_BATCH));
        let file = [&[0; 4096][..], &batch].concat();
        let header = decode_header(&file, 4096, 13).expect("a header");
        let mut want = elsewhere();
        if let Record::Entry { entry: Entry { change: Change::Write { data, .. }, .. }, .. } =
            &mut want
        {
            data.data = Bytes::new();
        }
        let found = decode_records(&Bytes::from(file), &header).expect("readable");
        assert_eq!((found.records, found.lost.len()), (vec![want], 0));
    }

    #[test]
    fn the_first_block_of_a_payload_follows_its_device() {
        let mut record = elsewhere();
        if let Record::Entry { block, .. } = &mut record {
            *block = 200;
        }
        let file = [&[0; 4096][..], &encode(&stamp(), &before(), &[record]).0.concat()].concat();
        assert_eq!(file[4096 + FIXED_BYTES + RECORD_BYTES + ENTRY_BYTES..][..4], [3, 0, 200, 0]);
        let header = decode_header(&file, 4096, 13).expect("a header");
        let found = decode_records(&Bytes::from(file), &header).expect("readable");
        assert!(matches!(found.records[..], [Record::Entry { block: 200, .. }]));
    }

    const GOLDEN_SLOT_SUM: u64 = 3_049_084_060_586_510_803;
    const GOLDEN_SLOT_BATCH: u64 = 798_177_780_534_769_810;
    const GOLDEN_SUM: u64 = 935_575_533_064_846_759;
    const GOLDEN_BATCH: u64 = 13_924_689_653_431_995_029;

    #[test]
    fn a_batch_decodes_to_its_records_and_a_torn_one_does_not() {
        let (batch, sum) = encode(&stamp(), &before(), &records());
        let batch = batch.concat();
        let file = [&[0; 4096][..], &batch].concat();
        let header = decode_header(&file, 4096, 13).expect("a header");
        assert_eq!((header.stamp, header.sum, header.bytes), (stamp(), sum, 8192));
        let lost = Shares::new();
        let before = Some(before());
        let whole = Contents { records: records(), lost, before: before.clone() };
        assert_eq!(decode_records(&Bytes::from(file.clone()), &header), Some(whole));
        assert!(decode_header(&file, 4096, 14).is_none(), "another shard's");

        let mut torn = file.clone();
        torn[8192 + 100] ^= 1;
        let share = Share { last: Sequence(3), promise: (Epoch(0), Token(0)) };
        let lost = Shares::from([(ReplicaId(1), share)]);
        let rest = Contents { records: records().split_off(1), lost, before };
        assert_eq!(decode_records(&Bytes::from(torn), &header), Some(rest));
        for byte in 4096..8192 {
            let mut corrupted = file.clone();
            corrupted[byte] ^= 1;
            assert!(decode_header(&corrupted, 4096, 13).is_none(), "byte {byte}");
        }
    }
}
