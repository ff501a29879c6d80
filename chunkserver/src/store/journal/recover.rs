//! Reconstructs the sequence of batches from the journal files and identifies lost records.
//!
//! A batch is written only after its predecessor is durable. An invalid batch at the end was therefore torn
//! by a crash, while one followed by a valid batch was durable and is corrupt. The successor's summary
//! identifies the affected replicas.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use bytes::Bytes;
use tidewater_proto::ids::ReplicaId;

use super::{
    Record, Shape,
    format::{
        self, BATCH_BYTES_MAX, BLOCK, Before, Contents, Header, Shares, Stamp, decode_header,
        decode_records,
    },
};
use crate::store::catalog::rows::ReplicaRow;

/// A valid batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Batch number.
    pub number: u64,
    /// Pass in which the batch was written.
    pub pass: u64,
    /// The records accepted by the [`Keep`] filter.
    pub records: Vec<Record>,
}

/// Records that were durable and are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Damage {
    /// Only these replicas lost records, up to the given positions.
    Some(Shares),
    /// Any replica may have lost records.
    All,
}

/// Where the next batch goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Next {
    /// Number of the batch.
    pub number: u64,
    /// Pass number, which selects the journal file.
    pub pass: u64,
    /// Offset in that file, bytes.
    pub offset: u64,
    /// Header checksum of the previous batch.
    pub chain: u64,
    /// Summary of the previous batch.
    pub before: Before,
}

impl Default for Next {
    fn default() -> Self {
        Self { number: 1, pass: 0, offset: FIRST_OFFSET, chain: 0, before: Before::default() }
    }
}

impl Next {
    /// Whether an unreadable block at this location could conceal a further, possibly acknowledged, batch.
    pub fn may_hide(&self, shape: Shape, file: usize, offset: u64) -> bool {
        let is_near = |pass, from| {
            let range = from..from + BATCH_BYTES_MAX as u64;
            shape.file(pass) == file && range.contains(&offset)
        };
        is_near(self.pass, self.offset) || is_near(self.pass + 1, FIRST_OFFSET)
    }
}

/// Batches that were durable and cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Pass that should hold the first missing batch.
    pub pass: u64,
    /// Offset in that file, bytes.
    pub offset: u64,
    /// Number of the first batch.
    pub first: u64,
    /// Number of the last batch.
    pub last: u64,
}

/// The result of reading a journal.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// Valid batches, oldest first.
    pub batches: Vec<Batch>,
    /// The replicas that lost durable records.
    pub damage: Damage,
    /// Locations of missing or corrupt batches.
    pub gaps: Vec<Gap>,
    /// For each gap, its last batch number and the records lost.
    held: Vec<(u64, Damage)>,
    /// Whether the final batch was torn by a crash.
    pub torn: bool,
    /// Where writing resumes.
    pub next: Next,
}

/// Byte offset of the first batch in a file.
pub const FIRST_OFFSET: u64 = BLOCK as u64;

/// Filters and optionally trims records during a scan. Payloads are slices of the file buffer.
pub type Keep<'a> = &'a mut dyn FnMut(Record) -> Option<Record>;

/// The batches found in one file. The default represents an unreadable file.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    found: Vec<Found>,
    /// Number of the newest batch. Data after it is left over from earlier passes.
    newest: u64,
    /// Whether a partly written successor follows the newest batch.
    is_begun: bool,
}

/// A batch with a valid header.
#[derive(Clone, Debug)]
struct Found {
    batch: Batch,
    offset: u64,
    end: u64,
    chain: u64,
    sum: u64,
    /// Records that are torn or corrupt.
    lost: Shares,
    /// Summary of the previous batch, kept only if that batch is not adjacent or this one is damaged.
    before: Option<Before>,
}

/// Reads one file.
pub fn scan(file: &Bytes, tag: u64, keep: Keep<'_>) -> Scan {
    let mut scan = Scan::default();
    let mut at = FIRST_OFFSET as usize;
    while at < file.len() {
        let header = decode_header(file, at, tag);
        let contents = header.as_ref().and_then(|header| decode_records(file, header));
        let (Some(header), Some(contents)) = (header, contents) else {
            at += BLOCK;
            continue;
        };
        at += header.bytes;
        scan.add(&header, contents, keep);
    }
    if let Some(newest) = scan.found.iter().find(|found| found.batch.number == scan.newest) {
        let Batch { number, pass, .. } = newest.batch;
        let stamp = format::peek(file, newest.end as usize);
        scan.is_begun = stamp == Some((number + 1, pass, newest.sum));
    }
    scan
}

