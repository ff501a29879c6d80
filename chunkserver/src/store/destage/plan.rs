//! How to write one changed chunk. Pure.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};

use crate::store::{
    catalog::rows::ChunkRow,
    limits::Limits,
    overlay::{BlockOverlay, ChunkOverlay},
};

/// Cost model of a device. Only the ratio of the two costs matters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) operation_ns: u64,
    pub(crate) kilobyte_ns: u64,
}

/// A sorted 4 KiB write in a queue takes about 16 us of an NVMe drive that moves 1 GB/s.
pub(crate) const NVME: Cost = Cost { operation_ns: 16_000, kilobyte_ns: 1_000 };

/// A sorted write costs a short seek and half a rotation on a disk that moves 170 MB/s.
pub(crate) const HDD: Cost = Cost { operation_ns: 5_000_000, kilobyte_ns: 6_000 };

/// How a chunk is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkPlan {
    /// The chunk contains only holes and is deleted.
    Remove,
    /// Changed blocks overwrite the old ones.
    InPlace,
    /// A few blocks changed, some partially. Merged blocks must not overwrite the data they were merged from.
    Merge,
    /// The entire chunk is written to a fresh slot.
    Fresh,
}

/// Chooses the cheapest safe way to write `over`, given the chunk's current `row`.
pub(crate) fn plan(row: Option<&ChunkRow>, over: &ChunkOverlay, cost: Cost) -> ChunkPlan {
    let stays =
        |block: u16| !over.zeroed && row.is_some_and(|row| row.sums[usize::from(block)].is_some());
    let blocks = row.map_or(0, |row| row.sums.len() as u16);
    let is_gone = |block| matches!(over.blocks.get(&block), Some(BlockOverlay::Zero));
    if !over.has_data() && !(0..blocks).any(|block| stays(block) && !is_gone(block)) {
        return ChunkPlan::Remove;
    }
    let partial = over.blocks.values().any(|block| matches!(block, BlockOverlay::Partial(_)));
    let own_slot = row.is_some_and(|row| row.place.is_some() && row.references == 1);
    match in_place_ns(over, cost) <= fresh_ns(cost) {
        _ if !own_slot || over.zeroed => ChunkPlan::Fresh,
        false => ChunkPlan::Fresh,
        true if partial => ChunkPlan::Merge,
        true => ChunkPlan::InPlace,
    }
}

/// Estimates the time that a hard disk needs to write `over` as [`plan`] would. Rate limits replace the cost model.
pub(crate) fn hdd_time(has_slot: bool, over: &ChunkOverlay, limits: Limits) -> Duration {
    let blocks: Vec<u16> = written(over).collect();
    let partial = over.blocks.values().any(|block| matches!(block, BlockOverlay::Partial(_)));
    let (operations, bytes) = if over.source.is_some() {
        // Assume a full copy, because it is not yet known whether the target can take over the source chunk's slot.
        (2, CHUNK_BYTES)
    } else if blocks.is_empty() || over.stored.is_some() {
        return Duration::ZERO;
    } else if !has_slot || over.zeroed {
        (1, u64::from(blocks[blocks.len() - 1] + 1 - blocks[0]) * BLOCK_BYTES)
    } else if partial || in_place_ns(over, HDD) > fresh_ns(HDD) {
        (2, CHUNK_BYTES)
    } else {
        let runs = blocks.chunk_by(|a, b| a + 1 == *b).count();
        (runs as u32, (blocks.len() / runs) as u64 * BLOCK_BYTES)
    };
    let modelled = Duration::from_nanos(HDD.operation_ns + bytes / 1024 * HDD.kilobyte_ns);
    let limited = limits.time_for(bytes).max(limits.latency);
    operations * if limits.is_unlimited() { modelled } else { limited }
}

/// The cost model assumes that 1/N of mixed-slot blocks later move to their chunk's own slot. The rest are overwritten first.
const HOMECOMING_SHARE: u64 = 4;

/// Whether the changed blocks are scattered enough to be cheaper in a mixed slot than in place.
pub(crate) fn is_scattered(over: &ChunkOverlay, cost: Cost) -> bool {
    let block_ns = BLOCK_BYTES / 1024 * cost.kilobyte_ns + cost.operation_ns / HOMECOMING_SHARE;
    in_place_ns(over, cost) > written(over).count() as u64 * block_ns
}

/// Changed blocks that are not zeroes, ascending.
pub(crate) fn written(over: &ChunkOverlay) -> impl Iterator<Item = u16> + '_ {
    let written = |content: &BlockOverlay| !matches!(content, BlockOverlay::Zero);
    over.blocks.iter().filter(move |(_, content)| written(content)).map(|(&block, _)| block)
}

fn in_place_ns(over: &ChunkOverlay, cost: Cost) -> u64 {
    let blocks: Vec<u16> = written(over).collect();
    let runs = blocks.chunk_by(|a, b| a + 1 == *b).count() as u64;
    runs * cost.operation_ns + blocks.len() as u64 * BLOCK_BYTES / 1024 * cost.kilobyte_ns
}

