//! Estimates how late a busy shard's replies may be. Times are in the session's ticks.
//!
//! Resending to a shard that is merely busy lengthens its queue and discards the reply that is on its way. Closing the
//! connection does that to every request. Either can keep a deep queue from ever draining.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::attempts::TRY_TICKS;

/// The allowance after each successive connection that was closed for its silence, because a shard may be too busy to
/// answer any request in time. A shard that outlasts them all is not busy, and gets no allowance.
const AFTER_SILENCES: [u64; 4] = [0, 4 * TRY_TICKS, 12 * TRY_TICKS, 28 * TRY_TICKS];

/// Reply history of one shard, used to distinguish an overloaded server from a failed connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Congestion {
    /// The longest recent wait for a reply, which counts before the tick `until`.
    slowest: u64,
    until: u64,
    /// Connections closed for their silence since the last reply.
    silences: usize,
    /// The tick until which the shard's last notice of holding back requests is valid. No request is resent before it.
    held_until: u64,
}

impl Congestion {
    pub(super) fn replied(&mut self, waited: u64, now: u64) {
        self.silences = 0;
        if waited > TRY_TICKS && 2 * waited >= self.slowest(now) {
            self.slowest = self.slowest(now).max(waited);
            self.until = now + 4 * self.slowest;
        }
    }

    /// Records the shard's notice that it reads requests only as fast as it can replicate them.
    pub(super) fn held(&mut self, now: u64) {
        self.silences = 0;
        self.held_until = now + 4 * TRY_TICKS;
    }

    pub(super) fn fell_silent(&mut self) {
        self.silences = self.silences.saturating_add(1);
    }

    /// Whether the reply to a request that has waited this long is probably still on its way.
    pub(super) fn expects_reply(&self, waited: u64, now: u64) -> bool {
        now < self.held_until || waited <= 2 * TRY_TICKS + self.allowance(now)
    }

    /// How long a connection may stay silent after a timeout. The cap bounds the wait on a connection that is dead.
    pub(super) fn silence_max(&self, now: u64) -> u64 {
        TRY_TICKS + self.allowance(now).min(AFTER_SILENCES[AFTER_SILENCES.len() - 1])
    }

    fn slowest(&self, now: u64) -> u64 {
        if now < self.until { self.slowest } else { 0 }
    }

    fn allowance(&self, now: u64) -> u64 {
        (2 * self.slowest(now)).max(AFTER_SILENCES.get(self.silences).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_not_resent_while_the_shard_holds_them() {
        let mut shard = Congestion::default();
        shard.held(100);
        assert!(shard.expects_reply(1_000, 139) && !shard.expects_reply(1_000, 140));
        assert_eq!(shard.silence_max(100), TRY_TICKS, "a dead connection is closed as early");
    }

    #[test]
    fn only_recent_late_replies_extend_the_wait() {
        let mut shard = Congestion::default();
        shard.replied(TRY_TICKS, 100);
        assert_eq!((shard.expects_reply(40, 100), shard.silence_max(100)), (false, TRY_TICKS));
        shard.replied(50, 100);
        shard.replied(11, 290);
        assert_eq!((shard.expects_reply(120, 299), shard.silence_max(299)), (true, 110));
        assert!(!shard.expects_reply(121, 299), "a lost request is still resent");
        assert_eq!((shard.expects_reply(40, 300), shard.silence_max(300)), (false, TRY_TICKS));
    }
}
