//! Holds requests that arrive before their epoch is active. A refusal would make the client back off for
//! much longer than a handover takes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::hash::{Hash, Hasher};

use tidewater_proto::{
    ids::Epoch,
    peer::{Action, Refusal, Reply, Request},
};

use super::{Effect, Replica, RequestId, Time};

/// Limits on the number and total payload of a replica's held requests (INV-BOUND).
const EARLY_MAX: usize = 256;
const EARLY_BYTES_MAX: u64 = 4 << 20;

/// A request that waits for its epoch. It is validated only when it is released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EarlyRequest<P> {
    pub(super) id: RequestId,
    pub(super) request: Request<P>,
    pub(super) fresh: Vec<u32>,
    pub(super) arrived: Time,
}

/// Request ids are never reused, so the id stands for the request's content.
impl<P> Hash for EarlyRequest<P> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.id, self.request.epoch, self.arrived).hash(state);
    }
}

impl<P> EarlyRequest<P> {
    fn payload_bytes(&self) -> u64 {
        match &self.request.action {
            Action::Write { extent, .. } | Action::CopyUp { extent, .. } => extent.len(),
            Action::Compare { extent, .. } => 2 * extent.len(),
            Action::Read { .. }
            | Action::Zero { .. }
            | Action::Flush { .. }
            | Action::ReadSnapshot { .. }
            | Action::Locate(_)
            | Action::Visits
            | Action::MapSnapshot { .. }
            | Action::Copy { .. }
            | Action::Extents { .. } => 0,
        }
    }
}

impl<P: Clone> Replica<P> {
    /// Whether this replica is activating, or the client has seen a record that has yet to arrive here.
    fn is_early(&self, epoch: Epoch) -> bool {
        let is_activating = self.leads() && self.serves().is_none();
        is_activating || self.record.as_ref().is_some_and(|record| record.epoch < epoch)
    }

    /// Holds an early request while the limits allow. Serves or refuses any other.
    pub(super) fn hold_or_serve(&mut self, new: EarlyRequest<P>, out: &mut Vec<Effect<P>>) {
        let bytes =
            || self.early.iter().chain([&new]).map(EarlyRequest::payload_bytes).sum::<u64>();
        if self.is_early(new.request.epoch)
            && self.early.len() < EARLY_MAX
            && bytes() <= EARLY_BYTES_MAX
        {
            self.early.push(new);
        } else {
            self.request(new.arrived, new, out);
        }
    }

    /// Serves or refuses, in arrival order, the held requests that are no longer early or have timed out. Runs after
    /// every event, so that a retry is never served before the held original.
    pub(super) fn release_early(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let is_due = |replica: &Self, held: &EarlyRequest<P>| {
            !replica.is_early(held.request.epoch)
                || now.since(held.arrived) >= replica.timing.early_hold()
        };
        if !self.early.iter().any(|held| is_due(self, held)) {
            return;
        }
        for held in std::mem::take(&mut self.early) {
            if is_due(self, &held) {
                self.request(now, held, out);
            } else {
                self.early.push(held);
            }
        }
    }

    fn request(&mut self, now: Time, due: EarlyRequest<P>, out: &mut Vec<Effect<P>>) {
        let EarlyRequest { id, request, fresh, .. } = due;
        // The epoch and the fencing token are checked first, so that a refused request has no effect.
        match self.admit(request.epoch, request.token) {
            Ok(()) => {
                self.if_serving(now, out, |s| s.request_handler().request(id, request, fresh));
            }
            Err(refusal) => out.push(Effect::Reply(id, Reply::Refused(refusal))),
        }
    }

    pub(super) fn refuse_early(&mut self, out: &mut Vec<Effect<P>>) {
        for held in self.early.drain(..) {
            out.push(Effect::Reply(held.id, Reply::Refused(Refusal::NotPrimary)));
        }
    }
}
