//! The byte budget for moves in a trace replay. A server charges its [device budgets](tidewater_chunkserver::budget) instead.

use std::time::Duration;

use tidewater_proto::numeric::TokenBucket;

use super::CHUNK_BYTES;

/// Longest burst that an idle budget saves up.
const BURST_SECONDS: f64 = 0.25;

/// The bytes that moves may use. It may go into debt by one swap, so that any positive rate makes progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Budget(TokenBucket);

impl Budget {
    /// Adds the bytes earned since the last call, and returns whether a move may start.
    pub(super) fn allows(&mut self, now: Duration, bytes_per_second: u64) -> bool {
        let rate = bytes_per_second as f64;
        self.0.refill(now, rate, rate * BURST_SECONDS);
        self.0.balance() > 0.0
    }

    /// Pays for the move of one chunk.
    pub(super) fn charge(&mut self) {
        self.charge_bytes(CHUNK_BYTES);
    }

    pub(super) fn charge_bytes(&mut self, bytes: u64) {
        self.0.take(bytes as f64);
    }
}