impl Scan {
    fn add(&mut self, header: &Header, contents: Contents, keep: Keep<'_>) {
        let Contents { records, lost, before } = contents;
        let Stamp { number, pass, chain, offset, .. } = header.stamp;
        self.newest = self.newest.max(number);
        let batch = Batch { number, pass, records: records.into_iter().filter_map(keep).collect() };
        let end = offset + header.bytes as u64;
        let mut found = Found { batch, offset, end, chain, sum: header.sum, lost, before };
        if found.lost.is_empty() && self.found.last().is_some_and(|last| found.follows(last)) {
            found.before = None;
        }
        self.found.push(found);
    }
}

impl Found {
    fn follows(&self, last: &Self) -> bool {
        // Version 1 restarted the chain at 0 after lost batches.
        self.batch.number == last.batch.number + 1 && (self.chain == last.sum || self.chain == 0)
    }

    /// Summarises this batch for its successor. Records that recovery filtered out can safely be omitted.
    fn summary(&self) -> Before {
        Before { offset: self.offset, shares: format::shares(&self.batch.records) }
    }
}

/// Combines the scans of a journal's files, given in file order, ignoring batches below `from`. Any other
/// missing batch is corruption, because files are reused only after the catalog releases them.
pub fn recover(scans: Vec<Scan>, from: Option<u64>) -> Recovery {
    let files = scans.len() as u64;
    let Tail { mut found, begun, torn, mut next } = Tail::of(scans);
    let from = from.unwrap_or_else(|| first_before_version_3(&found, &next, files));
    found.retain(|&number, _| number >= from);

    let mut missing =
        Missing { damage: Damage::Some(Shares::new()), gaps: Vec::new(), held: Vec::new() };
    let mut last: Option<&Found> = None;
    for found in found.values().chain(&begun) {
        match last {
            Some(last) if found.follows(last) => {}
            Some(last) => missing.between(last, found),
            None if found.batch.number == from => {}
            None => {
                let place = (found.batch.pass, FIRST_OFFSET);
                missing.batches((from, found.batch.number - 1), place, Some(found));
            }
        }
        missing.records(found);
        last = Some(found);
    }
    if next.number < from {
        missing.batches((next.number, from - 1), (next.pass, next.offset), None);
        next.number = from;
    }
    let batches = found.into_values().map(|found| found.batch).collect();
    let Missing { damage, gaps, held } = missing;
    Recovery { batches, damage, gaps, held, torn, next }
}

/// Infers the first needed batch for directories older than version 3, which did not record it. The oldest
/// file may be partly overwritten, so it counts only if complete.
fn first_before_version_3(found: &BTreeMap<u64, Found>, next: &Next, files: u64) -> u64 {
    let Some(kept) = found.values().find(|found| found.batch.pass + files >= next.pass + 2) else {
        return next.number;
    };
    let mut first = kept;
    while let Some(before) = found.get(&(first.batch.number - 1))
        && before.batch.pass + files > next.pass
        && first.follows(before)
    {
        first = before;
    }
    if first.offset == FIRST_OFFSET { first.batch.number } else { kept.batch.number }
}

/// All batches by their numbers, and where the journal ends.
struct Tail {
    found: BTreeMap<u64, Found>,
    /// A final batch with a valid header and torn payloads. The next write overwrites it.
    begun: Option<Found>,
    torn: bool,
    next: Next,
}

impl Tail {
    fn of(scans: Vec<Scan>) -> Self {
        let newest = scans.iter().max_by_key(|scan| scan.newest);
        let mut torn = newest.is_some_and(|scan| scan.is_begun);
        let mut found: BTreeMap<u64, Found> = BTreeMap::new();
        for one in scans.into_iter().flat_map(|scan| scan.found) {
            // A torn batch may have been rewritten in another file under the same number.
            let rank = |found: &Found| (found.lost.is_empty(), found.batch.pass);
            let number = one.batch.number;
            if found.get(&number).is_none_or(|other| rank(other) < rank(&one)) {
                found.insert(number, one);
            }
        }
        // A batch with a successor was durable, so it cannot be the torn tail.
        let last = found.last_entry().filter(|last| !torn && !last.get().lost.is_empty());
        let begun = last.map(|last| Found { lost: Shares::new(), ..last.remove() });
        let mut next = Next::default();
        if let Some((number, last)) = found.last_key_value() {
            next.number = number + 1;
            next.pass = last.batch.pass;
            next.offset = last.end;
            next.chain = last.sum;
            next.before = last.summary();
        }
        if let Some(Found { batch, offset, chain, before, .. }) = &begun {
            torn = true;
            // Overwrite the torn batch in place, or a later recovery could prefer it to its replacement.
            next.number = batch.number;
            next.pass = batch.pass;
            next.offset = *offset;
            next.chain = *chain;
            next.before = before.clone().unwrap_or(next.before);
        }
        Self { found, begun, torn, next }
    }
}

