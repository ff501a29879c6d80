//! Detects truncated raw images. They record no length, but a partition table or a superblock implies one.

use std::path::Path;

use super::unsuitable;
use crate::{failure::Failure, units::ByteSize};

pub(super) const COPY_AGAIN: &str = "copy it again; --allow-truncated imports it as it is";
/// A disk with larger sectors is longer still, so the result remains a lower bound.
const SECTOR_BYTES: u64 = 512;
/// The type of the MBR entry that guards a GPT. Its length may exceed the disk's.
const PROTECTIVE: u8 = 0xee;

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |sum, &byte| (sum << 8) | u64::from(byte))
}

pub(super) fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, &byte| (sum << 8) | u64::from(byte))
}

/// The least length of an image that starts with `head`, if it has a GPT, an MBR, XFS or ext2 to ext4.
pub(super) fn implied_bytes(head: &[u8]) -> Option<u64> {
    let head = head.get(..2048)?;
    let field = |at: usize, len: usize| little_endian(&head[at..at + len]);
    if head.starts_with(b"XFSB") {
        return big_endian(&head[4..8]).checked_mul(big_endian(&head[8..16]));
    }
    if field(510, 2) != 0xaa55 {
        let magic = field(1080, 2);
        let blocks = field(1028, 4);
        let shift = field(1048, 4);
        return (magic == 0xef53 && shift <= 6).then(|| blocks << (10 + shift));
    }
    let entries = [446, 462, 478, 494];
    if entries.iter().any(|&at| head[at + 4] == PROTECTIVE) {
        let last_sector = head[512..].starts_with(b"EFI PART").then(|| field(544, 8))?;
        return last_sector.checked_add(1)?.checked_mul(SECTOR_BYTES);
    }
    // The boot sectors of FAT and NTFS have the same signature, but code or text in place of the boot flags.
    let is_table = entries.iter().all(|&at| matches!(head[at], 0 | 0x80));
    let used = entries.into_iter().filter(|&at| is_table && head[at + 4] != 0);
    used.map(|at| (field(at + 8, 4) + field(at + 12, 4)) * SECTOR_BYTES).max()
}

/// What the user states about an image's length.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct LengthArgs {
    /// Fail unless the unpacked disk has exactly this size; required for a pipe of raw data
    #[arg(long, value_name = "SIZE")]
    expect_size: Option<ByteSize>,
    /// Take the end of a pipe of raw data for the end of the disk, even if its writer has failed
    #[arg(long, conflicts_with = "expect_size")]
    unknown_size: bool,
    /// Import an image that is shorter than its partition table, file system or block map requires
    #[arg(long)]
    pub(super) allow_truncated: bool,
}

impl LengthArgs {
    /// A pipe ends in the same way whether its writer has finished or died.
    pub(super) fn admit_raw_pipe(self, path: &Path) -> Result<(), Failure> {
        if self.expect_size.is_some() || self.unknown_size {
            return Ok(());
        }
        Err(unsuitable(path, "is a pipe of raw data, which looks complete even if it ends early")
            .hint("give the source's exact size with --expect-size; --unknown-size accepts any length"))
    }

    /// Fails if a raw image of `bytes` is shorter than its [`implied_bytes`].
    pub(super) fn check_implied(
        self,
        path: &Path,
        bytes: u64,
        implied_bytes: Option<u64>,
    ) -> Result<(), Failure> {
        let implied_bytes = implied_bytes.filter(|_| !self.allow_truncated);
        let Some(implied) = implied_bytes.filter(|&implied| implied > bytes) else { return Ok(()) };
        let problem = format!(
            "is incomplete: it has {bytes} bytes, but its partition table or file system needs {implied}"
        );
        Err(unsuitable(path, problem).hint(COPY_AGAIN))
    }

    /// Fails unless the image has exactly the length that the user has stated, if any.
    pub(super) fn check_expected(self, path: &Path, bytes: u64) -> Result<(), Failure> {
        let expected = self.expect_size.filter(|size| size.0 != bytes);
        let Some(ByteSize(expected)) = expected else { return Ok(()) };
        let problem = format!("has {bytes} bytes, but --expect-size is {expected} bytes");
        Err(unsuitable(path, problem)
            .hint("check the source's size, and that it was copied completely"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_gpt_implies_its_last_sector_whatever_surrounds_it(
            mut head in vec(any::<u8>(), 2048), last in any::<u64>(), shift in 0..64_u32, cut in 0..2048_usize,
        ) {
            let last = last >> shift;
            head[450] = PROTECTIVE;
            head[510..520].copy_from_slice(b"\x55\xaaEFI PART");
            head[544..552].copy_from_slice(&last.to_le_bytes());
            prop_assert_eq!(implied_bytes(&head), u64::try_from((u128::from(last) + 1) * 512).ok());
            prop_assert_eq!(implied_bytes(&head[..cut]), None);
        }
    }
}
