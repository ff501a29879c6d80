//! The check that every backup makes of the objects that it reuses. Successive backups continue through the volume.

use std::collections::{BTreeMap, HashSet};

use blake3::Hash;
use serde::{Deserialize, Serialize};

use super::{damage, stamps::DAY_MS};
use crate::{
    Error, Repository, Watcher,
    format::{CHUNK_BYTES, INDEX_SPAN, IndexRef},
};

const CHUNKS_PER_BACKUP: usize = 64;
/// Limits a volume's samples in a bucket, whose provider may charge for each download.
const BUCKET_CHUNKS_PER_DAY: usize = 256;
const INDEX_CHUNKS: u64 = INDEX_SPAN / CHUNK_BYTES;

/// The progress of a volume's samples, which is part of its history.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The number, within the volume, of the chunk at which the next sample starts.
    next_chunk: u64,
    /// The day of the last sample, and the chunks that were read on it.
    day: u64,
    chunks_read: usize,
}

/// The result of a sample.
#[derive(Debug)]
pub(crate) enum Sampled {
    /// Every reused object is intact.
    All,
    /// The objects that were read are intact.
    Part,
    Damaged(HashSet<Hash>),
}

impl Cursor {
    /// Reads the next chunks of `indexes`, except those in `written`.
    pub(crate) async fn sample(
        &mut self,
        repository: &Repository,
        indexes: &BTreeMap<u64, IndexRef>,
        written: &HashSet<Hash>,
        watch: Watcher<'_>,
    ) -> Result<Sampled, Error> {
        let today = crate::now_ms() / DAY_MS;
        if self.day != today || repository.store.directory().is_some() {
            (self.day, self.chunks_read) = (today, 0);
        }
        let limit = BUCKET_CHUNKS_PER_DAY.saturating_sub(self.chunks_read).min(CHUNKS_PER_BACKUP);
        if limit == 0 {
            return Ok(Sampled::Part);
        }

        // The walk wraps around, and so may enter the cursor's index twice.
        let start = self.next_chunk;
        let after = indexes.range(start / INDEX_CHUNKS..).map(|index| (index, start..u64::MAX));
        let before = indexes.range(..start.div_ceil(INDEX_CHUNKS)).map(|index| (index, 0..start));
        let mut chosen = HashSet::new();
        let mut outcome = Sampled::All;
        'walk: for (visited, ((&number, listed), chunks)) in after.chain(before).enumerate() {
            if visited > CHUNKS_PER_BACKUP {
                (self.next_chunk, outcome) = (number * INDEX_CHUNKS, Sampled::Part);
                break;
            }
            let Some(index) = damage::index(repository, listed.hash).await? else {
                return Ok(Sampled::Damaged([listed.hash].into()));
            };
            for (position, hash) in index {
                let chunk = number * INDEX_CHUNKS + position;
                if !chunks.contains(&chunk) || written.contains(&hash) || chosen.contains(&hash) {
                    continue;
                }
                if chosen.len() == limit {
                    (self.next_chunk, outcome) = (chunk, Sampled::Part);
                    break 'walk;
                }
                chosen.insert(hash);
            }
        }
        self.chunks_read += chosen.len();
        let damaged = damage::among(repository, &chosen, &|_| watch(1.0)).await?;
        Ok(if damaged.is_empty() { outcome } else { Sampled::Damaged(damaged) })
    }
}
