//! The replication protocol for one segment replica, as a pure state machine. [`Replica::step`] takes the
//! time and an event, and emits effects. Rule numbers refer to docs/internals/protocol.md.
//!
//! ```text
//!                     record names it primary of a newer epoch, in this run
//!            ┌───────────────────────────────────────────────────────────┐
//!            │                                                           ▼
//!   Idle ◄──►│Following ── newer epoch, other primary ◄── Leading{Asking ─► Fetching ─► Settling ─► Serving}
//!            └── (record, or a message of a newer epoch)
//! ```
//!
//! `Asking`, `Fetching` and `Settling` are the activation: no write is accepted and no read answered
//! before the first entry of the epoch is on every member.
//!
//! [`Replica`] owns the state and changes roles. It passes each event to a handler, which borrows only the state that
//! its job needs.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod activation;
mod allocation;
mod applied;
mod catchup;
mod client_lease;
mod coding;
mod early;
mod event;
mod flow;
mod following;
mod incoming;
mod inheritance;
mod lease;
mod log;
mod quiescence;
mod recovery;
mod replicated_log;
mod requests;
mod roles;
pub(crate) mod room;
mod serving;
mod time;

#[cfg(test)]
mod tests;

use tidewater_proto::{
    entry::Entry,
    erasure::BaseState,
    ids::{BaseId, Epoch, Position, ReplicaId, Revision, RunId, SegmentId, Sequence, Token},
    peer::{Past, Room},
    record::{CopyReport, Durability, SegmentRecord},
};

use self::{
    activation::Activation, early::EarlyRequest, following::Following, incoming::IncomingTransfer,
    lease::Granter, replicated_log::ReplicatedLog, serving::Serving,
};
pub use self::{
    coding::{CodingEffect, CodingEvent},
    event::{Effect, Event, FreezePoint, Persist, Reason, RequestId},
    time::{Time, Timing},
};
pub(crate) use self::{event::Mark, flow::entry_bytes};

/// A replica's state as recovered from disk.
#[derive(Clone, Debug)]
pub struct Restored<P> {
    /// The replica's id.
    pub id: ReplicaId,
    /// The segment that it replicates.
    pub segment: SegmentId,
    /// Highest promised epoch. Older epochs are rejected.
    pub promised: Epoch,
    /// Highest durable fencing token.
    pub token: Token,
    /// The checkpoint: all entries up to this position are destaged.
    pub base: Position,
    /// Operations applied as of `base`.
    pub applied: Past,
    /// Entries above `base`.
    pub entries: Vec<Entry<P>>,
    /// Whether `entries` were salvaged into memory and must be journaled again.
    pub salvaged: bool,
    /// Highest commit point found on disk: a lower bound.
    pub commit: Sequence,
    /// If a transfer was interrupted, the sequence up to which the replica has data.
    pub copying: Option<Sequence>,
    /// Inclusive ranges of lost chunks, which must be transferred even if unchanged.
    pub lacks: Vec<(u32, u32)>,
}

impl<P> Restored<P> {
    /// The state of a newly created replica.
    pub fn empty(id: ReplicaId, segment: SegmentId) -> Self {
        Self {
            id,
            segment,
            promised: Epoch(0),
            token: Token(0),
            base: Position::default(),
            applied: Past::default(),
            entries: Vec::new(),
            salvaged: false,
            commit: Sequence(0),
            copying: None,
            lacks: Vec::new(),
        }
    }
}

/// A replica's role in its segment.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role<P> {
    /// Not in the replica set, or named primary for a different process run.
    Idle,
    /// A member or learner that follows a primary.
    Following(Following),
    /// A primary that is collecting the members' logs.
    Activating(Activation),
    /// A primary that replicates its log. It serves clients once its first entry commits.
    Serving(Box<Serving<P>>),
}

impl<P> Role<P> {
    fn serving(&self) -> Option<&Serving<P>> {
        if let Self::Serving(serving) = self { Some(serving) } else { None }
    }
}

