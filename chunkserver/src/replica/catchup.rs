//! Chunk transfer to a learner that is too far behind to catch up from the log (rule 8). The primary sends
//! images of the changed chunks alongside new log entries. Message and type names call a transfer a "copy".
//!
//! Each chunk is read once. Until then, writes to it are sent without payload, because the image will include
//! them. Later writes are sent in full and applied over the image. The learner therefore never buffers writes
//! to a chunk that it does not have.
//!
//! This requires two restrictions. Only committed entries are sent, because an image cannot be rolled back.
//! And entries committed during a chunk read are held until the image is sent, so that the learner is never
//! ahead of the image. The hold is short because the rate limiter is awaited before the read.
//!
//! A transfer carries no `Copy` entry, because the learner's image of its source may be absent or newer (INV-COPY).
//! The primary sequences no `Copy` during a transfer. If an earlier `Copy` commits meanwhile, the transfer restarts.
//!
//! An interrupted transfer restarts while its reads and messages may still be in flight. All of these carry a
//! [`CopyId`], and neither side accepts data from another transfer.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    entry::{Change, Entry},
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::{FromPrimary, Past, ToPrimary},
};

use super::{
    Effect, Replica, Role, Time,
    serving::{Part, Peer},
};

/// Maximum unacknowledged chunks per transfer.
const WINDOW: usize = 4;
/// An upper bound for sequences from a peer. A log that restarted above this bound could overflow.
const SEQUENCE_MAX: Sequence = Sequence(1 << 62);

/// A learner's state: the sequence up to which it has data, and inclusive ranges of chunks that it has lost.
pub(super) type LearnerState = (Sequence, Vec<(u32, u32)>);

fn is_among(chunks: &[(u32, u32)], chunk: u32) -> bool {
    chunks.iter().any(|(first, last)| (*first..=*last).contains(&chunk))
}

/// The primary's state for one outgoing transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OutgoingTransfer {
    id: CopyId,
    /// The learner has the data up to this sequence.
    have: Sequence,
    /// Inclusive ranges of chunks to send even if unchanged since `have`.
    missing: Vec<(u32, u32)>,
    begun: bool,
    /// Chunks still to be read.
    queue: BTreeSet<u32>,
    /// Round-robin cursor into `queue`, so that an unreadable chunk does not block the others.
    next: u32,
    reading: Option<u32>,
    /// Unreadable chunks, with the time of their first failure.
    unread: BTreeMap<u32, Time>,
    untaken: BTreeSet<u32>,
    /// Highest commit point that may be sent to the learner. Frozen during a chunk read.
    cap: Sequence,
    ending: Option<Position>,
    /// The learner had no room for the entries after this sequence.
    lacks: Option<Sequence>,
}

impl OutgoingTransfer {
    fn new(id: CopyId, (have, missing): LearnerState, commit: Sequence) -> Self {
        Self { id, have, missing, cap: commit, ..Self::default() }
    }

    pub(super) fn id(&self) -> CopyId {
        self.id
    }

    pub(super) fn begun(&self) -> bool {
        self.begun
    }

    pub(super) fn cap(&self) -> Sequence {
        self.cap
    }

    /// Returns the highest sequence that may be sent, advancing it to `commit` unless a chunk is being read.
    pub(super) fn reach(&mut self, commit: Sequence) -> Sequence {
        if self.reading.is_none() {
            self.cap = commit;
        }
        self.cap
    }

    /// Prepares an entry for the learner. A write becomes a no-op if images still to be sent include it.
    pub(super) fn as_sent<P: Clone>(&self, entry: &Entry<P>) -> Entry<P> {
        let shown = |chunk: u32| self.queue.contains(&chunk) || self.reading == Some(chunk);
        match &entry.change {
            Change::Write { extent, .. } if extent.chunks().all(shown) => Entry {
                position: entry.position,
                token: entry.token,
                op: None,
                lowest_open: 0,
                change: Change::Activate,
            },
            Change::Write { .. }
            | Change::Zero { .. }
            | Change::Code { .. }
            | Change::Inherit { .. }
            | Change::Activate => entry.clone(),
            Change::Copy { .. } => unreachable!("INV-COPY: a transfer carries no `Copy` entry"),
        }
    }

