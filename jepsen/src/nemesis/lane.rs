//! Lanes of a fault schedule. Lanes run concurrently, and each runs its faults in sequence.

use std::time::{Duration, Instant};

use super::plan::Fault;

/// Interval between checks for full redundancy.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// One lane of a schedule, while it is carried out.
pub(super) struct Lane<U> {
    faults: std::vec::IntoIter<Fault>,
    pub(super) state: LanePhase<U>,
    /// Time of the lane's next step.
    pub(super) due: Instant,
}

/// The phase of a lane.
pub(super) enum LanePhase<U> {
    /// Waiting to start this fault.
    Quiet(Fault),
    /// A fault is active.
    Active(U),
    /// Waiting for the repair of replicas lost in the last fault.
    Recovering,
    /// There is nothing more to do.
    Over,
}

impl<U> Lane<U> {
    pub(super) fn new(faults: Vec<Fault>, now: Instant) -> Self {
        let mut lane = Self { faults: faults.into_iter(), state: LanePhase::Over, due: now };
        lane.pause(now);
        lane
    }

    /// Schedules the next fault after its quiet period.
    pub(super) fn pause(&mut self, now: Instant) {
        self.state = match self.faults.next() {
            Some(fault) => {
                self.due = now + fault.after;
                LanePhase::Quiet(fault)
            }
            None => LanePhase::Over,
        };
    }

    /// Postpones a fault that cannot start yet.
    pub(super) fn postpone(&mut self, fault: Fault, time: Duration) {
        self.state = LanePhase::Quiet(fault);
        self.due += time;
    }

    /// Marks a fault as active until `until`.
    pub(super) fn activate(&mut self, active: U, until: Instant) {
        self.state = LanePhase::Active(active);
        self.due = until;
    }

    /// Holds back the next fault until the cluster has recovered.
    pub(super) fn recover(&mut self, now: Instant) {
        self.state = LanePhase::Recovering;
        self.due = now + POLL_INTERVAL;
    }

    pub(super) fn is_over(&self) -> bool {
        matches!(self.state, LanePhase::Over)
    }
}