/// The replication state machine for one replica. `P` is the payload type of writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica<P> {
    run: RunId,
    timing: Timing,
    /// The newest segment record received. A primary always has one.
    record: Option<RecordView>,
    log: ReplicatedLog<P>,
    /// The local server's allowance for new chunks.
    room: Room,
    granter: Granter,
    incoming: IncomingTransfer,
    role: Role<P>,
    /// Requests waiting for their epoch to become active, oldest first.
    early: Vec<EarlyRequest<P>>,
    /// The number of the last lease request from an earlier term as primary.
    lease_numbers: u64,
}

/// The fields of a segment record that the protocol uses. A separate type keeps the replica state small and
/// hashable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RecordView {
    revision: Revision,
    epoch: Epoch,
    token: Token,
    primary: ReplicaId,
    primary_run: RunId,
    members: Vec<ReplicaId>,
    learners: Vec<ReplicaId>,
    /// Learners on slow servers, which commits never wait for.
    aside: Vec<ReplicaId>,
    floor: usize,
    replicas: usize,
    durability: Durability,
    active: Option<(Epoch, Token)>,
    /// The set is below its floor, and refuses requests (rule 11).
    is_recovering: bool,
    /// The newest snapshot that includes the segment.
    snapshot: Option<u64>,
    /// The bases that `Code` entries may name, each with the epoch in which it was built.
    ready_bases: Vec<(BaseId, Epoch)>,
    route: tidewater_proto::record::Route,
}

impl From<&SegmentRecord> for RecordView {
    fn from(r: &SegmentRecord) -> Self {
        let ready = r.coding.bases.iter().filter(|base| base.state == BaseState::Ready);
        Self {
            revision: r.revision,
            epoch: r.epoch,
            token: r.token,
            primary: r.primary,
            primary_run: r.primary_run,
            members: r.members.iter().map(|m| m.replica).collect(),
            learners: r.learners.iter().map(|m| m.replica).collect(),
            aside: r.aside.clone(),
            floor: r.floor.into(),
            replicas: r.replicas.into(),
            durability: r.durability,
            active: r.active,
            is_recovering: r.is_recovering(),
            snapshot: r.snapshots.live.last().copied(),
            ready_bases: ready.map(|base| (base.id, base.epoch)).collect(),
            route: r.into(),
        }
    }
}

impl<P: Clone> Replica<P> {
    /// Restores a replica and returns the effects that apply its committed entries.
    ///
    /// The replica is idle until a record or a primary's message arrives. It answers an activation only after
    /// any lease granted before the restart has expired.
    pub fn restore(
        mut found: Restored<P>,
        run: RunId,
        timing: Timing,
        now: Time,
    ) -> (Self, Vec<Effect<P>>) {
        let incoming = IncomingTransfer::new(found.copying, std::mem::take(&mut found.lacks));
        let mut out = Vec::new();
        let log = ReplicatedLog::restore(found, &mut out);
        // Lease grants are not persisted. A grant from before the restart may still be valid, so wait one lease period
        // before granting again.
        let never_promised = log.promised == Epoch(0);
        let blocked_until = if never_promised { now } else { now.after(timing.lease) };
        let replica = Self {
            run,
            timing,
            record: None,
            log,
            room: Room::ANY,
            granter: Granter::new(blocked_until),
            incoming,
            role: Role::Idle,
            early: Vec::new(),
            lease_numbers: 0,
        };
        (replica, out)
    }

