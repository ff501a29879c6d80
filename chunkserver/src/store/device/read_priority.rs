//! Keeps a device's write queue short while clients issue small reads.
//!
//! A read waits for every write that the device accepted before it. With megabytes of writes in flight, a 4 KiB
//! read takes milliseconds.

use std::{
    io::IoSlice,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::store::disk::Part;

/// Longest read that gets priority. Larger reads are limited by bandwidth rather than by latency.
const READ_BYTES_MAX: usize = 64 << 10;
/// Amount of data written in windows after each read. This bounds the write throughput that one read can cost.
const CREDIT_BYTES: u64 = 16 << 20;
/// Limit on in-flight bytes per writing thread while reads have priority. Must be aligned for `O_DIRECT`.
pub(super) const WINDOW_BYTES: usize = 256 << 10;

/// Tracks whether reads currently have priority over writes.
#[derive(Debug, Default)]
pub(super) struct ReadPriority {
    /// Bytes still to be written in windows.
    credit: AtomicU64,
}

impl ReadPriority {
    /// Gives reads priority for the next [`CREDIT_BYTES`] of writes, if this client read is small.
    pub(super) fn note_read(&self, bytes: usize) {
        // Load first, so that shards that only read do not contend for the cache line.
        if bytes <= READ_BYTES_MAX && self.credit.load(Relaxed) != CREDIT_BYTES {
            self.credit.store(CREDIT_BYTES, Relaxed);
        }
    }

    /// Records a write of `bytes`, and returns whether it must be issued in windows.
    pub(super) fn note_write(&self, bytes: usize) -> bool {
        let spend = |credit: u64| (credit > 0).then(|| credit.saturating_sub(bytes as u64));
        self.credit.fetch_update(Relaxed, Relaxed, spend).is_ok()
    }
}

/// Regroups `parts` into windows of at most `limit` bytes, in order.
pub(super) fn windows<'a>(parts: &'a [Part<'_>], limit: usize) -> Vec<Vec<Part<'a>>> {
    let mut windows: Vec<Vec<Part<'a>>> = Vec::new();
    let mut room: usize = 0;
    for (offset, pieces) in parts {
        let mut offset = *offset;
        let mut continues = false;
        for piece in pieces {
            let mut rest: &[u8] = piece;
            while !rest.is_empty() {
                if room == 0 {
                    windows.push(Vec::new());
                    room = limit;
                }
                let window = windows.last_mut().expect("a window has room");
                let taken;
                (taken, rest) = rest.split_at(rest.len().min(room));
                match window.last_mut().filter(|_| continues) {
                    Some((_, pieces)) => pieces.push(IoSlice::new(taken)),
                    None => window.push((offset, vec![IoSlice::new(taken)])),
                }
                offset += taken.len() as u64;
                room -= taken.len();
                continues = true;
            }
        }
    }
    windows
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// Every byte with its file offset, in the order of writing.
    fn bytes(parts: &[Part<'_>]) -> Vec<(u64, u8)> {
        let of = |(at, pieces): &Part<'_>| {
            (*at..).zip(pieces.iter().flat_map(|piece| piece.iter().copied())).collect::<Vec<_>>()
        };
        parts.iter().flat_map(of).collect()
    }

    proptest! {
        #[test]
        fn windows_write_the_same_bytes_to_the_same_offsets(
            writes in vec((0..1_000_u64, vec(vec(any::<u8>(), 0..40), 0..4)), 0..6),
            limit in 1..50_usize,
        ) {
            let parts: Vec<Part<'_>> = writes
                .iter()
                .map(|(at, pieces)| (*at, pieces.iter().map(|piece| IoSlice::new(piece)).collect()))
                .collect();
            let windows = windows(&parts, limit);
            prop_assert_eq!(windows.len(), bytes(&parts).len().div_ceil(limit));
            prop_assert!(windows.iter().all(|window| bytes(window).len() <= limit));
            prop_assert_eq!(bytes(&windows.concat()), bytes(&parts));
        }
    }

    #[test]
    fn only_a_small_read_gets_priority_and_only_for_a_while() {
        let priority = ReadPriority::default();
        priority.note_read(READ_BYTES_MAX + 1);
        assert!(!priority.note_write(1));
        priority.note_read(READ_BYTES_MAX);
        assert!(priority.note_write(CREDIT_BYTES as usize - 1) && priority.note_write(1 << 20));
        assert!(!priority.note_write(1));
    }
}
