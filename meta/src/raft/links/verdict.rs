//! Judges the link to one meta node from the outcomes of its probes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::{Duration, Instant};

use tidewater_proto::rpc::{self, MetaLinkFault};

/// Consecutive probes that must agree before the verdict changes. A stall of either process fails only one.
const AGREEING_MIN: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct LinkAssessment {
    fault: MetaLinkFault,
    /// The start of the first probe in the current run of failures.
    failing_since: Option<Instant>,
    /// The length of the current run of failures or successes.
    streak: u32,
    /// The kind of fault that the current run of failures indicates.
    suspected: MetaLinkFault,
    /// The number of failed probes since the last probe that showed packet loss.
    since_loss: Option<u32>,
}

impl LinkAssessment {
    /// Records a probe that ran from `began` to `ended`. Failures become a fault once they have lasted for `grace`.
    pub(super) fn record(
        &mut self,
        outcome: Result<(), MetaLinkFault>,
        began: Instant,
        ended: Instant,
        grace: Duration,
    ) {
        let continues_run = outcome.is_err() == self.failing_since.is_some();
        self.streak = if continues_run { self.streak.saturating_add(1) } else { 1 };
        let Err(failure) = outcome else {
            self.failing_since = None;
            if self.streak >= AGREEING_MIN {
                *self = Self::default();
            }
            return;
        };
        self.classify(failure);
        let since = *self.failing_since.get_or_insert(began);
        if self.streak >= AGREEING_MIN && ended.duration_since(since) >= grace {
            self.fault = self.suspected;
        }
    }

    /// Packet loss also makes single probes fail in the other ways, so it takes precedence for a few probes.
    fn classify(&mut self, failure: MetaLinkFault) {
        const LOSS_OUTLASTS: u32 = 4;
        self.since_loss = match failure {
            MetaLinkFault::Lossy => Some(0),
            _ => self.since_loss.map(|count| count + 1).filter(|&count| count <= LOSS_OUTLASTS),
        };
        self.suspected = if self.since_loss.is_some() { MetaLinkFault::Lossy } else { failure };
    }

    pub(super) fn is_passing(&self) -> bool {
        self.failing_since.is_none()
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        !self.is_passing() || self.fault != MetaLinkFault::None
    }

    pub(super) fn report(&self, to: u64) -> rpc::MetaLink {
        rpc::MetaLink { to, fault: self.fault.into(), is_passing: self.is_passing() }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an `Instant` has no other constructor")]
mod tests {
    use MetaLinkFault::{Lossy, NoAnswer, NoConnection, None as Sound, Refused};

    use super::*;

    /// Returns the fault after probes that each have an outcome and take some milliseconds.
    fn fault_after(probes: &[(MetaLinkFault, u64)]) -> MetaLinkFault {
        let mut verdict = LinkAssessment::default();
        let mut began = Instant::now();
        for &(outcome, ms) in probes {
            let ended = began + Duration::from_millis(ms);
            let outcome = if outcome == Sound { Ok(()) } else { Err(outcome) };
            verdict.record(outcome, began, ended, Duration::from_millis(1_400));
            began = ended;
        }
        verdict.fault
    }

    #[test]
    fn a_stall_or_a_restart_is_no_fault() {
        assert_eq!(fault_after(&[(NoAnswer, 60_000)]), Sound);
        assert_eq!(fault_after(&[(NoAnswer, 2_000), (Sound, 1), (NoAnswer, 2_000)]), Sound);
        assert_eq!(fault_after(&[(Refused, 300); 4]), Sound);
    }

    #[test]
    fn a_fault_begins_and_ends_when_probes_agree() {
        let failed = (NoConnection, 800);
        assert_eq!(fault_after(&[failed, failed]), NoConnection);
        assert_eq!(fault_after(&[failed, failed, (Sound, 1), failed, (Sound, 1)]), NoConnection);
        assert_eq!(fault_after(&[failed, failed, (Sound, 1), (Sound, 1)]), Sound);
    }

    #[test]
    fn a_lossy_link_is_not_taken_for_a_closed_one() {
        let mut probes = vec![(Lossy, 800), (NoConnection, 800)];
        assert_eq!(fault_after(&probes), Lossy);
        probes.extend([(NoConnection, 800); 4]);
        assert_eq!(fault_after(&probes), NoConnection);
    }
}
