//! Client requests at the primary: fencing, deduplication, read ordering and compare-and-write (rules 2, 6, 9
//! and 10).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::{Change, Entry},
    geometry::Extent,
    ids::{BaseId, Epoch, OpId, Position, Sequence, Token},
    peer::{Action, Refusal, Reply, Request, Room},
};

use super::{
    CodingEffect, Effect, Mark, RecordView, Replica, RequestId, Role, Time, Timing,
    applied::Seen,
    coding::Frozen,
    flow::FlowHandler,
    replicated_log::{ReplicatedLog, Waiter},
    serving::{Part, Serving, ServingHandler},
};

/// Maximum writes waiting to commit.
const WAITERS_MAX: usize = 4_096;
/// Maximum reads waiting for earlier writes or a lease.
const READS_MAX: usize = 1_024;
/// Limit on pending compare-and-writes, and separately on the writes that they block.
const COMPARE_QUEUE_MAX: usize = 256;

/// A read that waits for `after` to be committed, or for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ParkedRead {
    id: RequestId,
    after: Sequence,
    kind: ReadKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ReadKind {
    Data(Extent),
    Extents(Extent),
    Flush,
}

/// A compare-and-write: writes to its block wait until it is decided.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingCompare<P> {
    pub(super) id: RequestId,
    op: OpId,
    /// Checked again after the comparison, because the client may be fenced while the block is read (rule 2).
    token: Token,
    lowest_open: u64,
    pub(super) extent: Extent,
    expect: P,
    data: P,
    fresh: Vec<u32>,
    /// The comparison starts once this sequence is committed.
    after: Sequence,
    comparing: bool,
}

/// A write that is not yet sequenced. If it waits for a compare-and-write, a thaw or space, it is validated again
/// afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingWrite<P> {
    pub(super) id: RequestId,
    op: OpId,
    lowest_open: u64,
    epoch: Epoch,
    token: Token,
    pub(super) change: Change<P>,
    /// The write's chunks that were unallocated when it arrived.
    pub(super) fresh: Vec<u32>,
    /// For a thaw, the base from which the chunk was fetched.
    thaws: Option<BaseId>,
}

impl<P> PendingWrite<P> {
    /// A write of the entire chunk that `base` stores.
    pub(super) fn thaw(
        id: RequestId,
        (epoch, token): (Epoch, Token),
        base: BaseId,
        change: Change<P>,
    ) -> Self {
        let op = OpId::INTERNAL;
        let fresh = Vec::new();
        let thaws = Some(base);
        Self { id, op, lowest_open: 0, epoch, token, change, fresh, thaws }
    }
}

/// Returns the refusal for a request of `epoch`, which this replica does not serve.
fn redirect(record: Option<&RecordView>, promised: Epoch, epoch: Epoch) -> Refusal {
    match record {
        Some(r) if r.epoch > epoch && r.epoch == promised => Refusal::WrongEpoch(r.route.clone()),
        Some(_) | None => Refusal::NotPrimary,
    }
}

impl<P> Serving<P> {
    /// Checks that this primary is active in `epoch` and that `token` is current.
    fn admit(
        &self,
        log: &ReplicatedLog<P>,
        record: &RecordView,
        epoch: Epoch,
        token: Token,
    ) -> Result<(), Refusal> {
        if record.is_recovering {
            return Err(Refusal::Busy);
        }
        if !self.is_active(log.commit) {
            return Err(Refusal::Busy);
        }
        if epoch != self.epoch {
            return Err(redirect(Some(record), log.promised, epoch));
        }
        match token.cmp(&self.token) {
            std::cmp::Ordering::Less => Err(Refusal::Fenced(self.token)),
            std::cmp::Ordering::Equal => Ok(()),
            // The client's token is newer than the local record, which will be updated shortly.
            std::cmp::Ordering::Greater => Err(Refusal::Busy),
        }
    }

