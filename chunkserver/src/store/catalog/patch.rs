//! Splits a chunk row into a large *body*, which rarely changes, and a small *head*.
//!
//! The body has all checksums as of some change. The head has the chunk's location, the body's digest and a *patch*: the
//! checksums that differ from the body. A small write replaces only the head, until the patch is full. Neither half is
//! valid without the other, so a read or an audit that finds only one half reports damage. A start without an audit reads
//! only the heads, and relies on RocksDB's checksums to detect a lost one.
//!
//! A body is a chunk row of version 3, without blocks in mixed slots. A head is an index row of version 2: u8 version,
//! u8 has slot, u16 device, u32 slot, u64 last change, u64 xxh3 of the body, u16 runs in mixed slots, u8 checksums; for
//! each run u8 first block, u8 blocks less 1, u8 first block of the slot there, u32 slot; for each checksum u8 block,
//! u64 checksum; then u8 block for each block that has become a hole.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::BufMut;
use tidewater_proto::ids::Sequence;
use xxhash_rust::xxh3::xxh3_64;

use super::rows::{ChunkRow, Place, ROW_VERSION_BODY, Spot};
use crate::store::fields::Fields;

const HEAD_VERSION: u8 = 2;
/// Maximum blocks in a patch. A longer patch would add more to each write than it saves in rewrites of the body. Tests
/// change only a few blocks per chunk.
const PATCH_BLOCKS_MAX: usize = if cfg!(test) { 3 } else { 24 };
/// The last change in a body that does not describe any version of its chunk completely.
const INCOMPLETE: Sequence = Sequence(0);

/// A parsed head.
pub(super) struct Head<'a> {
    pub(super) place: Option<Place>,
    pub(super) changed: Sequence,
    digest: u64,
    runs: &'a [[u8; 7]],
    sums: &'a [[u8; 9]],
    holes: &'a [u8],
}

impl<'a> Head<'a> {
    pub(super) fn decode(row: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(row);
        let [HEAD_VERSION, placed] = fields.array()? else { return None };
        let place = Place { device: fields.u16()?, slot: fields.u32()? };
        let changed = Sequence(fields.u64()?);
        let digest = fields.u64()?;
        let runs = usize::from(fields.u16()?);
        let sums = usize::from(fields.u8()?);
        let runs = fields.bytes(7 * runs)?.as_chunks().0;
        let sums = fields.bytes(9 * sums)?.as_chunks().0;
        let place = (placed == 1).then_some(place);
        Some(Self { place, changed, digest, runs, sums, holes: fields.0 })
    }

    /// The blocks in mixed slots.
    pub(super) fn away(&self) -> impl Iterator<Item = (u8, Spot)> {
        self.runs.iter().flat_map(|&[first, more, there, slot @ ..]| {
            let slot = u32::from_le_bytes(slot);
            let spots = (there..=u8::MAX).map(move |block| Spot { slot, block });
            (first..=first.saturating_add(more)).zip(spots)
        })
    }
}

pub(super) fn is_body(chunk_row: &[u8]) -> bool {
    chunk_row.first() == Some(&ROW_VERSION_BODY)
}

pub(super) fn is_head(index_row: &[u8]) -> bool {
    index_row.first() == Some(&HEAD_VERSION)
}

/// Returns the head of `row`, and a new body unless the `stored` chunk row can remain.
pub(super) fn split(row: &ChunkRow, stored: Option<&[u8]>) -> (Vec<u8>, Option<Vec<u8>>) {
    if let Some(stored) = stored
        && let Some(body) = ChunkRow::decode_body(stored)
        && let Some(patched) = differences(&body, row)
    {
        return (encode_head(row, stored, &patched), None);
    }
    let changed = if row.away.is_empty() { row.changed } else { INCOMPLETE };
    let body = ChunkRow { changed, away: Vec::new(), ..row.clone() }.encode_body();
    (encode_head(row, &body, &[]), Some(body))
}

/// The blocks whose checksums differ, or `None` if `row` needs a new body.
fn differences(body: &ChunkRow, row: &ChunkRow) -> Option<Vec<u8>> {
    let fixed = |row: &ChunkRow| (row.references, row.owner, row.hash);
    // `unpatched` relies on the first condition.
    if row.changed <= body.changed || fixed(row) != fixed(body) {
        return None;
    }
    let sums = row.sums.iter().zip(&body.sums).enumerate();
    let blocks = sums.filter(|(_, (new, old))| new != old).map(|(block, _)| block as u8);
    Some(blocks.take(PATCH_BLOCKS_MAX + 1).collect::<Vec<_>>())
        .filter(|blocks| blocks.len() <= PATCH_BLOCKS_MAX)
}