    pub(super) fn peek(&self) -> Option<u32> {
        self.queue.range(self.next..).next().or_else(|| self.queue.first()).copied()
    }

    fn pop(&mut self) -> Option<u32> {
        let chunk = self.peek()?;
        self.queue.remove(&chunk);
        self.next = chunk + 1;
        Some(chunk)
    }
}

impl<P: Clone> Replica<P> {
    fn peer_mut(&mut self, replica: ReplicaId) -> Option<&mut Peer> {
        match &mut self.role {
            Role::Serving(s) => s.peers.get_mut(&replica),
            Role::Idle | Role::Following(_) | Role::Activating(_) => None,
        }
    }

    fn copy_mut(&mut self, learner: ReplicaId, id: CopyId) -> Option<&mut OutgoingTransfer> {
        match &mut self.peer_mut(learner)?.part {
            Part::Copies(copy) if copy.id == id => Some(copy),
            Part::Copies(_) | Part::Member | Part::Probed | Part::Follows => None,
        }
    }

    /// Whether a different transfer has superseded `copy`, making the learner's message about it stale.
    pub(super) fn copies_other(&self, learner: ReplicaId, copy: CopyId) -> bool {
        let Role::Serving(s) = &self.role else { return false };
        let part = s.peers.get(&learner).map(|peer| &peer.part);
        matches!(part, Some(Part::Copies(current)) if current.id != copy)
    }

    /// Requests the log position of every learner whose state is unknown.
    pub(super) fn probe_learners(&mut self, out: &mut Vec<Effect<P>>) {
        let last = self.log.last();
        let commit = self.commit;
        let Role::Serving(s) = &self.role else { return };
        let probed = s.peers.iter().filter(|(_, p)| matches!(p.part, Part::Probed));
        for (&learner, _) in probed {
            self.send(learner, FromPrimary::Commit { last, commit, copy: CopyId::NONE }, out);
        }
    }

    /// Probes a learner again after the entries it needs were dropped from the log.
    pub(super) fn probe_again(&mut self, learner: ReplicaId, out: &mut Vec<Effect<P>>) {
        if let Some(peer) = self.peer_mut(learner).filter(|p| !matches!(p.part, Part::Member)) {
            peer.part = Part::Probed;
            self.probe_learners(out);
        }
    }

    /// Starts a transfer to a learner. A member that needs a transfer is reported as damaged instead.
    pub(super) fn start_copy(
        &mut self,
        now: Time,
        learner: ReplicaId,
        own: LearnerState,
        out: &mut Vec<Effect<P>>,
    ) {
        if self.peer_mut(learner).is_some_and(|peer| matches!(peer.part, Part::Member)) {
            self.propose_lost(now, learner, true, out);
        } else {
            self.plan_transfer(learner, own, out);
        }
    }

    /// Replaces a running transfer with one that starts at the commit point.
    pub(super) fn restart_transfer(&mut self, learner: ReplicaId, out: &mut Vec<Effect<P>>) {
        if let Some(Peer { part: Part::Copies(copy), .. }) = self.peer_mut(learner) {
            let own = (copy.have, copy.missing.clone());
            self.plan_transfer(learner, own, out);
        }
    }

    fn plan_transfer(&mut self, learner: ReplicaId, own: LearnerState, out: &mut Vec<Effect<P>>) {
        let commit = self.commit;
        let Role::Serving(s) = &mut self.role else { return };
        let is_active = s.is_active(commit);
        let Some(peer) = s.peers.get_mut(&learner) else { return };
        if !is_active || peer.aside {
            // Defer until the next probe. Before activation the learner may know a higher commit point than
            // this primary, and a transfer to a slow server would slow it further.
            peer.part = Part::Probed;
            return;
        }
        s.copies = CopyId::after(s.copies, s.since);
        peer.received = Sequence(0);
        peer.durable = Sequence(0);
        peer.flow.broken();
        peer.part = Part::Copies(OutgoingTransfer::new(s.copies, own, commit));
        out.push(Effect::PlanCopy { learner });
    }