fn fresh_ns(cost: Cost) -> u64 {
    2 * (cost.operation_ns + CHUNK_BYTES / 1024 * cost.kilobyte_ns)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidewater_proto::ids::Sequence;

    use super::*;
    use crate::store::{catalog::rows::Place, overlay::Sectors};

    fn row() -> ChunkRow {
        let mut row = ChunkRow::hole(Sequence(1));
        row.place = Some(Place { device: 1, slot: 1 });
        row.references = 1;
        row.sums.fill(Some(1));
        row
    }

    fn whole(blocks: impl Iterator<Item = u16>) -> ChunkOverlay {
        let data = Bytes::from(vec![1; 4096]);
        let blocks = blocks.map(|b| (b, BlockOverlay::Whole(data.clone(), 1))).collect();
        ChunkOverlay { changed: Sequence(2), blocks, ..ChunkOverlay::default() }
    }

    #[test]
    fn few_whole_blocks_go_in_place_and_many_to_a_fresh_slot() {
        assert_eq!(plan(Some(&row()), &whole([3, 9].into_iter()), NVME), ChunkPlan::InPlace);
        assert_eq!(plan(Some(&row()), &whole((0..200).step_by(2)), NVME), ChunkPlan::InPlace);
        assert_eq!(plan(Some(&row()), &whole((0..256).step_by(2)), NVME), ChunkPlan::Fresh);
        assert_eq!(
            plan(Some(&row()), &whole(0..256), NVME),
            ChunkPlan::InPlace,
            "one run, no read"
        );
    }

    #[test]
    fn a_rotating_disk_rewrites_the_chunk_to_save_seeks() {
        assert_eq!(plan(Some(&row()), &whole((0..8).step_by(2)), HDD), ChunkPlan::InPlace);
        assert_eq!(plan(Some(&row()), &whole((0..10).step_by(2)), HDD), ChunkPlan::Fresh);
    }

    #[test]
    fn the_hdd_time_estimate_follows_the_destage_plan() {
        let limits =
            Limits { iops: Some(100), bytes_per_second: Some(20 << 20), ..Limits::default() };
        let ms = |has_slot, over| hdd_time(has_slot, &over, limits).as_millis();
        assert_eq!(ms(true, whole([3, 9, 10].into_iter())), 20, "two runs in place");
        assert_eq!(ms(true, whole((0..256).step_by(2))), 100, "a read and a write of the chunk");
        assert_eq!(ms(false, whole([0, 127].into_iter())), 25, "one write that spans the gap");
    }

    #[test]
    fn single_blocks_are_scattered_and_longer_runs_are_not() {
        assert!(is_scattered(&whole([3, 9, 10].into_iter()), NVME));
        assert!(!is_scattered(&whole(8..16), NVME));
        assert!(!is_scattered(&whole(0..0), NVME), "nothing is to be written");
    }

    #[test]
    fn a_part_of_a_block_is_merged_and_a_new_or_a_shared_chunk_goes_to_a_fresh_slot() {
        let mut part = whole([3].into_iter());
        part.blocks.insert(4, BlockOverlay::Partial(Box::default()));
        assert_eq!(plan(Some(&row()), &part, NVME), ChunkPlan::Merge);
        assert_eq!(plan(None, &part, NVME), ChunkPlan::Fresh);
        let mut many = whole((0..256).step_by(2));
        many.blocks.insert(5, BlockOverlay::Partial(Box::default()));
        assert_eq!(plan(Some(&row()), &many, NVME), ChunkPlan::Fresh);
        assert_eq!(plan(None, &whole([3].into_iter()), NVME), ChunkPlan::Fresh);
        let shared = ChunkRow { references: 2, ..row() };
        assert_eq!(plan(Some(&shared), &whole([3].into_iter()), NVME), ChunkPlan::Fresh);
        let zeroed = ChunkOverlay { zeroed: true, ..whole([3].into_iter()) };
        assert_eq!(plan(Some(&row()), &zeroed, NVME), ChunkPlan::Fresh);
    }

    #[test]
    fn a_chunk_of_holes_is_removed() {
        let zeroed = ChunkOverlay { zeroed: true, ..ChunkOverlay::default() };
        assert_eq!(plan(Some(&row()), &zeroed, NVME), ChunkPlan::Remove);
        assert_eq!(plan(None, &zeroed, NVME), ChunkPlan::Remove);
        let blocks = (0..256).map(|b| (b, BlockOverlay::Zero)).collect();
        let all = ChunkOverlay { blocks, ..ChunkOverlay::default() };
        assert_eq!(plan(Some(&row()), &all, NVME), ChunkPlan::Remove);
    }

    #[test]
    fn zeroes_over_a_part_of_a_block_take_no_slot_and_keep_the_rest_of_it() {
        let mut sectors = Sectors::default();
        sectors[3] = Some(Bytes::from(vec![0; 512]));
        let blocks = (0..256).map(|b| (b, BlockOverlay::Partial(sectors.clone()))).collect();
        let part = ChunkOverlay { blocks, ..ChunkOverlay::default() };
        assert_eq!(plan(None, &part, NVME), ChunkPlan::Remove);
        assert_ne!(plan(Some(&row()), &part, NVME), ChunkPlan::Remove);
        sectors[4] = Some(Bytes::from(vec![1; 512]));
        let blocks = [(0, BlockOverlay::Partial(sectors))].into();
        let data = ChunkOverlay { blocks, ..ChunkOverlay::default() };
        assert_eq!(plan(None, &data, NVME), ChunkPlan::Fresh);
    }
}