    /// Handles one event and appends its effects to `out`. Events that do not apply to the current state are
    /// ignored.
    pub fn step(&mut self, now: Time, event: Event<P>, out: &mut Vec<Effect<P>>) {
        match event {
            Event::Configure(record) => self.configure(now, &record, out),
            Event::Message(envelope) => self.receive(now, envelope, out),
            Event::Persisted(count) => self.persisted(now, count, out),
            Event::Request { id, request, fresh } => {
                self.hold_or_serve(EarlyRequest { id, request, fresh, arrived: now }, out);
            }
            Event::Room(room) => self.take_room(now, room, out),
            Event::Compared { id, equal } => {
                self.if_serving(now, out, |s| s.request_handler().compared(id, equal));
            }
            Event::Connected(peer) => self.connected(now, peer, out),
            Event::Refused(peer) => self.refused(now, peer),
            Event::Tick => self.tick(now, out),
            Event::StoodStill => self.stood_still(now),
            Event::Saturated { peer, progress_at } => self.saturated(peer, progress_at),
            Event::Destaged(checkpoint) => {
                flow::destaged(&mut self.log, self.role.serving(), checkpoint);
            }
            Event::Turn { learner } => self.if_serving(now, out, |s| s.turn(learner)),
            Event::CopyPlan { learner, chunks } => {
                self.if_serving(now, out, |s| s.transfer_handler().begin(learner, chunks));
            }
            Event::CopyRead { learner, copy, chunk, changed, image } => {
                self.if_serving(now, out, |s| {
                    if s.transfer_handler().send_image(learner, copy, (chunk, changed, image)) {
                        s.progress();
                    }
                });
            }
            Event::CopyUnread { learner, copy, chunk } => {
                self.if_serving(now, out, |s| {
                    s.transfer_handler().requeue(now, learner, copy, chunk);
                });
            }
            Event::ChunkTaken { copy, chunk } => {
                self.incoming_handler(out).chunk_taken(copy, chunk);
            }
            Event::CopyEnded(at) => self.incoming_handler(out).end_persisted(at),
            Event::Coding(event) => self.coding_event(now, event, out),
            Event::Inherit(chunks) => {
                self.if_serving(now, out, |s| s.request_handler().inherit(chunks));
            }
        }
        // Any event can activate an epoch or pass a deadline, so early requests are examined after each.
        self.release_early(now, out);
        self.assert_invariants();
    }