    /// Resends the entries after `last`, which the learner had no room for, and then the end of the transfer.
    /// Restarts the transfer if the log no longer has them.
    pub(super) fn send_beside_copy(
        &mut self,
        now: Time,
        (learner, id): (ReplicaId, CopyId),
        own: LearnerState,
        last: Position,
        out: &mut Vec<Effect<P>>,
    ) {
        let known = self.log.position(last.sequence) == Some(last);
        let Some(copy) = self.copy_mut(learner, id) else { return };
        copy.ending = None;
        copy.lacks = Some(last.sequence);
        if !known {
            self.start_copy(now, learner, own, out);
            return;
        }
        let Some(peer) = self.peer_mut(learner) else { return };
        peer.flow.again();
        peer.sent = last.sequence;
        peer.stall();
        self.copy_progress(learner, out);
    }

    /// Handles an acknowledgement from an incomplete replica, which counts only for flow control. Starts a
    /// new transfer if none is running.
    pub(super) fn take_ack_of_filling(
        &mut self,
        now: Time,
        learner: ReplicaId,
        received: Sequence,
        have: Sequence,
        out: &mut Vec<Effect<P>>,
    ) {
        let Some(peer) = self.peer_mut(learner) else { return };
        match peer.part {
            Part::Copies(_) => {
                peer.flow.received(received);
                self.trim_log();
                self.serving_progress(now, out);
            }
            Part::Probed | Part::Follows | Part::Member => {
                // If the learner has also lost chunks, it rejects this transfer and lists them.
                self.start_copy(now, learner, (have, Vec::new()), out);
            }
        }
    }

    pub(super) fn copy_planned(
        &mut self,
        learner: ReplicaId,
        chunks: Vec<(u32, Sequence)>,
        out: &mut Vec<Effect<P>>,
    ) {
        let commit = self.commit;
        let at = self.committed();
        let Some(peer) = self.peer_mut(learner) else { return };
        let Part::Copies(copy) = &mut peer.part else { return };
        if copy.begun {
            return;
        }
        let id = copy.id;
        let have = copy.have;
        copy.begun = true;
        copy.cap = commit;
        let lacks = |(chunk, changed): &&(u32, Sequence)| {
            *changed > have || is_among(&copy.missing, *chunk)
        };
        copy.queue = chunks.iter().filter(lacks).map(|(c, _)| *c).collect();
        peer.sent = commit;
        peer.flow.near = true;
        let follow = copy.queue.iter().copied().collect();
        let live = chunks.into_iter().map(|(chunk, _)| chunk).collect();
        self.send(learner, FromPrimary::CopyBegin { copy: id, at, have, live, follow }, out);
        self.copy_progress(learner, out);
    }

    /// Advances all outgoing transfers.
    pub(super) fn copies_progress(&mut self, out: &mut Vec<Effect<P>>) {
        let Role::Serving(s) = &self.role else { return };
        let copies = s.peers.iter().filter(|(_, p)| matches!(p.part, Part::Copies(_)));
        let learners: Vec<_> = copies.map(|(&learner, _)| learner).collect();
        for learner in learners {
            self.copy_progress(learner, out);
        }
    }

    /// Sends committed entries, then requests a turn for the next chunk, or ends the transfer if none is
    /// left.
    pub(super) fn copy_progress(&mut self, learner: ReplicaId, out: &mut Vec<Effect<P>>) {
        self.push(learner, out);
        let at = self.committed();
        let applied = &self.applied;
        let Role::Serving(s) = &mut self.role else { return };
        // Wait for activation: a transfer of the previous epoch may have sent payload-free entries beyond the
        // current commit point.
        let may_end = s.is_active(self.commit);
        let Some(peer) = s.peers.get_mut(&learner) else { return };
        let acknowledged = peer.acknowledged();
        let Part::Copies(copy) = &mut peer.part else { return };
        // Until the learner accepts entries again, sending the end would only trigger another resend.
        let has_room = copy.lacks.is_none_or(|at| acknowledged > at || peer.sent <= at);
        // The learner must be sent all entries that the next image or the end covers.
        let lags = peer.sent < copy.cap;
        if !copy.begun || copy.reading.is_some() || copy.ending.is_some() || lags {
            return;
        }
        if !copy.queue.is_empty() {
            if copy.untaken.len() < WINDOW && peer.flow.wants_turn() {
                out.push(Effect::AwaitTurn { learner });
            }
        } else if copy.untaken.is_empty() && may_end && has_room {
            copy.ending = Some(at);
            let message = FromPrimary::CopyEnd { copy: copy.id, at, applied: applied.save() };
            self.send(learner, message, out);
        }
    }

