//! The order of a segment's cold reads, and the chunks that it suggests will be read next.

use std::collections::VecDeque;

/// Entries that describe the present. They are compared with the neighbours of each earlier occurrence of a chunk.
pub(super) const CONTEXT: usize = 8;
/// Entries after an occurrence that also count as its neighbours, because parallel reads arrive out of order.
const REORDERED: usize = 4;
/// The number of a chunk's latest occurrences that are compared.
const OCCURRENCES: usize = 16;
/// Chunks guessed from one occurrence.
pub(super) const DEPTH: usize = 8;
/// With its bookkeeping, a log then takes 8 KiB for a segment of 1 GiB.
pub(super) const ENTRIES_MAX: usize = 4_000;

/// A chunk that is expected soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Guess {
    pub(super) chunk: u16,
    /// How many of the last [`CONTEXT`] cold reads also surrounded the occurrence.
    pub(super) matches: usize,
    /// The number of cold reads that lay between the occurrence and this chunk.
    pub(super) distance: usize,
}

/// The chunks of one segment's cold reads, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    log: VecDeque<u16>,
    /// All entries ever appended, on any replica. Of two copies, the one with more is the newer.
    appended: u64,
}

impl History {
    /// Whether the chunk is among the newest entries, so that a read of it continues a burst.
    pub(super) fn is_recent(&self, chunk: u16) -> bool {
        self.log.iter().rev().take(CONTEXT).any(|&entry| entry == chunk)
    }

    /// The chunks that followed the earlier occurrence of `chunk` whose neighbours best match the newest entries.
    pub(super) fn guesses(&self, chunk: u16) -> impl Iterator<Item = Guess> {
        let log = &self.log;
        let past = self.log.len().saturating_sub(CONTEXT);
        let matches = |at: usize| {
            let around = log.range(at.saturating_sub(CONTEXT)..(at + REORDERED).min(past));
            log.range(past..).filter(|recent| around.clone().any(|entry| entry == *recent)).count()
        };
        let occurrences = log.range(..past).enumerate().rev().filter(|(_, entry)| **entry == chunk);
        // The latest occurrence wins a tie.
        let best = occurrences.take(OCCURRENCES).map(|(at, _)| (matches(at), at)).max();
        best.into_iter().flat_map(move |(matches, at)| {
            let following = log.range(at + 1..).take(DEPTH).enumerate();
            following.map(move |(distance, &chunk)| Guess { chunk, matches, distance })
        })
    }

    /// Appends a cold read, and forgets the oldest if the log has `limit` entries.
    pub(super) fn push(&mut self, chunk: u16, limit: usize) {
        let limit = limit.clamp(1, ENTRIES_MAX);
        if self.log.len() >= limit {
            self.log.pop_front();
        } else if self.log.len() == self.log.capacity() {
            // Doubling would exceed the memory bound.
            self.log.reserve_exact((self.log.len() / 4).max(16).min(limit - self.log.len()));
        }
        self.log.push_back(chunk);
        self.appended = self.appended.saturating_add(1);
    }

    pub(super) fn is_newer_than(&self, other: &Self) -> bool {
        self.appended > other.appended
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.appended.to_le_bytes());
        out.extend((self.log.len() as u16).to_le_bytes());
        out.extend(self.log.iter().flat_map(|chunk| chunk.to_le_bytes()));
    }

    /// Decodes a history from the front of `bytes`, and returns the rest too.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (appended, bytes) = bytes.split_first_chunk()?;
        let (count, bytes) = bytes.split_first_chunk()?;
        let (entries, rest) =
            bytes.split_at_checked(2 * usize::from(u16::from_le_bytes(*count)))?;
        let entries = entries.as_chunks().0;
        let newest = &entries[entries.len().saturating_sub(ENTRIES_MAX)..];
        let log = newest.iter().map(|entry| u16::from_le_bytes(*entry)).collect();
        Some((Self { log, appended: u64::from_le_bytes(*appended) }, rest))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.log.capacity() * size_of::<u16>()
    }
}