    /// Runs after every event, also in release builds, and so must take constant time.
    fn assert_invariants(&self) {
        self.log.assert_invariants();
        let epoch = match &self.role {
            Role::Idle | Role::Following(_) => return,
            Role::Activating(activation) => activation.epoch,
            Role::Serving(serving) => {
                assert!(!self.is_being_filled(), "INV-ACK: an incomplete replica never serves");
                serving.epoch
            }
        };
        assert_eq!(epoch, self.log.promised, "INV-EPOCH: a newer epoch makes a primary step down");
    }

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.log.id
    }

    /// The segment that this replica belongs to.
    pub fn segment(&self) -> SegmentId {
        self.log.segment
    }

    /// The last committed entry.
    pub fn committed(&self) -> Position {
        self.log.committed()
    }

    /// The checkpoint that a destage round starting now must store with the chunks.
    pub fn freeze_point(&self) -> FreezePoint {
        self.log.freeze_point()
    }

    /// Whether the replica is incomplete and needs a chunk transfer from a primary.
    pub fn is_being_filled(&self) -> bool {
        self.incoming.have.is_some()
    }

    /// Highest sequence known to be committed.
    pub fn commit_point(&self) -> Sequence {
        self.log.commit
    }

    /// The last entry of the log.
    pub fn last(&self) -> Position {
        self.log.entries.last()
    }

    /// The epoch served as primary, if any.
    pub fn serves(&self) -> Option<Epoch> {
        match &self.role {
            Role::Serving(s) if s.is_active(self.log.commit) => Some(s.epoch),
            Role::Serving(_) | Role::Idle | Role::Following(_) | Role::Activating(_) => None,
        }
    }

    /// The first epoch of this active primary's uninterrupted term. No log entry is lost within a term.
    pub(crate) fn term(&self) -> Option<Epoch> {
        match &self.role {
            Role::Serving(s) if s.is_active(self.log.commit) => Some(s.since),
            Role::Serving(_) | Role::Idle | Role::Following(_) | Role::Activating(_) => None,
        }
    }

    /// The epoch and token that a request to this primary must carry.
    pub(crate) fn credentials(&self) -> Option<(Epoch, Token)> {
        let Role::Serving(s) = &self.role else { return None };
        Some((s.epoch, s.token))
    }

    /// Whether this replica can serve reads: it is the active primary, has a lease from every other
    /// member, and is not recovering.
    pub fn answers_reads(&self, now: Time) -> bool {
        match &self.role {
            Role::Serving(s) => {
                s.is_active(self.log.commit) && s.has_lease(now) && !self.is_recovering()
            }
            Role::Idle | Role::Following(_) | Role::Activating(_) => false,
        }
    }

    /// Whether this replica is the primary, including during activation.
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Serving(_) | Role::Activating(_))
    }

    /// Highest epoch that this replica has promised.
    pub fn promised(&self) -> Epoch {
        self.log.promised
    }

    /// Describes this replica for a restored metadata cluster. `record` is the newest record received since
    /// start-up. Includes state that is not yet durable, because other replicas may have seen it.
    pub fn report(&self, record: Option<SegmentRecord>) -> CopyReport {
        let recorded = self.record.as_ref().map_or(Token(0), |record| record.token);
        CopyReport {
            segment: self.log.segment,
            replica: self.log.id,
            epoch: self.log.promised,
            token: self.log.token_durable.max(recorded),
            last: self.log.entries.last(),
            copying: self.incoming.have.is_some(),
            lost: false,
            record,
        }
    }

    /// The entries that the log retains, oldest first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry<P>> {
        self.log.entries.above(self.log.entries.start().sequence)
    }

    /// Entries not known to be committed, oldest first.
    pub fn uncommitted(&self) -> impl Iterator<Item = &Entry<P>> {
        self.log.uncommitted()
    }

    /// The position of a write that has been sequenced but not yet answered.
    pub(crate) fn position_of(&self, id: RequestId) -> Option<Position> {
        self.log.waiters.iter().rfind(|waiter| waiter.id == id).map(|waiter| waiter.at)
    }

    /// The other members and learners that this primary communicates with. Empty for a non-primary.
    pub fn peers(&self) -> Vec<ReplicaId> {
        match &self.role {
            Role::Serving(s) => s.peers.keys().copied().collect(),
            Role::Activating(a) => a.others().collect(),
            Role::Idle | Role::Following(_) => Vec::new(),
        }
    }

    /// The members for which this primary has been waiting for half the failure timeout.
    pub(crate) fn late_members(&self, now: Time) -> Vec<ReplicaId> {
        match &self.role {
            Role::Serving(s) => s.late_members(&self.timing, now),
            Role::Activating(a) => a.late_members(&self.timing, now),
            Role::Idle | Role::Following(_) => Vec::new(),
        }
    }

    /// Applies a record that differs from the current one only in its snapshots. Skips the lease requests and probes of
    /// [`Event::Configure`], because a snapshot changes every record of a volume while writes are held. Returns false,
    /// and does nothing, if the record has other changes.
    pub(crate) fn configure_snapshots(
        &mut self,
        record: &SegmentRecord,
        out: &mut Vec<Effect<P>>,
    ) -> bool {
        let Some(known) = &self.record else { return false };
        let revision = known.revision;
        let snapshot = known.snapshot;
        let is_same = *known == RecordView { revision, snapshot, ..record.into() };
        if is_same && record.revision > revision {
            self.take_record(record, out);
        }
        is_same
    }

    /// Shuts the replica down. The returned effects fail all pending requests.
    pub fn end(mut self) -> Vec<Effect<P>> {
        let mut out = Vec::new();
        self.step_down(&mut out);
        self.log.fail_waiters(Sequence(0), &mut out);
        self.refuse_early(&mut out);
        out
    }
}