/// Accumulates the durable records that could not be read.
struct Missing {
    damage: Damage,
    gaps: Vec<Gap>,
    held: Vec<(u64, Damage)>,
}

impl Missing {
    fn add(&mut self, gap: Gap, held: Damage) {
        match &held {
            Damage::Some(shares) => self.damage.add(shares),
            Damage::All => self.damage = Damage::All,
        }
        self.gaps.push(gap);
        self.held.push((gap.last, held));
    }

    /// Records the gap between two batches. If their numbers are consecutive, `last` is a torn batch whose
    /// replacement is missing.
    fn between(&mut self, last: &Found, next: &Found) {
        let end = next.batch.number - 1;
        let first = (last.batch.number + 1).min(end);
        self.batches((first, end), (last.batch.pass, last.end), Some(next));
    }

    /// Records batches `first..=last` as missing. For a single batch, `next` supplies its location and
    /// summary.
    fn batches(
        &mut self,
        (first, last): (u64, u64),
        (pass, offset): (u64, u64),
        next: Option<&Found>,
    ) {
        let gap = Gap { pass, offset, first, last };
        let next = next.filter(|_| last == first);
        let Some((next, before)) = next.and_then(|next| Some((next, next.before.as_ref()?))) else {
            self.add(gap, Damage::All);
            return;
        };
        let pass = next.batch.pass - u64::from(before.offset >= next.offset);
        self.add(Gap { pass, offset: before.offset, ..gap }, Damage::Some(before.shares.clone()));
    }

    /// Notes the corrupt records of a batch with a valid header.
    fn records(&mut self, found: &Found) {
        if !found.lost.is_empty() {
            let Batch { number, pass, .. } = found.batch;
            let gap = Gap { pass, offset: found.offset, first: number, last: number };
            self.add(gap, Damage::Some(found.lost.clone()));
        }
    }
}

impl Recovery {
    /// Whether a replica needs records that are lost.
    pub fn hurts(&self, replica: ReplicaId, row: &ReplicaRow) -> bool {
        let mut held = self.held.iter().filter(|(last, _)| *last >= row.since);
        held.any(|(_, damage)| damage.hurts(replica, row))
    }

    /// Iterates over the records that apply to the replicas in `rows`, each with its batch and row.
    pub fn records<'a>(
        &'a self,
        rows: &'a BTreeMap<ReplicaId, ReplicaRow>,
    ) -> impl Iterator<Item = (&'a Batch, &'a Record, &'a ReplicaRow)> {
        let records =
            self.batches.iter().flat_map(|batch| batch.records.iter().map(move |r| (batch, r)));
        records.filter_map(|(batch, record)| {
            let row = rows.get(&record.replica()).filter(|row| row.since <= batch.number)?;
            Some((batch, record, row))
        })
    }
}

impl Damage {
    fn add(&mut self, shares: &Shares) {
        if let Self::Some(known) = self {
            for (&replica, &share) in shares {
                let known = known.entry(replica).or_default();
                *known = known.and(share);
            }
        }
    }