fn encode_head(row: &ChunkRow, body: &[u8], patched: &[u8]) -> Vec<u8> {
    let place = row.place.unwrap_or(Place { device: 0, slot: 0 });
    let sum = |block: &u8| row.sums[usize::from(*block)];
    let sums = patched.iter().filter_map(|block| Some((*block, sum(block)?)));
    let runs = row.away_runs().count();
    let mut out = Vec::with_capacity(27 + 7 * runs + 9 * patched.len());
    out.extend([HEAD_VERSION, u8::from(row.place.is_some())]);
    out.put_u16_le(place.device);
    out.put_u32_le(place.slot);
    out.put_u64_le(row.changed.0);
    out.put_u64_le(xxh3_64(body));
    out.put_u16_le(runs as u16);
    out.push(sums.clone().count() as u8);
    for run in row.away_runs() {
        let (first, spot) = run[0];
        out.extend([first, (run.len() - 1) as u8, spot.block]);
        out.put_u32_le(spot.slot);
    }
    for (block, sum) in sums {
        out.push(block);
        out.put_u64_le(sum);
    }
    out.extend(patched.iter().filter(|block| sum(block).is_none()));
    out
}

/// Returns the chunk's row, or `None` if a half is malformed or the halves do not belong together.
pub(super) fn join(body: &[u8], head: &[u8]) -> Option<ChunkRow> {
    let head = Head::decode(head).filter(|head| head.digest == xxh3_64(body))?;
    let mut row = ChunkRow::decode_body(body)?;
    row.place = head.place;
    row.changed = head.changed;
    row.away = head.away().collect();
    for &[block, sum @ ..] in head.sums {
        row.sums[usize::from(block)] = Some(u64::from_le_bytes(sum));
    }
    for &block in head.holes {
        row.sums[usize::from(block)] = None;
    }
    row.has_sound_away().then_some(row)
}

/// Returns the chunk's row as of the change `changed`, if the body describes that version without its head. A head that
/// differs from its body always has a later change.
pub(super) fn unpatched(body: &[u8], changed: Sequence) -> Option<ChunkRow> {
    ChunkRow::decode_body(body).filter(|row| row.changed == changed && changed != INCOMPLETE)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn full() -> ChunkRow {
        let mut row = ChunkRow::hole(Sequence(1));
        row.place = Some(Place { device: 1, slot: 7 });
        row.references = 1;
        row.sums = (0..256).map(Some).collect();
        row
    }

    /// Golden bytes: a change here is a change of the disk format and needs a new version.
    #[test]
    fn a_small_write_changes_only_a_head_of_stable_format() {
        let body = split(&full(), None).1.expect("a new chunk has no body");
        assert_eq!((body[0], &body[1..]), (3, &full().encode()[1..]));
        let mut row = ChunkRow { changed: Sequence(9), ..full() };
        row.sums[4] = Some(0x0102);
        row.sums[5] = None;
        row.away = vec![(3, Spot { slot: 6, block: 8 }), (4, Spot { slot: 6, block: 9 })];
        let (head, new_body) = split(&row, Some(&body));
        let golden = [
            &[2, 1, 1, 0, 7, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0][..],
            &xxh3_64(&body).to_le_bytes(),
            &[1, 0, 1, 3, 1, 8, 6, 0, 0, 0, 4, 2, 1, 0, 0, 0, 0, 0, 0, 5],
        ];
        assert_eq!((&head, new_body), (&golden.concat(), None));
        assert_eq!(join(&body, &head), Some(row.clone()));
        assert!(ChunkRow::decode(&body).is_err(), "a body alone is not a row");
        let other = split(&row, None).1.expect("a body");
        assert_eq!(join(&other, &head), None, "the head belongs to another body");
    }

    #[test]
    fn a_run_may_cover_the_entire_chunk() {
        let away = (0..=u8::MAX).map(|block| (block, Spot { slot: 2, block })).collect();
        let row = ChunkRow { away, ..full() };
        let (head, body) = split(&row, None);
        assert_eq!((head.len(), join(&body.expect("a body"), &head)), (34, Some(row)));
    }

    proptest! {
        /// The sequences also fall and repeat, as they do after transfers, repairs and compaction.
        #[test]
        fn head_and_body_always_combine_into_the_latest_row(
            changes in vec((0..5_u64, 250..=255_u8, option::of(0..3_u64), option::of(0..3_u32)), 1..40),
        ) {
            let (mut row, mut stored) = (full(), full().encode());
            for (changed, block, sum, slot) in changes {
                (row.changed, row.sums[usize::from(block)]) = (Sequence(changed), sum);
                row.away.retain(|(away, _)| *away != block);
                row.away.extend(sum.and(slot).map(|slot| (block, Spot { slot, block })));
                row.away.sort_unstable();
                let (head, body) = split(&row, Some(&stored));
                stored = body.unwrap_or(stored);
                prop_assert_eq!(join(&stored, &head), Some(row.clone()));
                prop_assert!(unpatched(&stored, row.changed).is_none_or(|alone| alone == row));
            }
        }
    }
}
