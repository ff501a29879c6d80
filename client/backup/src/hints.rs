//! A backup's hints: the chunks that its volume visited most, which a live restore fetches first.
//!
//! Hints are advisory. A backup whose hints are missing or damaged is still complete.

use std::collections::HashSet;

use crate::{
    Backup, Repository,
    format::{CHUNK_BYTES, HintsRef},
};

/// A backup with less data stores no hints, because its restore ends before the order matters.
pub(crate) const DATA_BYTES_MIN: u64 = 256 << 20;

pub(crate) fn encode(chunks: &[u32]) -> Vec<u8> {
    chunks.iter().flat_map(|chunk| chunk.to_le_bytes()).collect()
}

/// Omits repeated chunks, and those beyond the end of the volume.
fn decode(stored: &[u8], size_bytes: u64) -> Vec<u32> {
    let mut seen = HashSet::new();
    let chunks = stored.as_chunks::<4>().0.iter().map(|&bytes| u32::from_le_bytes(bytes));
    chunks
        .filter(|&chunk| u64::from(chunk) * CHUNK_BYTES < size_bytes && seen.insert(chunk))
        .collect()
}

impl Repository {
    /// Returns the numbers of the 1 MiB chunks that the backup's volume visited most, most visited first. A chunk may
    /// be a hole. The list is empty if the backup has no hints, or if they cannot be read.
    pub async fn hints(&self, Backup { manifest, .. }: &Backup) -> Vec<u32> {
        let Some(HintsRef(hash)) = manifest.hints else { return Vec::new() };
        let stored = self.object(hash).await.unwrap_or_default();
        decode(&stored, manifest.size_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn decoded_hints_keep_their_order_and_name_each_chunk_of_the_volume_at_most_once(
            chunks in vec(0..80_u32, 0..100), size_bytes in 0..64 * CHUNK_BYTES, excess in 0..4_usize,
        ) {
            let mut expected = Vec::new();
            for &chunk in &chunks {
                if u64::from(chunk) < size_bytes.div_ceil(CHUNK_BYTES) && !expected.contains(&chunk) {
                    expected.push(chunk);
                }
            }
            let stored = [encode(&chunks), vec![1; excess]].concat();
            prop_assert_eq!(decode(&stored, size_bytes), expected);
        }
    }
}