    fn hurts(&self, replica: ReplicaId, row: &ReplicaRow) -> bool {
        match self {
            Self::Some(lost) => lost.get(&replica).is_some_and(|share| {
                share.last > row.base.sequence || share.promise > row.promised
            }),
            Self::All => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidewater_proto::{
        entry::{Change, Entry, Payload},
        geometry::Extent,
        ids::{Epoch, Position, SegmentId, Sequence, Token},
    };

    use super::*;
    use crate::store::journal::{
        Shape,
        format::{Stamp, encode},
    };

    const TAG: u64 = 5;
    const SHAPE: Shape = Shape { files: 3, file_bytes: 64 << 10 };

    /// In-memory journal files and the location of each surviving batch.
    struct Ring {
        files: Vec<Vec<u8>>,
        places: Vec<(usize, usize, usize)>,
        batches: Vec<Batch>,
        next: Next,
    }

    /// Builds a write record, rotating among three replicas.
    fn record(sequence: u64, blocks: u64) -> Record {
        let extent = Extent::new(0, blocks * 4096, 1 << 20).expect("valid");
        let data = Payload::new(extent, vec![sequence as u8; blocks as usize * 4096].into());
        let position = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
        let change = Change::Write { extent, data };
        let entry = Entry { position, token: Token(1), op: None, lowest_open: 0, change };
        let segment = SegmentId::default();
        let replica = ReplicaId(sequence % 3);
        Record::Entry { replica, segment, entry, commit: Sequence(0), slot: None, block: 0 }
    }

    impl Ring {
        fn append(&mut self, sizes: &[u64]) {
            for &blocks in sizes {
                self.append_one(blocks);
            }
        }

        fn append_one(&mut self, blocks: u64) {
            let sequence = self.next.number;
            let records = vec![record(sequence, blocks)];
            if self.next.offset + (blocks + 1) * 4096 > SHAPE.file_bytes {
                self.next.pass += 1;
                self.next.offset = FIRST_OFFSET;
            }
            let recycled = self.next.pass.checked_sub(SHAPE.files);
            let gone = self.batches.iter().take_while(|b| Some(b.pass) <= recycled).count();
            self.batches.drain(..gone);
            self.places.drain(..gone);
            let Next { number, pass, offset, chain, before } = self.next.clone();
            let stamp = Stamp { number, pass, chain, tag: TAG, offset };
            let (bytes, sum) = encode(&stamp, &before, &records);
            let bytes = bytes.concat();
            let file = SHAPE.file(pass);
            self.files[file][offset as usize..][..bytes.len()].copy_from_slice(&bytes);
            self.places.push((file, offset as usize, bytes.len()));
            let before = Before { offset, shares: format::shares(&records) };
            self.batches.push(Batch { number, pass, records });
            let offset = offset + bytes.len() as u64;
            self.next = Next { number: number + 1, pass, offset, chain: sum, before };
        }

        /// Simulates a torn write by filling the last batch with garbage from `at` onwards.
        fn tear(&mut self, at: prop::sample::Index, garbage: u8) {
            let (file, start, len) = self.places.pop().expect("one batch");
            self.files[file][start + at.index(len)..start + len].fill(garbage);
            self.next.number = self.batches.pop().expect("one batch").number;
        }
    }

    fn ring(sizes: &[u64]) -> Ring {
        let files = vec![vec![0; SHAPE.file_bytes as usize]; SHAPE.files as usize];
        let next = Next::default();
        let mut ring = Ring { files, places: Vec::new(), batches: Vec::new(), next };
        ring.append(sizes);
        ring
    }

    fn read(ring: &Ring) -> Recovery {
        read_from(ring, ring.batches.first().map_or(ring.next.number, |batch| batch.number))
    }

    fn read_from(ring: &Ring, from: u64) -> Recovery {
        recover(scans(ring), Some(from))
    }

    fn scans(ring: &Ring) -> Vec<Scan> {
        let files = ring.files.iter().map(|file| Bytes::from(file.clone()));
        files.map(|file| scan(&file, TAG, &mut Some)).collect()
    }

    fn none() -> Damage {
        Damage::Some(Shares::new())
    }

    #[test]
    fn an_undescribed_loss_may_affect_any_replica_unless_it_is_obsolete() {
        let mut ring = ring(&[1, 1, 1, 1, 1]);
        for (file, start, _) in &ring.places[1..3] {
            ring.files[*file][start + 9] ^= 1;
        }
        let found = read(&ring);
        assert_eq!(found.damage, Damage::All);
        assert_eq!((found.gaps[0].first, found.gaps[0].last), (2, 3));
        assert_eq!(read_from(&ring, 4).damage, none());
        // The state after `Damage::All`: every old batch is released and no new one is written yet.
        assert_eq!(read_from(&ring, 6).damage, none());
        let found = read_from(&ring, 9);
        assert_eq!(found.damage, Damage::All, "the end is missing");
        assert_eq!(found.gaps, [Gap { first: 6, last: 8, ..found.gaps[0] }]);
        let row = |since| ReplicaRow { since, ..ReplicaRow::empty(SegmentId::default()) };
        let hurts = [0, 8, 9].map(|since| found.hurts(ReplicaId(1), &row(since)));
        assert_eq!(hurts, [true, true, false], "what came before it was sent again");
    }

    #[test]
    fn new_corruption_does_not_count_earlier_losses_against_a_salvaged_replica() {
        let share = format::Share { last: Sequence(1), ..format::Share::default() };
        let held = |last, replica| (last, Damage::Some([(ReplicaId(replica), share)].into()));
        let found = Recovery { held: vec![held(2, 2), held(4, 3)], ..read(&ring(&[1])) };
        let row = |since| ReplicaRow { since, ..ReplicaRow::empty(SegmentId::default()) };
        let hurts = |replica, since| found.hurts(ReplicaId(replica), &row(since));
        assert_eq!(
            [hurts(2, 0), hurts(2, 3), hurts(3, 3), hurts(3, 5)],
            [true, false, true, false]
        );
    }

    #[test]
    fn a_torn_batch_does_not_hide_one_that_was_written_in_its_place_elsewhere() {
        let mut ring = ring(&[5, 5]);
        let end = ring.next.clone();
        ring.append(&[5]);
        let (file, start, len) = ring.places.pop().expect("three");
        ring.batches.pop();
        assert_ne!(file, 0, "it did not fit behind the second");
        ring.files[file][start + len - 1] ^= 1;
        // Before version 3, writing resumed after the last intact batch.
        ring.next = end;
        ring.append(&[1]);
        let found = read(&ring);
        assert!(found.damage == none() && found.batches == ring.batches);
    }

    #[test]
    fn a_corrupt_batch_followed_by_a_torn_batch_counts_as_damage() {
        let mut ring = ring(&[1, 1, 1, 1]);
        let (file, start, _) = ring.places[2];
        ring.files[file][start + 4096] ^= 1;
        let (file, start, len) = ring.places[3];
        ring.files[file][start + 64..start + len].fill(0);
        let found = read(&ring);
        assert_eq!(found.damage, Damage::Some(format::shares(&ring.batches[2].records)));
        assert_eq!((found.next.number, found.torn), (4, true));
    }

    #[test]
    fn the_last_batch_may_follow_the_others_or_start_the_next_file() {
        let next = Next { pass: 1, offset: 8192, ..Next::default() };
        for (file, offset, may) in
            [(1, 4096, false), (1, 8192, true), (2, 4096, true), (0, 4096, false)]
        {
            assert_eq!(next.may_hide(SHAPE, file, offset), may, "{file} {offset}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(96))]

        #[test]
        fn an_intact_journal_ring_is_recovered_completely(sizes in prop::collection::vec(1..6_u64, 1..60)) {
            let ring = ring(&sizes);
            let found = read(&ring);
            prop_assert_eq!(&found.damage, &none());
            prop_assert!(found.gaps.is_empty() && !found.torn);
            prop_assert_eq!(&found.next, &ring.next);
            prop_assert!(found.batches == ring.batches);
            // Directories older than version 3 do not record the first needed batch.
            let found = recover(scans(&ring), None);
            prop_assert!(found.damage == none() && found.batches == ring.batches);
        }

        /// Tearing the last batch at any byte preserves the earlier ones, including after further writes and
        /// a second tear.
        #[test]
        fn a_torn_tail_gives_a_prefix(
            sizes in prop::collection::vec(1..6_u64, 1..60),
            more in prop::collection::vec(1..6_u64, 1..4),
            torn in [(any::<prop::sample::Index>(), any::<u8>()), (any::<prop::sample::Index>(), any::<u8>())],
        ) {
            let mut ring = ring(&sizes);
            for (at, garbage) in torn {
                let whole = ring.files.clone();
                ring.tear(at, garbage);
                prop_assume!(ring.files != whole);
                let found = read(&ring);
                prop_assert_eq!(&found.damage, &none());
                prop_assert!(found.batches == ring.batches);
                prop_assert_eq!(&recover(scans(&ring), None).damage, &none());
                ring.next = found.next;
                ring.append(&more);
                let found = read(&ring);
                prop_assert_eq!(&found.damage, &none());
                prop_assert!(found.batches == ring.batches && !found.torn);
            }
        }

        /// A bit flip in any batch but the last loses only that batch's records.
        #[test]
        fn corruption_in_the_middle_loses_only_what_it_covers(
            sizes in prop::collection::vec(1..6_u64, 2..60),
            which in any::<prop::sample::Index>(),
            at in any::<prop::sample::Index>(),
            bit in 0..8_u8,
        ) {
            let mut ring = ring(&sizes);
            let which = which.index(ring.places.len() - 1);
            let (file, start, len) = ring.places[which];
            ring.files[file][start + at.index(len)] ^= 1 << bit;
            let found = read(&ring);
            let corrupted = ring.batches.remove(which);
            prop_assert_eq!(&found.damage, &Damage::Some(format::shares(&corrupted.records)));
            let place = (found.gaps[0].first, SHAPE.file(found.gaps[0].pass), found.gaps[0].offset);
            prop_assert_eq!(place, (corrupted.number, file, start as u64));
            let rest = found.batches.into_iter().filter(|b| b.number != corrupted.number);
            prop_assert!(rest.eq(ring.batches));
            prop_assert_eq!(found.next.number, sizes.len() as u64 + 1, "numbers are not used again");
        }
    }
}