    /// Reads the next chunk after the rate limiter has granted a turn.
    pub(super) fn copy_next(&mut self, learner: ReplicaId, out: &mut Vec<Effect<P>>) {
        self.push(learner, out);
        let Some(peer) = self.peer_mut(learner) else { return };
        let Part::Copies(copy) = &mut peer.part else { return };
        // If the learner lags, its next acknowledgement resumes the transfer.
        if !copy.begun || copy.reading.is_some() || peer.sent < copy.cap {
            return;
        }
        if let Some(chunk) = copy.pop() {
            copy.reading = Some(chunk);
            copy.untaken.insert(chunk);
            let since = copy.unread.get(&chunk).copied();
            out.push(Effect::ReadChunk { learner, copy: copy.id, chunk, since });
        }
    }

    pub(super) fn copy_read(
        &mut self,
        now: Time,
        learner: ReplicaId,
        id: CopyId,
        (chunk, changed, image): (u32, Sequence, Option<P>),
        out: &mut Vec<Effect<P>>,
    ) {
        let Some(copy) = self.copy_mut(learner, id).filter(|c| c.reading == Some(chunk)) else {
            return;
        };
        copy.reading = None;
        let at = copy.cap;
        self.send(learner, FromPrimary::CopyChunk { copy: id, chunk, changed, at, image }, out);
        self.serving_progress(now, out);
    }

    /// Requeues an unreadable chunk. The transfer resumes on the next tick, which avoids a tight retry loop.
    pub(super) fn copy_unread(&mut self, now: Time, learner: ReplicaId, id: CopyId, chunk: u32) {
        if let Some(copy) = self.copy_mut(learner, id).filter(|c| c.reading == Some(chunk)) {
            copy.reading = None;
            copy.untaken.remove(&chunk);
            copy.queue.insert(chunk);
            copy.unread.entry(chunk).or_insert(now);
        }
    }

    pub(super) fn copy_taken(
        &mut self,
        learner: ReplicaId,
        id: CopyId,
        chunk: u32,
        out: &mut Vec<Effect<P>>,
    ) {
        let Some(copy) = self.copy_mut(learner, id) else { return };
        if copy.untaken.remove(&chunk)
            && let Some(peer) = self.peer_mut(learner)
        {
            peer.image_stored();
        }
        self.copy_progress(learner, out);
    }

    /// Switches a learner to log replication after it reports its transfer complete as of `at`.
    pub(super) fn copy_completed(
        &mut self,
        now: Time,
        learner: ReplicaId,
        id: CopyId,
        at: Position,
        out: &mut Vec<Effect<P>>,
    ) {
        let Some(peer) = self.peer_mut(learner) else { return };
        if !matches!(&peer.part, Part::Copies(copy) if copy.id == id) {
            return;
        }
        peer.part = Part::Follows;
        // The next entries use another connection, and would overtake those in flight. They therefore start after
        // the last entry that the learner is known to have.
        peer.sent = peer.sent.min(peer.acknowledged().max(at.sequence));
        peer.flow.again_at_once();
        let sent = peer.sent;
        let commit = self.commit;
        let last = self.log.position(sent).unwrap_or(at);
        self.send(learner, FromPrimary::Commit { last, commit, copy: CopyId::NONE }, out);
        self.push(learner, out);
        self.ask_leases(now, out);
    }

    // Learner side.

