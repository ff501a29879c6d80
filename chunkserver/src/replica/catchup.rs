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
    peer::FromPrimary,
};

use super::{
    Effect, Time,
    flow::FlowHandler,
    replicated_log::ReplicatedLog,
    serving::{Part, Peer, Serving},
};

/// Maximum unacknowledged chunks per transfer.
const WINDOW: usize = 4;

/// A learner's state: the sequence up to which it has data, and inclusive ranges of chunks that it has lost.
pub(super) type LearnerState = (Sequence, Vec<(u32, u32)>);

pub(super) fn is_among(chunks: &[(u32, u32)], chunk: u32) -> bool {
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

/// Runs a serving primary's transfers. It only reads the log, and so can neither commit nor drop an entry.
pub(super) struct OutgoingTransferHandler<'a, P> {
    pub(super) serving: &'a mut Serving<P>,
    pub(super) log: &'a ReplicatedLog<P>,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> OutgoingTransferHandler<'_, P> {
    fn flow_handler(&mut self) -> FlowHandler<'_, P> {
        FlowHandler { serving: self.serving, log: self.log, out: self.out }
    }

    fn copy_mut(&mut self, learner: ReplicaId, id: CopyId) -> Option<&mut OutgoingTransfer> {
        match &mut self.serving.peers.get_mut(&learner)?.part {
            Part::Copies(copy) if copy.id == id => Some(copy),
            Part::Copies(_) | Part::Member | Part::Probed | Part::Follows => None,
        }
    }

    /// Whether a different transfer has superseded `copy`, making the learner's message about it stale.
    pub(super) fn is_superseded(&self, learner: ReplicaId, copy: CopyId) -> bool {
        let part = self.serving.peers.get(&learner).map(|peer| &peer.part);
        matches!(part, Some(Part::Copies(current)) if current.id != copy)
    }

    /// Replaces a running transfer with one that starts at the commit point.
    pub(super) fn restart(&mut self, learner: ReplicaId) {
        if let Some(Peer { part: Part::Copies(copy), .. }) = self.serving.peers.get_mut(&learner) {
            let own = (copy.have, copy.missing.clone());
            self.plan(learner, own);
        }
    }

    /// Asks the driver for the list of chunks, with which the transfer then begins.
    pub(super) fn plan(&mut self, learner: ReplicaId, own: LearnerState) {
        let commit = self.log.commit;
        let is_active = self.serving.is_active(commit);
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        assert!(peer.part != Part::Member, "INV-LOG: a transfer never resets a member's log");
        if !is_active || peer.aside {
            // Defer until the next probe. Before activation the learner may know a higher commit point than
            // this primary, and a transfer to a slow server would slow it further.
            peer.part = Part::Probed;
            return;
        }
        self.serving.copies = CopyId::after(self.serving.copies, self.serving.since);
        peer.received = Sequence(0);
        peer.durable = Sequence(0);
        peer.flow.broken();
        peer.part = Part::Copies(OutgoingTransfer::new(self.serving.copies, own, commit));
        self.out.push(Effect::PlanCopy { learner });
    }

    /// Resends the entries after `last`, which the learner had no room for, and then the end of the transfer.
    /// Restarts the transfer if the log no longer has them.
    pub(super) fn resend_entries(
        &mut self,
        (learner, id): (ReplicaId, CopyId),
        own: LearnerState,
        last: Position,
    ) {
        let known = self.log.entries.position(last.sequence) == Some(last);
        let Some(copy) = self.copy_mut(learner, id) else { return };
        copy.ending = None;
        copy.lacks = Some(last.sequence);
        if !known {
            self.plan(learner, own);
            return;
        }
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        peer.flow.again();
        peer.sent = last.sequence;
        peer.stall();
        self.progress(learner);
    }

    /// Begins a planned transfer. `chunks` lists each allocated chunk with the sequence of its last change.
    pub(super) fn begin(&mut self, learner: ReplicaId, chunks: Vec<(u32, Sequence)>) {
        let commit = self.log.commit;
        let at = self.log.committed();
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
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
        let message = FromPrimary::CopyBegin { copy: id, at, have, live, follow };
        self.out.push(self.log.message(learner, message));
        self.progress(learner);
    }

    /// Advances all outgoing transfers.
    pub(super) fn progress_all(&mut self) {
        let copies = self.serving.peers.iter().filter(|(_, p)| matches!(p.part, Part::Copies(_)));
        let learners: Vec<_> = copies.map(|(&learner, _)| learner).collect();
        for learner in learners {
            self.progress(learner);
        }
    }

    /// Sends committed entries, then asks the rate limiter for a turn to read the next chunk. Ends the transfer if no
    /// chunk is left.
    fn progress(&mut self, learner: ReplicaId) {
        self.flow_handler().push(learner);
        let at = self.log.committed();
        let applied = &self.log.applied;
        // Wait for activation: a transfer of the previous epoch may have sent payload-free entries beyond the
        // current commit point.
        let may_end = self.serving.is_active(self.log.commit);
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        let acknowledged = peer.acknowledged();
        let Part::Copies(copy) = &mut peer.part else { return };
        // Until the learner accepts entries again, sending the end would only trigger another resend.
        let has_room = copy.lacks.is_none_or(|at| acknowledged > at || peer.sent <= at);
        // The next image, or the end of the transfer, must wait until all the entries that it covers have been sent.
        let lags = peer.sent < copy.cap;
        if !copy.begun || copy.reading.is_some() || copy.ending.is_some() || lags {
            return;
        }
        if !copy.queue.is_empty() {
            if copy.untaken.len() < WINDOW && peer.flow.wants_turn() {
                self.out.push(Effect::AwaitTurn { learner });
            }
        } else if copy.untaken.is_empty() && may_end && has_room {
            copy.ending = Some(at);
            let message = FromPrimary::CopyEnd { copy: copy.id, at, applied: applied.save() };
            self.out.push(self.log.message(learner, message));
        }
    }

    /// Reads the next chunk after the rate limiter has granted a turn.
    pub(super) fn read_next(&mut self, learner: ReplicaId) {
        self.flow_handler().push(learner);
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        let Part::Copies(copy) = &mut peer.part else { return };
        // If the learner lags, its next acknowledgement resumes the transfer.
        if !copy.begun || copy.reading.is_some() || peer.sent < copy.cap {
            return;
        }
        if let Some(chunk) = copy.pop() {
            assert!(copy.cap <= self.log.commit, "INV-LOG: an image has only committed entries");
            copy.reading = Some(chunk);
            copy.untaken.insert(chunk);
            let since = copy.unread.get(&chunk).copied();
            self.out.push(Effect::ReadChunk { learner, copy: copy.id, chunk, since });
        }
    }

    /// Sends the image of a chunk. Returns false if its transfer no longer waits for that read.
    pub(super) fn send_image(
        &mut self,
        learner: ReplicaId,
        id: CopyId,
        (chunk, changed, image): (u32, Sequence, Option<P>),
    ) -> bool {
        let Some(copy) = self.copy_mut(learner, id).filter(|c| c.reading == Some(chunk)) else {
            return false;
        };
        copy.reading = None;
        let at = copy.cap;
        let message = FromPrimary::CopyChunk { copy: id, chunk, changed, at, image };
        self.out.push(self.log.message(learner, message));
        true
    }

    /// Requeues an unreadable chunk. The transfer resumes on the next tick, which avoids a tight retry loop.
    pub(super) fn requeue(&mut self, now: Time, learner: ReplicaId, id: CopyId, chunk: u32) {
        if let Some(copy) = self.copy_mut(learner, id).filter(|c| c.reading == Some(chunk)) {
            copy.reading = None;
            copy.untaken.remove(&chunk);
            copy.queue.insert(chunk);
            copy.unread.entry(chunk).or_insert(now);
        }
    }

    pub(super) fn image_taken(&mut self, learner: ReplicaId, id: CopyId, chunk: u32) {
        let Some(copy) = self.copy_mut(learner, id) else { return };
        if copy.untaken.remove(&chunk)
            && let Some(peer) = self.serving.peers.get_mut(&learner)
        {
            peer.image_stored();
        }
        self.progress(learner);
    }

    /// Switches a learner to log replication after it reports its transfer complete as of `at`. Returns false if
    /// the report concerns another transfer.
    pub(super) fn complete(&mut self, learner: ReplicaId, id: CopyId, at: Position) -> bool {
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return false };
        if !matches!(&peer.part, Part::Copies(copy) if copy.id == id) {
            return false;
        }
        peer.part = Part::Follows;
        // Later entries use another connection, and could overtake the transfer's entries that are still in flight.
        // Sending therefore resumes after the last entry that the learner is known to have.
        peer.sent = peer.sent.min(peer.acknowledged().max(at.sequence));
        peer.flow.again_at_once();
        let sent = peer.sent;
        let commit = self.log.commit;
        let last = self.log.entries.position(sent).unwrap_or(at);
        let probe = FromPrimary::Commit { last, commit, copy: CopyId::NONE };
        self.out.push(self.log.message(learner, probe));
        self.flow_handler().push(learner);
        true
    }
}
