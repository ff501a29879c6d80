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
mod inheritance;
mod lease;
mod log;
mod quiescence;
mod recovery;
mod requests;
pub(crate) mod room;
mod serving;
mod time;

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use tidewater_proto::{
    entry::{Change, Entry},
    erasure::BaseState,
    ids::{
        BaseId, CopyId, Epoch, Position, ReplicaId, Revision, RunId, SegmentId, Sequence, Token,
    },
    peer::{Envelope, FromPrimary, Past, PeerMessage, Refusal, Reply, Room, ToPrimary},
    record::{CopyReport, Durability, SegmentRecord},
};

use self::{
    activation::Activation, applied::Applied, early::EarlyRequest, lease::Granter, log::Log,
    serving::Serving,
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

/// State of a follower that lasts as long as the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Following {
    /// The primary, learned from the record or from the epoch's first message.
    primary: ReplicaId,
    /// The log matches the primary's up to this sequence, and always up to the commit point. Later entries
    /// may be from an older epoch and are not acknowledged.
    matched: Sequence,
    /// A mismatch was reported and no message has matched since.
    refused: bool,
    /// An activation query is waiting for an answer.
    queried: bool,
    /// Number of a lease request that cannot be granted yet.
    asked: Option<u64>,
    /// The log's tail has been sent on the present connection.
    sent_tail: bool,
}

/// A sequenced write whose client is waiting for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Waiter {
    at: Position,
    id: RequestId,
}

/// A journal record that is not yet durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pending {
    Entry(Position),
    Promise(Epoch, Token),
}

