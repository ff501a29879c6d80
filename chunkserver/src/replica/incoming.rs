//! The learner's side of a chunk transfer (rule 8). [`catchup`](super::catchup) describes the protocol.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::{Past, ToPrimary},
};

use super::{
    Effect, applied::Applied, catchup::is_among, flow, following::Following,
    replicated_log::ReplicatedLog,
};

/// An upper bound for sequences from a peer. A log that restarted above this bound could overflow.
const SEQUENCE_MAX: Sequence = Sequence(1 << 62);

/// The data that a replica lacks, and the transfer that supplies it. Stored outside the role, so that a role change
/// caused by a stale record cannot clear this state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct IncomingTransfer {
    /// While the replica is incomplete and needs a transfer, the sequence up to which it has data.
    pub(super) have: Option<Sequence>,
    /// Inclusive ranges of lost chunks. Cleared when a transfer completes.
    pub(super) lacks: Vec<(u32, u32)>,
    /// The latest transfer since start-up, possibly finished.
    pub(super) id: CopyId,
    /// The transfer's sender, kept until the sender knows that the transfer is complete.
    pub(super) sender: Option<ReplicaId>,
    /// The transfer's end is being persisted. No other transfer may start meanwhile, or the new transfer would be taken
    /// for complete.
    pub(super) is_ending: bool,
    /// A transfer whose start was ignored while `is_ending` was set.
    begin_missed: Option<CopyId>,
    /// Chunks of the current transfer that are not yet durable.
    awaited: BTreeSet<u32>,
}

impl IncomingTransfer {
    pub(super) fn new(have: Option<Sequence>, lacks: Vec<(u32, u32)>) -> Self {
        Self { have, lacks, id: CopyId::NONE, ..Self::default() }
    }
}