    pub(super) fn begin_copy(
        &mut self,
        copy: CopyId,
        (at, have): (Position, Sequence),
        (live, follow): (Vec<u32>, Vec<u32>),
        out: &mut Vec<Effect<P>>,
    ) {
        let own_end = self.copying.unwrap_or(self.commit);
        // Transfer ids increase, so an id at or below the current one is stale or duplicated.
        if have > own_end || copy <= self.copy {
            return;
        }
        if at.epoch > self.promised || at.sequence > SEQUENCE_MAX {
            tracing::error!(replica = %self.id, segment = %self.segment, %at, "refusing a transfer that starts at an impossible position");
            self.refuse(copy, out);
            return;
        }
        if self.copy_ends {
            self.begin_missed = Some(copy);
            return;
        }
        if self.copying.is_none() && have < self.commit {
            // This replica is complete and further ahead than the primary assumes. The message may be stale,
            // and accepting it could move the replica backwards, so report the current position instead.
            self.refuse(copy, out);
            return;
        }
        let missed = |chunk: &u32| is_among(&self.lacks, *chunk) && !follow.contains(chunk);
        if live.iter().any(missed) {
            // The plan omits chunks that were lost locally, so list them for the primary.
            self.ask_again(copy, None, out);
            return;
        }
        let own = self.copying.is_none().then(|| self.freeze_point());
        self.fail_waiters(Sequence(0), out);
        self.log.reset(at);
        self.destaged = at;
        self.commit = at.sequence;
        self.durable = at.sequence;
        self.copying = Some(have);
        self.copy = copy;
        self.awaited = follow.iter().copied().collect();
        if let Role::Following(following) = &mut self.role {
            following.refused = false;
            following.matched = at.sequence;
            self.copied_from = Some(following.primary);
        }
        out.push(Effect::BeginCopy { at, have, live, follow, own });
    }

    pub(super) fn take_chunk(
        &mut self,
        copy: CopyId,
        (chunk, changed, at, image): (u32, Sequence, Sequence, Option<P>),
        out: &mut Vec<Effect<P>>,
    ) {
        let is_filled = self.is_filled_by(copy);
        if is_filled && self.commit <= at {
            out.push(Effect::TakeChunk { copy, chunk, changed, at, image });
            return;
        }
        // The image is older than the applied entries, or arrived before the start of its transfer.
        let is_lost = if is_filled { self.awaited.contains(&chunk) } else { copy != self.copy };
        if is_lost {
            self.ask_again(copy, None, out);
        }
    }

    /// Reports this replica's state after a transfer message was lost, because the primary would wait
    /// forever. Unlike a refusal, this is sent every time and even without free space.
    pub(super) fn ask_again(
        &mut self,
        copy: CopyId,
        behind: Option<Position>,
        out: &mut Vec<Effect<P>>,
    ) {
        // A missed transfer is requested once, after the previous transfer's end is durable.
        if self.begin_missed == Some(copy) {
            return;
        }
        let Role::Following(following) = &mut self.role else { return };
        following.refused = true;
        let primary = following.primary;
        self.report_state(primary, copy, behind, out);
    }

    /// Whether `copy` is the current incoming transfer and its end has not arrived.
    fn is_filled_by(&self, copy: CopyId) -> bool {
        self.copying.is_some() && self.copy == copy && !self.copy_ends
    }

    pub(super) fn chunk_taken(&mut self, copy: CopyId, chunk: u32, out: &mut Vec<Effect<P>>) {
        if !self.is_filled_by(copy) {
            return;
        }
        self.awaited.remove(&chunk);
        if let Some(primary) = self.copied_from {
            self.send(primary, ToPrimary::CopyTaken { copy, chunk }, out);
        }
    }

    pub(super) fn end_copy(
        &mut self,
        copy: CopyId,
        at: Position,
        applied: Past,
        out: &mut Vec<Effect<P>>,
    ) {
        let ended = copy == self.copy && !self.is_filled_by(copy);
        if ended {
            return;
        }
        if copy != self.copy || !self.awaited.is_empty() || self.commit > at.sequence {
            self.ask_again(copy, None, out);
            return;
        }
        if !self.log.agrees(at) {
            self.ask_again(copy, Some(self.log.last()), out);
            return;
        }
        self.advance_commit(at.sequence, out);
        self.applied = super::Applied::load(applied.clone(), at);
        self.copy_ends = true;
        out.push(Effect::EndCopy { at, applied });
    }

    pub(super) fn copy_ended(&mut self, at: Position, out: &mut Vec<Effect<P>>) {
        self.copy_ends = false;
        if self.copying.take().is_none() {
            return;
        }
        self.lacks.clear();
        // Drop the log up to here: some entries arrived without payload and must never be forwarded.
        self.destaged(at);
        if let Some(primary) = self.copied_from {
            self.send(primary, ToPrimary::CopyEnded { copy: self.copy, at }, out);
        }
        if let Some(missed) = self.begin_missed.take() {
            self.ask_again(missed, None, out);
        }
    }
}