/// The replication state machine for one replica. `P` is the payload type of writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica<P> {
    id: ReplicaId,
    segment: SegmentId,
    run: RunId,
    timing: Timing,
    /// The newest segment record received, if any.
    record: Option<RecordView>,
    /// Highest epoch seen. It must be durable before anything in that epoch is acknowledged.
    promised: Epoch,
    promised_durable: Epoch,
    token_durable: Token,
    log: Log<P>,
    /// All entries up to this position are destaged. The log may retain earlier ones for learners.
    destaged: Position,
    /// Entries up to this sequence are durable in the local journal.
    durable: Sequence,
    /// Highest sequence known to be committed.
    commit: Sequence,
    /// The local server's allowance for new chunks.
    room: Room,
    applied: Applied,
    granter: Granter,
    /// While the replica is incomplete and needs a transfer, the sequence up to which it has data.
    copying: Option<Sequence>,
    /// Inclusive ranges of lost chunks. Cleared when a transfer completes.
    lacks: Vec<(u32, u32)>,
    /// The latest incoming transfer since start-up, possibly finished.
    copy: CopyId,
    /// The transfer's sender, kept until it knows that the transfer is complete. Stored outside the role so
    /// that a stale record cannot clear it.
    copied_from: Option<ReplicaId>,
    /// The transfer's end is being persisted. No other transfer may start meanwhile, or the completion would
    /// be attributed to it.
    copy_ends: bool,
    /// A transfer whose start was ignored while `copy_ends` was set.
    begin_missed: Option<CopyId>,
    /// Chunks of the current transfer that are not yet durable.
    awaited: BTreeSet<u32>,
    role: Role<P>,
    waiters: VecDeque<Waiter>,
    /// Requests waiting for their epoch to become active, oldest first.
    early: Vec<EarlyRequest<P>>,
    persists: u64,
    pending: VecDeque<(u64, Pending)>,
    lease_numbers: u64,
    /// The last committed entry that may have freed a chunk. After a restart, that includes the checkpoint.
    freed: Sequence,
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
        found: Restored<P>,
        run: RunId,
        timing: Timing,
        now: Time,
    ) -> (Self, Vec<Effect<P>>) {
        let log = Log::new(found.base, found.entries);
        // An entry proves that its epoch has begun, even if a damaged journal has lost the promise.
        let promised = found.promised.max(log.last().epoch);
        // Grants are not stored. One from before the restart may still be valid, so new ones wait for a whole lease.
        let never_promised = promised == Epoch(0);
        let blocked_until = if never_promised { now } else { now.after(timing.lease) };
        let mut replica = Self {
            id: found.id,
            segment: found.segment,
            run,
            timing,
            record: None,
            promised,
            promised_durable: promised,
            token_durable: found.token,
            log,
            destaged: found.base,
            durable: Sequence(0),
            commit: found.base.sequence,
            room: Room::ANY,
            applied: Applied::load(found.applied, found.base),
            granter: Granter::new(blocked_until),
            copying: found.copying,
            lacks: found.lacks,
            copy: CopyId::NONE,
            copied_from: None,
            copy_ends: false,
            begin_missed: None,
            awaited: BTreeSet::new(),
            role: Role::Idle,
            waiters: VecDeque::new(),
            early: Vec::new(),
            persists: 0,
            pending: VecDeque::new(),
            lease_numbers: 0,
            freed: found.base.sequence,
        };
        let mut out = Vec::new();
        // Salvaged entries count as durable only once they have been written again.
        if found.salvaged {
            replica.durable = found.base.sequence;
            for entry in replica.entries().cloned().collect::<Vec<_>>() {
                replica.persist_entry(entry, &mut out);
            }
        } else {
            replica.durable = replica.log.last().sequence;
        }
        // Committing comes last, because it applies entries of the log that has just been restored.
        replica.advance_commit(found.commit, &mut out);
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
            Event::Compared { id, equal } => self.compared(now, id, equal, out),
            Event::Connected(peer) => self.connected(now, peer, out),
            Event::Refused(peer) => self.refused(now, peer),
            Event::Tick => self.tick(now, out),
            Event::StoodStill => self.stood_still(now),
            Event::Saturated { peer, progress_at } => self.saturated(peer, progress_at),
            Event::Destaged(checkpoint) => self.destaged(checkpoint),
            Event::Turn { learner } => self.turn(now, learner, out),
            Event::CopyPlan { learner, chunks } => self.copy_planned(learner, chunks, out),
            Event::CopyRead { learner, copy, chunk, changed, image } => {
                self.copy_read(now, learner, copy, (chunk, changed, image), out);
            }
            Event::CopyUnread { learner, copy, chunk } => {
                self.copy_unread(now, learner, copy, chunk);
            }
            Event::ChunkTaken { copy, chunk } => self.chunk_taken(copy, chunk, out),
            Event::CopyEnded(at) => self.copy_ended(at, out),
            Event::Coding(event) => self.coding_event(now, event, out),
            Event::Inherit(chunks) => self.inherit(now, chunks, out),
        }
        // Any event can activate an epoch or pass a deadline, so early requests are examined after each.
        self.release_early(now, out);
        self.assert_invariants();
    }

    /// Runs after every event, also in release builds, and so must take constant time. A message cannot trip it, because
    /// a peer's positions enter the log only after the checks in `adopt` and `begin_copy`.
    fn assert_invariants(&self) {
        let log_start = self.log.start();
        let last = self.log.last();
        assert!(
            log_start.sequence.max(self.destaged.sequence) <= self.commit,
            "INV-LOG: only committed entries are destaged or dropped from memory"
        );
        assert!(self.commit <= last.sequence, "INV-LOG: the log reaches the commit point");
        assert!(
            self.durable <= last.sequence,
            "INV-ACK: a dropped entry does not count as durable"
        );
        assert!(last.epoch <= self.promised, "INV-EPOCH: the epoch of every entry is promised");
        let epoch = match &self.role {
            Role::Idle | Role::Following(_) => return,
            Role::Activating(activation) => activation.epoch,
            Role::Serving(serving) => {
                assert!(self.copying.is_none(), "INV-ACK: an incomplete replica never serves");
                serving.epoch
            }
        };
        assert_eq!(epoch, self.promised, "INV-EPOCH: a newer epoch makes a primary step down");
    }

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The segment that this replica belongs to.
    pub fn segment(&self) -> SegmentId {
        self.segment
    }

    /// The last committed entry.
    pub fn committed(&self) -> Position {
        self.log.position(self.commit).unwrap_or(self.log.start())
    }

    /// The checkpoint that a destage round starting now must store with the chunks.
    pub fn freeze_point(&self) -> FreezePoint {
        let at = self.committed();
        let committed = self.commit.min(self.durable);
        FreezePoint { at, applied: self.applied.save(), committed }
    }

    /// Whether the replica is incomplete and needs a chunk transfer from a primary.
    pub fn is_being_filled(&self) -> bool {
        self.copying.is_some()
    }

    /// Highest sequence known to be committed.
    pub fn commit_point(&self) -> Sequence {
        self.commit
    }

    /// The last entry of the log.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// The epoch served as primary, if any.
    pub fn serves(&self) -> Option<Epoch> {
        match &self.role {
            Role::Serving(s) if s.is_active(self.commit) => Some(s.epoch),
            Role::Serving(_) | Role::Idle | Role::Following(_) | Role::Activating(_) => None,
        }
    }

    /// The first epoch of the active primary's uninterrupted term, during which it loses no entry.
    pub(crate) fn term(&self) -> Option<Epoch> {
        match &self.role {
            Role::Serving(s) if s.is_active(self.commit) => Some(s.since),
            Role::Serving(_) | Role::Idle | Role::Following(_) | Role::Activating(_) => None,
        }
    }

    /// The epoch and token that a request to this primary must carry.
    pub(crate) fn credentials(&self) -> Option<(Epoch, Token)> {
        let Role::Serving(s) = &self.role else { return None };
        Some((s.epoch, s.token))
    }

    /// Whether this replica can serve reads: it is the active primary and has a lease from every other
    /// member.
    pub fn answers_reads(&self, now: Time) -> bool {
        match &self.role {
            Role::Serving(s) => s.is_active(self.commit) && s.has_lease(now),
            Role::Idle | Role::Following(_) | Role::Activating(_) => false,
        }
    }

    /// Whether this replica is the primary, including during activation.
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Serving(_) | Role::Activating(_))
    }

    /// Highest epoch that this replica has promised.
    pub fn promised(&self) -> Epoch {
        self.promised
    }

    /// Describes this replica for a restored metadata cluster. `record` is the newest record received since
    /// start-up. Includes state that is not yet durable, because other replicas may have seen it.
    pub fn report(&self, record: Option<SegmentRecord>) -> CopyReport {
        let recorded = self.record.as_ref().map_or(Token(0), |record| record.token);
        CopyReport {
            segment: self.segment,
            replica: self.id,
            epoch: self.promised,
            token: self.token_durable.max(recorded),
            last: self.log.last(),
            copying: self.copying.is_some(),
            lost: false,
            record,
        }
    }

    /// Entries above the destaged point, oldest first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry<P>> {
        self.log.above(self.log.start().sequence)
    }

    /// Entries not known to be committed, oldest first.
    pub fn uncommitted(&self) -> impl Iterator<Item = &Entry<P>> {
        self.log.above(self.commit)
    }

    /// The position of a write that has been sequenced but not yet answered.
    pub(crate) fn position_of(&self, id: RequestId) -> Option<Position> {
        self.waiters.iter().rfind(|waiter| waiter.id == id).map(|waiter| waiter.at)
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

    /// Takes a record that differs from the current one only in its snapshots, without the leases and probes of
    /// [`Event::Configure`]. A cut changes every record of a volume while writes are held. Returns false, and
    /// does nothing, if the record has other changes.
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

    fn take_record(&mut self, record: &SegmentRecord, out: &mut Vec<Effect<P>>) {
        let known = self.record.as_ref().and_then(|known| known.snapshot);
        if record.snapshots.live.last().copied() > known {
            self.refuse_unsequenced(out);
        }
        self.record = Some(record.into());
    }

    fn configure(&mut self, now: Time, record: &SegmentRecord, out: &mut Vec<Effect<P>>) {
        if self.record.as_ref().is_some_and(|known| record.revision < known.revision) {
            return;
        }
        let was_recovering = self.is_recovering();
        self.take_record(record, out);
        if record.epoch < self.promised {
            return;
        }
        let newer = record.epoch > self.promised;
        if newer {
            self.promise(record.epoch, record.token, out);
        }
        if record.is_recovering() && !was_recovering {
            self.begin_recovery(out);
        }
        let leads = record.primary == self.id && record.primary_run == self.run;
        let takes_part = record.member(self.id).is_some()
            || record.learners.iter().any(|l| l.replica == self.id);
        if leads {
            self.lead(now, out);
        } else if takes_part && record.primary != self.id {
            self.follow(now, record.primary, newer, out);
        } else {
            self.step_down(out);
            self.role = Role::Idle;
            // An idle replica learns of no more commits, so clients must retry at the new primary.
            self.fail_waiters(self.commit, out);
        }
    }

    /// Persists a promise to reject epochs older than `epoch`.
    fn promise(&mut self, epoch: Epoch, token: Token, out: &mut Vec<Effect<P>>) {
        assert!(epoch >= self.promised, "INV-EPOCH: a promise is never taken back");
        self.promised = epoch;
        self.persist(Pending::Promise(epoch, token), Persist::Promise { epoch, token }, out);
    }

    fn persist(&mut self, pending: Pending, record: Persist<P>, out: &mut Vec<Effect<P>>) {
        self.persists += 1;
        self.pending.push_back((self.persists, pending));
        out.push(Effect::Persist(record));
    }

    /// Appends an entry and asks for it to be made durable.
    fn append(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        self.log.push(entry.clone());
        self.persist_entry(entry, out);
    }

    /// Takes a peer's entry into the log, in place of a conflicting entry and its successors. Returns false, and changes
    /// nothing, if the entry contradicts the committed log or the order of epochs (INV-LOG).
    fn adopt(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) -> bool {
        let at = entry.position;
        // A matching entry may be committed, and rewriting it would leave it briefly non-durable.
        if self.log.agrees(at) {
            return true;
        }
        let previous = Sequence(at.sequence.0.saturating_sub(1));
        let is_ordered = |previous: Position| (previous.epoch..=self.promised).contains(&at.epoch);
        if at.sequence <= self.commit || !self.log.position(previous).is_some_and(is_ordered) {
            tracing::error!(replica = %self.id, segment = %self.segment, %at, commit = %self.commit, "refusing a peer's entry that contradicts the log");
            return false;
        }
        self.truncate(previous, out);
        self.append(entry, out);
        true
    }

    fn persist_entry(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        let position = entry.position;
        let record = Persist::Entry { entry, commit: self.commit };
        self.persist(Pending::Entry(position), record, out);
    }

    /// Whether the entry sequenced at `at` is still in the log or was applied.
    fn keeps(&self, at: Position) -> bool {
        match self.log.position(at.sequence) {
            Some(position) => position == at,
            None => at.sequence < self.log.start().sequence && self.applied.contains(at),
        }
    }

    /// Drops the log above `sequence`, never below the commit point (INV-LOG).
    fn truncate(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        assert!(sequence >= self.commit, "INV-LOG: a committed entry is never dropped");
        self.log.truncate(sequence);
        self.durable = self.durable.min(sequence);
        self.fail_waiters(sequence, out);
    }

    fn persisted(&mut self, now: Time, count: u64, out: &mut Vec<Effect<P>>) {
        while let Some(&(number, pending)) = self.pending.front().filter(|(n, _)| *n <= count) {
            debug_assert!(number <= self.persists);
            self.pending.pop_front();
            match pending {
                Pending::Promise(epoch, token) => {
                    self.promised_durable = self.promised_durable.max(epoch);
                    self.token_durable = self.token_durable.max(token);
                }
                // Ignore the completion if the entry has since been replaced.
                Pending::Entry(at) if self.log.position(at.sequence) == Some(at) => {
                    self.durable = self.durable.max(at.sequence);
                }
                Pending::Entry(_) => {}
            }
        }
        match &self.role {
            Role::Idle => {}
            Role::Following(_) => self.follower_persisted(now, out),
            Role::Activating(_) => self.activation_progress(now, out),
            Role::Serving(_) => self.serving_progress(now, out),
        }
    }

    /// Raises the commit point as far as the log reaches; every entry passed is applied once, in order.
    fn advance_commit(&mut self, commit: Sequence, out: &mut Vec<Effect<P>>) {
        let commit = commit.min(self.log.last().sequence);
        while self.commit < commit {
            self.commit = self.commit.next();
            let entry = self.log.get(self.commit).cloned();
            let entry = entry.expect("INV-LOG: the log holds every uncommitted entry");
            self.applied.take(&entry);
            if let Change::Zero { extent, .. } | Change::Code { extent, .. } = entry.change
                && !extent.whole_chunks().is_empty()
            {
                self.freed = self.commit;
            }
            self.settle_waiters(entry.position.sequence, out);
            out.push(Effect::Apply(entry));
        }
    }

    /// Replies to the writes sequenced up to `sequence`. A write whose entry was replaced fails, and the
    /// client must retry to learn the outcome.
    fn settle_waiters(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        while let Some(&Waiter { at, id }) =
            self.waiters.front().filter(|w| w.at.sequence <= sequence)
        {
            self.waiters.pop_front();
            let kept = self.log.position(at.sequence) == Some(at);
            let reply = if kept { Reply::Done(at) } else { Reply::Refused(Refusal::Failed) };
            out.push(Effect::Reply(id, reply));
        }
    }

    /// Fails the waiting writes after `sequence`, whose outcome this replica will not learn.
    fn fail_waiters(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        let first = self.waiters.partition_point(|w| w.at.sequence <= sequence);
        for Waiter { id, .. } in self.waiters.drain(first..) {
            out.push(Effect::Reply(id, Reply::Refused(Refusal::Failed)));
        }
    }

    /// Shuts the replica down. The returned effects fail all pending requests.
    pub fn end(mut self) -> Vec<Effect<P>> {
        let mut out = Vec::new();
        self.step_down(&mut out);
        self.fail_waiters(Sequence(0), &mut out);
        self.refuse_early(&mut out);
        out
    }

    fn send(&self, to: ReplicaId, message: impl Into<PeerMessage<P>>, out: &mut Vec<Effect<P>>) {
        out.push(Effect::Send(Envelope {
            segment: self.segment,
            from: self.id,
            to,
            epoch: self.promised,
            message: message.into(),
        }));
    }

    fn receive(&mut self, now: Time, envelope: Envelope<P>, out: &mut Vec<Effect<P>>) {
        let Envelope { from, to, epoch, message, .. } = envelope;
        if to != self.id {
            return;
        }
        match message {
            // Accept a lease return from any epoch: the former primary may be behind or ahead of this
            // replica.
            PeerMessage::Primary(FromPrimary::LeaseReturn { number }) => {
                self.granter.returned(from, number);
                self.try_answer(now, out);
            }
            PeerMessage::Primary(message) => self.receive_from(now, from, epoch, message, out),
            PeerMessage::Answer(message) => self.receive_as_leader(now, from, epoch, message, out),
        }
    }

    fn receive_from(
        &mut self,
        now: Time,
        from: ReplicaId,
        epoch: Epoch,
        message: FromPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        if epoch < self.promised {
            self.send(from, ToPrimary::Stale, out);
            return;
        }
        if epoch > self.promised {
            self.promise(epoch, self.token_durable, out);
            self.step_down(out);
            self.role = Role::Following(Following { primary: from, ..Following::default() });
        }
        self.receive_as_follower(now, from, message, out);
    }

    /// After a local stall, extends peer timeouts so that queued replies are read first.
    fn stood_still(&mut self, now: Time) {
        let timing = &self.timing;
        match &mut self.role {
            Role::Idle | Role::Following(_) => {}
            Role::Activating(activation) => activation.extend_timeouts(now, timing),
            Role::Serving(serving) => serving.extend_timeouts(now, timing),
        }
    }

    fn saturated(&mut self, peer: ReplicaId, progress_at: Time) {
        match &mut self.role {
            Role::Idle | Role::Following(_) => {}
            Role::Activating(activation) => activation.saturated(peer, progress_at),
            Role::Serving(serving) => {
                serving.peers.entry(peer).and_modify(|peer| peer.saturated(progress_at));
            }
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        match &self.role {
            Role::Idle => {}
            Role::Following(_) => self.try_answer(now, out),
            Role::Activating(_) => self.activation_tick(now, out),
            Role::Serving(_) => self.serving_tick(now, out),
        }
    }
}
