//! Counts the appends that cost a writer throughput: large writes that are written twice, and paced batches.

use std::time::Duration;

use tidewater_proto::geometry::BLOCK_BYTES;

use crate::store::{Record, extent_slots::EXTENT_BLOCKS_MIN};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteTotals {
    /// Bytes of large writes that were directed to a slot.
    pub(crate) direct_bytes: u64,
    /// Bytes of large writes that went through the journal.
    pub(crate) journalled_bytes: u64,
    /// Time during which pacing held the journal back.
    pub(crate) paced: Duration,
    paced_until: Duration,
}

impl WriteTotals {
    pub(super) fn count(&mut self, record: &Record) {
        let bytes = record.payload_bytes();
        if record.in_slot().is_some() {
            self.direct_bytes += bytes;
        } else if bytes >= EXTENT_BLOCKS_MIN as u64 * BLOCK_BYTES {
            self.journalled_bytes += bytes;
        }
    }

    /// Counts a delay of the journal, except for the part that overlaps earlier delays.
    pub(super) fn count_delay(&mut self, now: Duration, until: Duration) {
        self.paced += until.saturating_sub(now.max(self.paced_until));
        self.paced_until = self.paced_until.max(until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_delays_count_once() {
        let mut totals = WriteTotals::default();
        let ms = Duration::from_millis;
        for (now, until) in [(0, 10), (5, 12), (6, 8), (20, 21)] {
            totals.count_delay(ms(now), ms(until));
        }
        assert_eq!(totals.paced, ms(13));
    }
}