/// Receives a transfer. The store may complete a chunk or the transfer's end after the replica has stopped following.
pub(super) struct IncomingTransferHandler<'a, P> {
    pub(super) incoming: &'a mut IncomingTransfer,
    pub(super) following: Option<&'a mut Following>,
    pub(super) log: &'a mut ReplicatedLog<P>,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> IncomingTransferHandler<'_, P> {
    /// Starts or ignores a transfer. Returns false if the follower must refuse it by reporting its position.
    #[must_use]
    pub(super) fn begin(
        &mut self,
        copy: CopyId,
        (at, have): (Position, Sequence),
        (live, follow): (Vec<u32>, Vec<u32>),
    ) -> bool {
        let own_end = self.incoming.have.unwrap_or(self.log.commit);
        // Transfer ids increase, so an id at or below the current one is stale or duplicated.
        if have > own_end || copy <= self.incoming.id {
            return true;
        }
        if at.epoch > self.log.promised || at.sequence > SEQUENCE_MAX {
            tracing::error!(replica = %self.log.id, segment = %self.log.segment, %at, "refusing a transfer that starts at an impossible position");
            return false;
        }
        if self.incoming.is_ending {
            self.incoming.begin_missed = Some(copy);
            return true;
        }
        if self.incoming.have.is_none() && have < self.log.commit {
            // This replica is complete and further ahead than the primary assumes. The message may be stale,
            // and accepting it could move the replica backwards, so report the current position instead.
            return false;
        }
        let missed =
            |chunk: &u32| is_among(&self.incoming.lacks, *chunk) && !follow.contains(chunk);
        if live.iter().any(missed) {
            // The plan omits chunks that were lost locally, so list them for the primary.
            self.ask_again(copy, None);
            return true;
        }
        let own = self.incoming.have.is_none().then(|| self.log.freeze_point());
        self.log.reset(at, self.out);
        self.incoming.have = Some(have);
        self.incoming.id = copy;
        self.incoming.awaited = follow.iter().copied().collect();
        if let Some(following) = &mut self.following {
            following.refused = false;
            following.matched = at.sequence;
            self.incoming.sender = Some(following.primary);
        }
        self.out.push(Effect::BeginCopy { at, have, live, follow, own });
        true
    }

    pub(super) fn take_chunk(
        &mut self,
        copy: CopyId,
        (chunk, changed, at, image): (u32, Sequence, Sequence, Option<P>),
    ) {
        let is_filled = self.is_filled_by(copy);
        if is_filled && self.log.commit <= at {
            self.out.push(Effect::TakeChunk { copy, chunk, changed, at, image });
            return;
        }
        // The image is older than the applied entries, or arrived before the start of its transfer.
        let IncomingTransfer { id, awaited, .. } = &*self.incoming;
        let is_lost = if is_filled { awaited.contains(&chunk) } else { copy != *id };
        if is_lost {
            self.ask_again(copy, None);
        }
    }

    /// Reports this replica's state after a transfer message was lost, because the primary would wait
    /// forever. Unlike a refusal, this is sent every time and even without free space.
    pub(super) fn ask_again(&mut self, copy: CopyId, behind: Option<Position>) {
        // A missed transfer is requested once, after the previous transfer's end is durable.
        if self.incoming.begin_missed == Some(copy) {
            return;
        }
        let Some(following) = &mut self.following else { return };
        following.refused = true;
        let primary = following.primary;
        self.report_state(primary, copy, behind);
    }

    /// Sends this replica's position: a transfer request if it is incomplete, otherwise a log mismatch.
    pub(super) fn report_state(&mut self, to: ReplicaId, copy: CopyId, behind: Option<Position>) {
        let message: ToPrimary<P> = match self.incoming.have {
            Some(have) => {
                let lacks = self.incoming.lacks.clone();
                ToPrimary::CopyAsk { have, lacks, copy, behind }
            }
            None => {
                ToPrimary::Mismatch { last: self.log.entries.last(), commit: self.log.commit, copy }
            }
        };
        self.out.push(self.log.message(to, message));
    }

    /// Whether `copy` is the current incoming transfer and its end has not arrived.
    fn is_filled_by(&self, copy: CopyId) -> bool {
        self.incoming.have.is_some() && self.incoming.id == copy && !self.incoming.is_ending
    }

    pub(super) fn chunk_taken(&mut self, copy: CopyId, chunk: u32) {
        if !self.is_filled_by(copy) {
            return;
        }
        self.incoming.awaited.remove(&chunk);
        if let Some(primary) = self.incoming.sender {
            self.out.push(self.log.message(primary, ToPrimary::CopyTaken { copy, chunk }));
        }
    }

    pub(super) fn end(&mut self, copy: CopyId, at: Position, applied: Past) {
        let ended = copy == self.incoming.id && !self.is_filled_by(copy);
        if ended {
            return;
        }
        let has_all_images = copy == self.incoming.id && self.incoming.awaited.is_empty();
        if !has_all_images || self.log.commit > at.sequence {
            self.ask_again(copy, None);
            return;
        }
        if !self.log.entries.agrees(at) {
            self.ask_again(copy, Some(self.log.entries.last()));
            return;
        }
        self.log.advance_commit(at.sequence, self.out);
        assert_eq!(self.log.commit, at.sequence, "INV-LOG: a transfer ends at the commit point");
        self.log.applied = Applied::load(applied.clone(), at);
        self.incoming.is_ending = true;
        self.out.push(Effect::EndCopy { at, applied });
    }

    pub(super) fn end_persisted(&mut self, at: Position) {
        self.incoming.is_ending = false;
        if self.incoming.have.take().is_none() {
            return;
        }
        self.incoming.lacks.clear();
        // Drop the log up to here: some entries arrived without payload and must never be forwarded.
        flow::destaged(self.log, None, at);
        if let Some(primary) = self.incoming.sender {
            let message = ToPrimary::CopyEnded { copy: self.incoming.id, at };
            self.out.push(self.log.message(primary, message));
        }
        if let Some(missed) = self.incoming.begin_missed.take() {
            self.ask_again(missed, None);
        }
    }
}
