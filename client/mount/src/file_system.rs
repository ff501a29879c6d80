//! Recognises ext4 and XFS by their superblocks, and other file systems by their signatures.

use serde::{Deserialize, Serialize};

/// Both file systems leave out a last group that is too small, so a smaller gap may be permanent.
const EXT4_GAP_BYTES: u64 = 8 << 20;
const XFS_GAP_BYTES: u64 = 16 << 20;
const EXT4_NEEDS_RECOVERY: u32 = 0x4;
const EXT4_HAS_ERRORS: u32 = 0x2;
pub(crate) const EXT4_64_BIT: u32 = 0x80;

/// Every signature lies within this distance from the start of its file system.
pub(crate) const SIGNATURE_BYTES: u64 = 68 << 10;
const SIGNATURES: [(usize, &[u8]); 10] = [
    (0x10040, b"_BHRfS_M"),
    (3, b"NTFS    "),
    (3, b"EXFAT   "),
    (54, b"FAT1"),
    (82, b"FAT32"),
    (0, b"hsqs"),                // SquashFS
    (1024, b"\xe2\xe1\xf5\xe0"), // EROFS
    (1024, b"\x10\x20\xf5\xf2"), // F2FS
    (0x8001, b"CD001"),          // ISO 9660
    (0x8001, b"BEA01"),          // UDF
];

/// Whether `head` is the start of a common file system.
pub(crate) fn has_signature(head: &[u8]) -> bool {
    let matches = |&(at, magic): &(usize, &[u8])| head.get(at..at + magic.len()) == Some(magic);
    Superblock::parse(head).is_some() || SIGNATURES.iter().any(matches)
}

/// A file system that can be created and grown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum FileSystem {
    /// ext4. Its predecessors are treated alike.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Superblock {
    pub(crate) kind: FileSystem,
    pub(crate) size_bytes: u64,
    /// Whether the journal is known to be empty. XFS does not record this in its superblock.
    pub(crate) is_clean: bool,
    /// Whether ext4 is marked as having errors, as it also is while resize2fs runs.
    pub(crate) has_errors: bool,
}

impl Superblock {
    /// Parses the first block of a volume.
    pub(crate) fn parse(block: &[u8]) -> Option<Self> {
        let bytes = |at: usize| block.get(at..)?.first_chunk::<4>().copied();
        if block.starts_with(b"XFSB") {
            let word = |at| bytes(at).map(|word| u64::from(u32::from_be_bytes(word)));
            let size_bytes = (word(8)? << 32 | word(12)?).checked_mul(word(4)?)?;
            return Some(Self {
                kind: FileSystem::Xfs,
                size_bytes,
                is_clean: false,
                has_errors: false,
            });
        }
        let word = |at: usize| bytes(1024 + at).map(u32::from_le_bytes);
        if word(0x38)? as u16 != 0xef53 {
            return None;
        }
        let features = word(0x60)?;
        let high = if features & EXT4_64_BIT == 0 { 0 } else { word(0x150)? };
        let blocks = u64::from(high) << 32 | u64::from(word(0x4)?);
        Some(Self {
            kind: FileSystem::Ext4,
            size_bytes: blocks.checked_mul(1024_u64.checked_shl(word(0x18)?)?)?,
            is_clean: features & EXT4_NEEDS_RECOVERY == 0,
            has_errors: (word(0x38)? >> 16) & EXT4_HAS_ERRORS != 0,
        })
    }

    /// Whether the file system is as large as a device of this size allows.
    pub(crate) fn fills(self, device_bytes: u64) -> bool {
        let gap = if self.kind == FileSystem::Xfs { XFS_GAP_BYTES } else { EXT4_GAP_BYTES };
        device_bytes.saturating_sub(self.size_bytes) < gap
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn only_blocks_with_a_signature_parse_and_none_panics() {
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..3000 {
            let mut block = vec![0; random.random_range(1100..1500)];
            random.fill(&mut block[4..]);
            block[1080] = 0;
            let expected = [None, Some(FileSystem::Xfs), Some(FileSystem::Ext4)][round % 3];
            match expected {
                Some(FileSystem::Xfs) => block[..4].copy_from_slice(b"XFSB"),
                Some(FileSystem::Ext4) => block[1080..1082].copy_from_slice(&[0x53, 0xef]),
                None => {}
            }
            let found = Superblock::parse(&block).map(|found| found.kind);
            assert!(found.is_none() || found == expected, "round {round}");
        }
    }
}
