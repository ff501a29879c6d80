//! The state machine that decides whether a session may write, and how it gives up its attachment. `lock` drives it.
//!
//! In a live migration, the *source* has the volume's exclusive lock, and the *destination* is the host that an operator
//! has announced. The meta leader refuses any other second writer, unless that fences the first by a take-over.
//!
//! 1. The destination attaches beside the source, as [`OwnershipState::Incoming`]. It reads, and the source still writes.
//! 2. The destination's first change waits while the session calls `ClaimLock`: [`OwnershipState::Claiming`].
//! 3. The source's watch reports the claim. A gateway whose client is still running declines, which fails the write. Any
//!    other source finishes its requests and flushes: [`OwnershipState::Draining`].
//! 4. The source ends and yields. If it takes over 2 s, the leader removes it and raises the fencing token instead.
//! 5. Once no write of the source can take effect, the attachment is `ready` (INV-HANDOVER). The leader then tries to
//!    snapshot the volume, and answers the claim. The destination is [`OwnershipState::Holding`], and its write proceeds.
//!
//! docs/internals/handover.md has the diagram. meta/src/service/handover/tests.rs includes this file, and runs it against
//! the leader's rules.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    ids::Token,
    rpc::{self, HandoverStage as Stage},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnershipState {
    /// A destination that has not tried to write.
    Incoming,
    /// A destination whose writes need a successful claim.
    Claiming,
    /// The initial state of every session except a destination, including readers. Primaries refuse a replaced session's token.
    Holding,
    /// A source that finishes its queued requests and ends. `follow_handovers` blocks later ones by taking all slots.
    Draining,
    /// The session was closed or fenced. Every further request fails.
    Ended,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Input<'a> {
    /// A write is about to start.
    Write,
    /// An operation has failed, but may still take effect.
    WriteInDoubt,
    /// The leader has answered a call with the session's attachment. Answers may overtake each other.
    Answer(Call, &'a rpc::Attachment),
    /// Starts [`OwnershipState::Draining`] if a destination has claimed the lock, and otherwise does nothing.
    OfferDrain,
    /// The leader no longer has the attachment.
    Fenced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Claim,
    Watch,
    /// A check whether the attachment has at least this token. `u64::MAX` only refreshes the stage.
    Check(Token),
}

/// The state of the writes when the user ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// No request is in flight, and all acknowledged writes are durable.
    Flushed,
    /// Writes may be in flight or unflushed.
    Unflushed,
    /// Like `Unflushed`, but writes in flight must be fenced at once.
    Abandon { is_writer: bool },
    /// The holder's next process will continue the attachment.
    Leave,
}

/// The call with which an ended session gives up its attachment. A forced detach raises the fencing token. A handover
/// yields to the destination and keeps the token, unless the source `needs_fence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    Nothing,
    Detach { force: bool },
    HandOver { needs_fence: bool },
}

/// `state` is what the session does locally, and `stage` is the leader's view. Only a source is `Stage::Claimed`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ownership {
    pub(super) state: OwnershipState,
    /// The session's part in a handover, as the leader last reported it. It outlasts the attachment.
    pub(super) stage: Stage,
    /// Sent with every request. Primaries refuse a token that is older than the volume's (INV-FENCE).
    pub(super) token: Token,
    /// Whether a failed write may still take effect.
    pub(super) is_in_doubt: bool,
}

impl Ownership {
    pub(super) fn new(own: &rpc::Attachment) -> Self {
        let stage = own.handover();
        let state = if stage == Stage::Incoming {
            OwnershipState::Incoming
        } else {
            OwnershipState::Holding
        };
        Self { state, stage, token: Token(own.token), is_in_doubt: false }
    }

    /// Whether a write must wait. A destination has the source's token, so no primary would refuse the write.
    pub(super) fn needs_claim(self) -> bool {
        matches!(self.state, OwnershipState::Incoming | OwnershipState::Claiming)
    }

    pub(super) fn step(&mut self, input: Input<'_>) -> OwnershipState {
        use OwnershipState::{Claiming, Draining, Ended, Holding, Incoming};
        match input {
            Input::WriteInDoubt => self.is_in_doubt = true,
            Input::Answer(call, own) => self.learn(call, own),
            Input::Write | Input::OfferDrain | Input::Fenced => {}
        }
        let has_lock = self.stage != Stage::Incoming;
        self.state = match (self.state, input) {
            (_, Input::Fenced) => Ended,
            (Incoming, Input::Write) => Claiming,
            // The source has ended before the first write, so there is nothing to claim.
            (Incoming, Input::Answer(..)) if has_lock => Holding,
            // A watch may report the lock earlier, but the leader snapshots the volume before it answers the claim.
            (Claiming, Input::Answer(Call::Claim, own)) if has_lock && own.ready => Holding,
            // The next migration can start while an unanswered claim keeps the session in `Claiming`.
            (Holding | Claiming, Input::OfferDrain) if self.stage == Stage::Claimed => Draining,
            (state, _) => state,
        };
        self.state
    }

    fn learn(&mut self, call: Call, own: &rpc::Attachment) {
        // The leader passes each new token to the remaining attachments. A check ignores a token older than the one it asked for.
        if !matches!(call, Call::Check(wanted) if Token(own.token) < wanted) {
            self.token = self.token.max(Token(own.token));
        }
        // An attachment never returns to `Incoming`, so an answer with that stage is stale or changes nothing. A
        // destination stays `Incoming` until it is `ready`, because until then some primary may still accept the source's
        // writes.
        if own.handover() != Stage::Incoming && (own.ready || self.stage != Stage::Incoming) {
            self.stage = own.handover();
        }
    }

    pub(super) fn end(&mut self, exit: Exit) -> Release {
        let has_destination = matches!(self.stage, Stage::Outgoing | Stage::Claimed);
        match (std::mem::replace(&mut self.state, OwnershipState::Ended), exit) {
            // This also completes a detach that was interrupted after the session had ended.
            (_, Exit::Abandon { is_writer }) => Release::Detach { force: is_writer },
            (OwnershipState::Ended, _) | (_, Exit::Leave) => Release::Nothing,
            (_, Exit::Flushed) if has_destination => {
                Release::HandOver { needs_fence: self.is_in_doubt }
            }
            // The next exclusive writer raises the token, which fences any write that is still in flight.
            (_, Exit::Flushed | Exit::Unflushed) => Release::Detach { force: false },
        }
    }
}
