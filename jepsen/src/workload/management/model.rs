//! The expected contents of an operator's volumes, snapshots and backups.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range};

pub(super) const BLOCK: usize = 4096;

/// For each block, the tag of the write that it holds, or 0 for zeroes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Image(Vec<u64>);

impl Image {
    pub(super) fn blocks(&self) -> usize {
        self.0.len()
    }

    /// The image grown with zeroes.
    pub(super) fn resized(&self, blocks: usize) -> Self {
        let mut tags = self.0.clone();
        tags.resize(blocks, 0);
        Self(tags)
    }

    pub(super) fn fill(&mut self, blocks: Range<usize>, tag: u64) {
        self.0[blocks].fill(tag);
    }

    /// Returns the first run of `length` zeroed blocks that starts at a multiple of `length`.
    pub(super) fn hole(&self, length: usize) -> Option<Range<usize>> {
        let index = self.0.chunks_exact(length).position(|tags| tags.iter().all(|&t| t == 0))?;
        Some(index * length..(index + 1) * length)
    }

    /// A written block repeats its tag and its index, so misplaced data differs too.
    fn block(&self, index: usize) -> Vec<u8> {
        let place = if self.0[index] == 0 { 0 } else { index as u64 };
        [self.0[index].to_le_bytes(), place.to_le_bytes()].concat().repeat(BLOCK / 16)
    }

    pub(super) fn bytes(&self, blocks: Range<usize>) -> Vec<u8> {
        blocks.map(|index| self.block(index)).collect::<Vec<_>>().concat()
    }

    /// Describes the first difference from `found`, if any.
    pub(super) fn difference(&self, found: &[u8]) -> Option<String> {
        let size = self.blocks() * BLOCK;
        if found.len() != size {
            return Some(format!("has {} bytes instead of {size}", found.len()));
        }
        let mut blocks = found.chunks(BLOCK).enumerate();
        let (index, block) = blocks.find(|&(index, block)| block != self.block(index))?;
        let tag = u64::from_le_bytes(*block.first_chunk().expect("a whole block"));
        Some(format!("block {index} starts with tag {tag:x} and should hold {:x}", self.0[index]))
    }
}

#[derive(Debug, Default)]
pub(super) struct Model {
    /// Volumes by name, and snapshots by `VOLUME@NAME`.
    pub(super) images: BTreeMap<String, Image>,
    /// The snapshot that each clone may still depend on.
    pub(super) parents: BTreeMap<String, String>,
    /// The id and the contents of the latest backup.
    pub(super) backup: Option<(String, Image)>,
    /// The volumes of abandoned restores, each of which is either complete or absent.
    pub(super) doubtful: BTreeMap<String, Image>,
}

/// The volume of a snapshot, or the name itself.
pub(super) fn volume_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(volume, _)| volume)
}

impl Model {
    fn names(&self, wanted: impl Fn(&str) -> bool) -> Vec<String> {
        self.images.keys().filter(|name| wanted(name)).cloned().collect()
    }

    pub(super) fn volumes(&self) -> Vec<String> {
        self.names(|name| !name.contains('@'))
    }

    pub(super) fn snapshots(&self) -> Vec<String> {
        self.names(|name| name.contains('@'))
    }

    /// Whether no clone depends on this volume or snapshot.
    pub(super) fn is_deletable(&self, name: &str) -> bool {
        !self.parents.values().any(|parent| parent == name || volume_of(parent) == name)
    }

    /// Clones without snapshots.
    pub(super) fn flattenable(&self) -> Vec<String> {
        let snapshots = self.snapshots();
        let has_snapshots = |name: &str| snapshots.iter().any(|s| volume_of(s) == name);
        self.names(|name| self.parents.contains_key(name) && !has_snapshots(name))
    }

    /// Removes a snapshot, or a volume with its snapshots.
    pub(super) fn remove(&mut self, name: &str) {
        self.images.retain(|other, _| other != name && volume_of(other) != name);
        self.parents.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_misplaced_torn_and_truncated_data_differ() {
        let mut old = Image::default().resized(4);
        old.fill(0..3, 7);
        let mut image = old.clone();
        image.fill(2..3, 0);
        let right = image.bytes(0..4);
        assert_eq!(image.difference(&right), None);
        let misplaced = [image.bytes(1..2), image.bytes(1..4)].concat();
        let mut torn = right.clone();
        torn[2 * BLOCK - 512..].fill(0);
        for (found, expected) in [
            (old.bytes(0..4), "block 2"),
            (misplaced, "block 0"),
            (torn, "block 1"),
            (image.bytes(0..3), "has 12288 bytes"),
        ] {
            assert!(image.difference(&found).is_some_and(|text| text.starts_with(expected)));
        }
    }
}
