#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides how long a node that has voted lets the election run before it starts or supports another.
//!
//! An election syncs four votes in turn: the candidate's, the voter's, and both again once the candidate has won.
//! openraft's timer is fixed, so with slow syncs it would end every election early.

use std::time::Duration;

use tidewater_proto::rpc::CpuShortage;

/// The next message of the election follows one sync of a peer, which may queue behind a sync of that peer's log. Two
/// of these three syncs remain after the jitter.
const SYNCS: u32 = 3;
/// Added after one failed election, and doubled after each further one. It covers delays other than this node's disk.
const BACKOFF: Duration = Duration::from_secs(1);
/// Limits how long a fault that has ended can still delay an election.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// How long a leader may be silent before this node starts an election. A node that lacks CPU time may only have failed to
/// read the leader's messages, and would be a poor successor.
pub(super) fn excused_silence(shortage: CpuShortage, lease: Duration) -> Duration {
    match shortage {
        CpuShortage::None => Duration::ZERO,
        CpuShortage::Brief => HOLD_MAX.min(3 * lease),
        CpuShortage::Lasting => HOLD_MAX,
    }
}

/// Times are offsets on one monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// The latest term in which this node has stored a vote. Term 0 has no election.
    term: u64,
    /// Whether the election is still open: no leader of `term` or a later term has committed an entry.
    is_undecided: bool,
    /// The consecutive elections before `term` that ended without a commit.
    failures: u32,
    until: Duration,
}

impl Hold {
    /// Must precede the sync of a vote, because openraft's timer may expire during the sync.
    pub(super) fn begin_vote(&mut self, term: u64) {
        if term > self.term {
            self.failures = if self.is_undecided { self.failures.saturating_add(1) } else { 0 };
            self.term = term;
            self.is_undecided = true;
        }
        self.until = Duration::MAX;
    }

    /// Records that the vote took `sync` to store. `jitter` is random, so that rival candidates retry at different times.
    pub(super) fn end_vote(&mut self, sync: Duration, jitter: u8, now: Duration) {
        let backoff = match self.failures {
            0 => Duration::ZERO,
            failures => BACKOFF * 2_u32.saturating_pow(failures - 1),
        };
        let longest = HOLD_MAX.min(SYNCS * sync + backoff);
        self.until = now + longest.saturating_sub(longest / 3 * u32::from(jitter) / 256);
    }

    /// Records that an entry of `term` is committed. The loss of its leader is then detected at the usual speed.
    pub(super) fn observe_commit(&mut self, term: u64) {
        self.is_undecided &= term < self.term;
    }

    /// Zero if this node may start or support an election.
    pub(super) fn remaining(&self, now: Duration) -> Duration {
        if self.is_undecided { self.until.saturating_sub(now) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const NOW: Duration = Duration::from_hours(1);

    /// Returns the hold after a vote.
    fn vote(hold: &mut Hold, term: u64, sync_ms: u64, jitter: u8) -> Duration {
        hold.begin_vote(term);
        hold.end_vote(Duration::from_millis(sync_ms), jitter, NOW);
        hold.remaining(NOW)
    }

    /// A node after any votes, of which some led to a commit.
    fn any_history() -> impl Strategy<Value = Hold> {
        vec((0..3_u64, 0..600_000_u64, any::<u8>(), prop::bool::weighted(0.1)), 0..80).prop_map(
            |votes| {
                let mut hold = Hold::default();
                for (step, sync_ms, jitter, commits) in votes {
                    let term = hold.term + step;
                    vote(&mut hold, term, sync_ms, jitter);
                    if commits {
                        hold.observe_commit(term);
                    }
                }
                hold
            },
        )
    }

    proptest! {
        #[test]
        fn a_hold_outlasts_two_syncs_of_a_peer(mut hold in any_history(), sync_ms in 0..3_000_u64, jitter: u8) {
            let term = hold.term + 1;
            hold.begin_vote(term);
            prop_assert!(hold.remaining(NOW) > HOLD_MAX, "the node is held during its own sync");
            // The vote is stored again when the candidate has won.
            for _ in 0..2 {
                prop_assert!(vote(&mut hold, term, sync_ms, jitter) >= Duration::from_millis(2 * sync_ms));
                hold.observe_commit(term - 1);
                prop_assert!(sync_ms == 0 || !hold.remaining(NOW).is_zero());
            }
        }

        #[test]
        fn every_hold_ends(hold in any_history()) {
            prop_assert_eq!(hold.remaining(NOW + HOLD_MAX), Duration::ZERO);
        }

        #[test]
        fn a_commit_leaves_no_trace_of_slow_elections(mut hold in any_history(), sync_ms in 0..50_u64, jitter: u8) {
            let term = hold.term;
            hold.observe_commit(term);
            prop_assert_eq!(hold.remaining(NOW), Duration::ZERO);
            prop_assert!(vote(&mut hold, term + 1, sync_ms, jitter) <= Duration::from_millis(3 * sync_ms));
        }

        #[test]
        fn each_failed_election_lengthens_the_next(sync_ms in 0..600_u64, jitter: u8) {
            let mut hold = Hold::default();
            let holds = [1, 2, 3, 4, 5].map(|term| vote(&mut hold, term, sync_ms, jitter));
            prop_assert!(holds.is_sorted_by(|earlier, later| earlier < later), "{:?}", holds);
        }
    }

    #[test]
    fn the_creation_of_a_group_does_not_delay_its_first_election() {
        assert_eq!(vote(&mut Hold::default(), 0, 2_000, 0), Duration::ZERO);
    }
}
