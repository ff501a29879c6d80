//! Recovery from one member (rule 11). The survivor activates alone, because only an active primary can fill a learner.
//! Its log tail then commits on one disk, so no client may learn of any entry until the set is back at its floor.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::ids::{Epoch, Sequence};

use super::{Effect, Replica};

impl<P: Clone> Replica<P> {
    pub(super) fn is_recovering(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.is_recovering)
    }

    /// Fails every request in progress, because a set below its floor must answer none (INV-FLOOR). A primary steps
    /// down and activates again, so that the log shows where the recovery began.
    pub(super) fn begin_recovery(&mut self, out: &mut Vec<Effect<P>>) {
        if self.leads() {
            self.step_down(out);
        }
        self.log.fail_waiters(Sequence(0), out);
    }

    /// The last log sequence before `epoch` began. Returns `None` until that epoch or a later one has been activated.
    pub(crate) fn surviving_log_end(&self, epoch: Epoch) -> Option<Sequence> {
        self.log.applied.end_before(epoch)
    }
}