    /// Refuses every waiting request that has no log entry yet.
    pub(super) fn refuse_all(mut self, record: Option<&RecordView>, out: &mut Vec<Effect<P>>) {
        let reads = self.reads.into_iter().map(|r| r.id);
        let compares = self.compares.into_iter().map(|other| other.id);
        let blocked = self
            .blocked_writes
            .into_iter()
            .chain(self.new_chunks.drain_crowded())
            .map(|write| write.id);
        let refusal = match record {
            Some(r) if r.epoch > self.epoch => Refusal::WrongEpoch(r.route.clone()),
            Some(_) | None => Refusal::NotPrimary,
        };
        for id in reads.chain(compares).chain(blocked).chain(self.coding.drain_frozen()) {
            out.push(Effect::Reply(id, Reply::Refused(refusal.clone())));
        }
    }
}

/// Orders a serving primary's reads, and sequences its writes. `allocation`, `coding` and `inheritance` add the steps for
/// their kinds of chunks.
pub(super) struct RequestHandler<'a, P> {
    pub(super) serving: &'a mut Serving<P>,
    pub(super) log: &'a mut ReplicatedLog<P>,
    pub(super) record: &'a RecordView,
    pub(super) timing: &'a Timing,
    /// The local server's allowance for new chunks.
    pub(super) room: Room,
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> RequestHandler<'_, P> {
    fn serving_handler(&mut self) -> ServingHandler<'_, P> {
        ServingHandler {
            serving: self.serving,
            log: self.log,
            record: self.record,
            timing: self.timing,
            room: self.room,
            now: self.now,
            out: self.out,
        }
    }

    /// Sends the entries that were just appended, and commits them if no other replica is required.
    pub(super) fn replicate(&mut self) {
        FlowHandler { serving: self.serving, log: self.log, out: self.out }.push_new();
        self.serving_handler().progress();
    }

    /// Serves a request that [`Replica::admit`] has accepted.
    pub(super) fn request(&mut self, id: RequestId, request: Request<P>, fresh: Vec<u32>) {
        let Request { epoch, token, op, lowest_open, action, .. } = request;
        // The lease is recorded before the read, because the client relies on it from the moment of the reply.
        if id.has(Mark::GrantsLease) {
            self.serving.client_lease.grant(self.now);
        }
        let write = |change, fresh| PendingWrite {
            id,
            op,
            lowest_open,
            epoch,
            token,
            change,
            fresh,
            thaws: None,
        };
        match action {
            Action::Read { extent } => self.read(id, ReadKind::Data(extent), extent),
            Action::Extents { extent } => self.read(id, ReadKind::Extents(extent), extent),
            Action::Flush { acked } => self.flush(id, acked),
            // The shard translates these into reads and writes.
            Action::ReadSnapshot { .. }
            | Action::MapSnapshot { .. }
            | Action::CopyUp { .. }
            | Action::Locate(_)
            | Action::Visits => {
                self.out.push(Effect::Reply(id, Reply::Refused(Refusal::Invalid)));
            }
            Action::Write { extent, data } => {
                self.write(write(Change::Write { extent, data }, fresh));
            }
            Action::Zero { extent, discard } => {
                self.write(write(Change::Zero { extent, discard }, Vec::new()));
            }
            Action::Copy { from, to } => self.write(write(Change::Copy { from, to }, fresh)),
            Action::Compare { extent, expect, data } => {
                // The comparison reads committed data, so it must wait for the overlapping writes that are already in the log.
                let after = self.last_overlapping(extent);
                let comparing = false;
                let compare = PendingCompare {
                    id,
                    op,
                    token,
                    lowest_open,
                    extent,
                    expect,
                    data,
                    fresh,
                    after,
                    comparing,
                };
                self.compare(compare);
            }
        }
    }

    /// The last uncommitted entry that shares a block with `extent`, or the commit point.
    fn last_overlapping(&self, extent: Extent) -> Sequence {
        self.log
            .uncommitted()
            .rev()
            .find(|e| e.change.extent().is_some_and(|x| x.shares_block(extent)))
            .map_or(self.log.commit, |e| e.position.sequence)
    }

    fn read(&mut self, id: RequestId, kind: ReadKind, extent: Extent) {
        let after = self.last_overlapping(extent);
        self.serving_handler().renew_leases();
        self.park(ParkedRead { id, after, kind });
    }

    fn flush(&mut self, id: RequestId, acked: Position) {
        if acked.sequence != Sequence(0) && !self.log.keeps(acked) {
            self.out.push(Effect::Reply(id, Reply::Refused(Refusal::Lost)));
            return;
        }
        self.park(ParkedRead { id, after: acked.sequence, kind: ReadKind::Flush });
    }

    fn park(&mut self, read: ParkedRead) {
        if self.serving.reads.len() >= READS_MAX {
            self.out.push(Effect::Reply(read.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        self.serving.reads.push(read);
        self.serve_reads();
    }

    /// Starts the reads and comparisons, and answers the flushes, whose commit and lease conditions are met.
    pub(super) fn serve_reads(&mut self) {
        let commit = self.log.commit;
        let coded = &self.log.applied.coded;
        if self.serving.reads.is_empty() && self.serving.compares.is_empty() {
            return;
        }
        assert!(self.serving.is_active(commit), "INV-LIN: only an active primary answers reads");
        // Reads need a lease, or a newer primary may have committed writes that this one lacks. Flushes return no data,
        // so they need no lease.
        let leased = self.serving.has_lease(self.now);
        self.serving.reads.retain(|read| {
            let ready = read.after <= commit && (leased || read.kind == ReadKind::Flush);
            if ready {
                self.out.push(match read.kind {
                    ReadKind::Data(extent) if coded.overlaps(extent) => {
                        Effect::Coding(CodingEffect::Read(read.id, extent))
                    }
                    ReadKind::Extents(extent) if coded.overlaps(extent) => {
                        Effect::Coding(CodingEffect::Extents(read.id, extent))
                    }
                    ReadKind::Data(extent) => Effect::Read(read.id, extent),
                    ReadKind::Extents(extent) => Effect::Extents(read.id, extent),
                    ReadKind::Flush => {
                        let epoch = self.serving.epoch;
                        let at = Position { epoch, sequence: commit };
                        Effect::Reply(read.id, Reply::Done(at))
                    }
                });
            }
            !ready
        });
        // A comparison needs a lease, like a read. It stays in `compares` until its result arrives, to block overlapping writes.
        for compare in &mut self.serving.compares {
            if leased && !compare.comparing && compare.after <= commit {
                compare.comparing = true;
                let id = compare.id;
                let extent = compare.extent;
                let expect = compare.expect.clone();
                self.out.push(Effect::Compare { id, extent, expect });
            }
        }
    }

    /// Sequences a write, unless it is a duplicate or must wait for a thaw, a compare-and-write or space.
    fn write(&mut self, write: PendingWrite<P>) {
        if self.is_duplicate(write.op, write.id) {
            return;
        }
        let is_inherited = |extent| self.serving.inheritance.tail.covers(extent);
        if write.id.has(Mark::CopiesUp) && !write.change.extent().is_some_and(is_inherited) {
            return self.out.push(Effect::Reply(write.id, Reply::Differs));
        }
        if matches!(write.change, Change::Copy { from, .. } if !self.is_stored_everywhere(from)) {
            return self.out.push(Effect::Reply(write.id, Reply::Differs));
        }
        let Some(write) = self.check_coded(write) else { return };
        let waiting = self.log.waiters.len();
        let Serving { compares, blocked_writes, .. } = self.serving;
        let extent = write.change.extent();
        let blocked = extent.is_some_and(|x| compares.iter().any(|c| c.extent.shares_block(x)));
        if waiting >= WAITERS_MAX || (blocked && blocked_writes.len() >= COMPARE_QUEUE_MAX) {
            self.out.push(Effect::Reply(write.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        if blocked {
            blocked_writes.push(write);
            return;
        }
        if let Some(write) = self.find_room(write) {
            self.sequence(write);
        }
    }

    /// Whether each replica that applies the next entry will find the chunk's contents in its own store. During a
    /// transfer, the learner's image of the chunk may be absent or newer.
    fn is_stored_everywhere(&self, chunk: u32) -> bool {
        let has_transfer =
            self.serving.peers.values().any(|peer| matches!(peer.part, Part::Copies(_)));
        !has_transfer
            && self.serving.coding.tail.base_of(chunk).is_none()
            && self.serving.inheritance.tail.blocks(chunk).is_empty()
    }

    /// Returns the write unless it must wait for a thaw, or is a thaw that would undo a newer change.
    fn check_coded(&mut self, mut write: PendingWrite<P>) -> Option<PendingWrite<P>> {
        let tail = &self.serving.coding.tail;
        let extent = write.change.extent()?;
        if write.thaws.is_some() && write.thaws != tail.base_of(extent.chunks().start) {
            self.out.push(Effect::Reply(write.id, Reply::Differs));
            return None;
        }
        if !tail.overlaps(extent) {
            return Some(write);
        }
        if let Some(chunk) = tail.partly_covered(extent) {
            self.freeze(chunk, Frozen::Write(write));
            return None;
        }
        // The write needs a new slot, even if the store has not yet freed the old one.
        if matches!(write.change, Change::Write { .. }) {
            write.fresh = extent.chunks().collect();
        }
        Some(write)
    }

    /// Resumes a held write, checking its epoch, token and duplicate status again.
    pub(super) fn write_again(&mut self, write: PendingWrite<P>) {
        match self.serving.admit(self.log, self.record, write.epoch, write.token) {
            Ok(()) => self.write(write),
            Err(refusal) => self.out.push(Effect::Reply(write.id, Reply::Refused(refusal))),
        }
    }

    fn sequence(&mut self, write: PendingWrite<P>) {
        let PendingWrite { id, op, lowest_open, epoch, token, change, fresh, .. } = write;
        let sequence = self.log.entries.last().sequence.next();
        // Rule 2: every caller has just validated the write, however long it had waited.
        assert_eq!(epoch, self.serving.epoch, "INV-EPOCH: a write is sequenced in its own epoch");
        assert_eq!(token, self.serving.token, "INV-FENCE: a sequenced write has the current token");
        assert!(!self.record.is_recovering, "INV-FLOOR: a recovering set sequences no write");
        self.serving.new_chunks.sequenced(&fresh, sequence);
        let position = Position { epoch: self.serving.epoch, sequence };
        let op = Some(op).filter(|op| *op != OpId::INTERNAL);
        self.log.waiters.push_back(Waiter { at: position, id });
        self.append_change(op, lowest_open, change);
        self.replicate();
        self.release_frozen();
    }

    /// Appends a change to the primary's log, under the current epoch and token.
    pub(super) fn append_change(&mut self, op: Option<OpId>, lowest_open: u64, change: Change<P>) {
        let sequence = self.log.entries.last().sequence.next();
        self.serving.coding.sequenced(&change);
        self.serving.inheritance.tail.apply(&change);
        let position = Position { epoch: self.serving.epoch, sequence };
        let entry = Entry { position, token: self.serving.token, op, lowest_open, change };
        self.log.append(entry, self.out);
    }

    /// Detects a retry (rule 9) and either answers it or makes it wait for the original entry. Returns false
    /// for a new operation.
    fn is_duplicate(&mut self, op: OpId, id: RequestId) -> bool {
        if op == OpId::INTERNAL {
            return false;
        }
        match self.log.applied.seen(op) {
            Seen::At(position) => {
                self.out.push(Effect::Reply(id, Reply::Done(position)));
                return true;
            }
            Seen::Forgotten => {
                self.out.push(Effect::Reply(id, Reply::Refused(Refusal::Old)));
                return true;
            }
            Seen::New => {}
        }
        let first = self.log.uncommitted().find(|e| e.op == Some(op));
        let Some(at) = first.map(|e| e.position) else {
            return false;
        };
        if self.log.waiters.len() >= WAITERS_MAX {
            self.out.push(Effect::Reply(id, Reply::Refused(Refusal::Busy)));
            return true;
        }
        let place = self.log.waiters.partition_point(|w| w.at.sequence <= at.sequence);
        self.log.waiters.insert(place, Waiter { at, id });
        true
    }

    fn compare(&mut self, compare: PendingCompare<P>) {
        if self.is_duplicate(compare.op, compare.id) {
            return;
        }
        if let Some(chunk) = self.serving.coding.tail.partly_covered(compare.extent) {
            let request = Frozen::Compare(compare, self.serving.epoch);
            return self.freeze(chunk, request);
        }
        let blocked =
            self.serving.compares.iter().any(|other| other.extent.shares_block(compare.extent));
        if blocked || self.serving.compares.len() >= COMPARE_QUEUE_MAX {
            self.out.push(Effect::Reply(compare.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        if let Some(refusal) = self.no_room(&compare.fresh) {
            self.out.push(Effect::Reply(compare.id, Reply::Refused(refusal)));
            return;
        }
        self.serving.compares.push(compare);
        self.serving_handler().renew_leases();
        self.serve_reads();
    }

    /// Resumes a compare-and-write that has waited for a thaw.
    pub(super) fn compare_again(&mut self, compare: PendingCompare<P>, epoch: Epoch) {
        let after = self.last_overlapping(compare.extent);
        match self.serving.admit(self.log, self.record, epoch, compare.token) {
            Ok(()) => self.compare(PendingCompare { after, ..compare }),
            Err(refusal) => self.out.push(Effect::Reply(compare.id, Reply::Refused(refusal))),
        }
    }

    pub(super) fn compared(&mut self, id: RequestId, equal: bool) {
        let Some(place) =
            self.serving.compares.iter().position(|other| other.id == id && other.comparing)
        else {
            return;
        };
        let compare = self.serving.compares.remove(place);
        let blocked = std::mem::take(&mut self.serving.blocked_writes);
        let epoch = self.serving.epoch;
        let token = self.serving.token;
        // The token and the free space are checked again, because both may have changed while the store was reading.
        match (equal, self.no_room(&compare.fresh)) {
            (true, _) if compare.token < token => {
                self.out.push(Effect::Reply(id, Reply::Refused(Refusal::Fenced(token))));
            }
            (true, None) => {
                let PendingCompare { id, op, lowest_open, extent, data, fresh, .. } = compare;
                let change = Change::Write { extent, data };
                let write =
                    PendingWrite { id, op, lowest_open, epoch, token, change, fresh, thaws: None };
                self.sequence(write);
            }
            (true, Some(refusal)) => self.out.push(Effect::Reply(id, Reply::Refused(refusal))),
            (false, _) => self.out.push(Effect::Reply(id, Reply::Differs)),
        }
        // Blocked writes resume only now, so that none is sequenced between the comparison and its write.
        for write in blocked {
            self.write_again(write);
        }
    }
}

impl<P: Clone> Replica<P> {
    /// Checks that this replica is the active primary of `epoch` and that `token` is current.
    pub(crate) fn admit(&self, epoch: Epoch, token: Token) -> Result<(), Refusal> {
        match (&self.role, self.record.as_ref()) {
            (Role::Serving(serving), Some(record)) => {
                serving.admit(&self.log, record, epoch, token)
            }
            _ if self.leads() => Err(Refusal::Busy),
            (_, record) => Err(redirect(record, self.log.promised, epoch)),
        }
    }

    /// Refuses the writes that wait to be sequenced. They were admitted before their chunks were preserved for a new
    /// snapshot (INV-SNAP), or would be sequenced between the entries that clear a clone's chunks.
    pub(crate) fn refuse_unsequenced(&mut self, out: &mut Vec<Effect<P>>) {
        let mut ids: Vec<_> = self.early.drain(..).map(|early| early.id).collect();
        if let Role::Serving(serving) = &mut self.role {
            ids.extend(serving.compares.drain(..).map(|compare| compare.id));
            let crowded = serving.new_chunks.drain_crowded();
            ids.extend(serving.blocked_writes.drain(..).chain(crowded).map(|write| write.id));
            ids.extend(serving.coding.drain_frozen());
        }
        out.extend(ids.into_iter().map(|id| Effect::Reply(id, Reply::Refused(Refusal::Busy))));
    }

    /// Whether this primary's commits and leases wait for a member that does not answer.
    pub(crate) fn is_stalled(&self, now: Time) -> bool {
        matches!(&self.role, Role::Serving(s) if !s.late_members(&self.timing, now).is_empty())
    }

    /// Refuses the reads and flushes that wait for a commit or a lease.
    pub(crate) fn refuse_parked(&mut self, out: &mut Vec<Effect<P>>) {
        if let Role::Serving(serving) = &mut self.role {
            let ids = serving.reads.drain(..).map(|read| read.id);
            out.extend(ids.map(|id| Effect::Reply(id, Reply::Refused(Refusal::Busy))));
        }
    }
}
