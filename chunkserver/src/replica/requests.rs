//! Client requests at the primary: fencing, deduplication, read ordering and compare-and-write (rules 2, 6, 9
//! and 10).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::{Change, Entry},
    geometry::Extent,
    ids::{BaseId, Epoch, OpId, Position, Sequence, Token},
    peer::{Action, Refusal, Reply, Request},
};

use super::{
    CodingEffect, Effect, Mark, Replica, RequestId, Role, Time, Waiter,
    applied::Seen,
    coding::Frozen,
    serving::{Part, Serving},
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

impl<P: Clone> Replica<P> {
    pub(super) fn request(
        &mut self,
        now: Time,
        id: RequestId,
        request: Request<P>,
        fresh: Vec<u32>,
        out: &mut Vec<Effect<P>>,
    ) {
        let Request { epoch, token, op, lowest_open, action, .. } = request;
        // The epoch and the fencing token are checked first, so that a refused request has no effect.
        if let Err(refusal) = self.admit(epoch, token) {
            out.push(Effect::Reply(id, Reply::Refused(refusal)));
            return;
        }
        // The lease is recorded before the read, because the client relies on it from the moment of the reply.
        if id.has(Mark::GrantsLease)
            && let Role::Serving(serving) = &mut self.role
        {
            serving.client_lease.grant(now);
        }
        match action {
            Action::Read { extent } => self.read(now, id, ReadKind::Data(extent), extent, out),
            Action::Extents { extent } => {
                self.read(now, id, ReadKind::Extents(extent), extent, out);
            }
            Action::Flush { acked } => self.flush(now, id, acked, out),
            // The shard translates these into reads and writes.
            Action::ReadSnapshot { .. }
            | Action::MapSnapshot { .. }
            | Action::CopyUp { .. }
            | Action::Locate(_) => {
                out.push(Effect::Reply(id, Reply::Refused(Refusal::Invalid)));
            }
            Action::Write { extent, data } => {
                let change = Change::Write { extent, data };
                self.write(
                    now,
                    PendingWrite { id, op, lowest_open, epoch, token, change, fresh, thaws: None },
                    out,
                );
            }
            Action::Zero { extent, discard } => {
                let change = Change::Zero { extent, discard };
                let fresh = Vec::new();
                self.write(
                    now,
                    PendingWrite { id, op, lowest_open, epoch, token, change, fresh, thaws: None },
                    out,
                );
            }
            Action::Copy { from, to } => {
                let change = Change::Copy { from, to };
                self.write(
                    now,
                    PendingWrite { id, op, lowest_open, epoch, token, change, fresh, thaws: None },
                    out,
                );
            }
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
                self.compare(now, compare, out);
            }
        }
    }

    /// Checks that this replica is the active primary of `epoch` and that `token` is current.
    pub(crate) fn admit(&self, epoch: Epoch, token: Token) -> Result<(), Refusal> {
        let route = || match &self.record {
            Some(r) if r.epoch > epoch && r.epoch == self.promised => {
                Refusal::WrongEpoch(r.route.clone())
            }
            Some(_) | None => Refusal::NotPrimary,
        };
        let Role::Serving(serving) = &self.role else {
            return Err(if self.leads() { Refusal::Busy } else { route() });
        };
        if self.is_recovering() {
            return Err(Refusal::Busy);
        }
        if !serving.is_active(self.commit) {
            return Err(Refusal::Busy);
        }
        if epoch != serving.epoch {
            return Err(route());
        }
        match token.cmp(&serving.token) {
            std::cmp::Ordering::Less => Err(Refusal::Fenced(serving.token)),
            std::cmp::Ordering::Equal => Ok(()),
            // The client's token is newer than the local record, which will be updated shortly.
            std::cmp::Ordering::Greater => Err(Refusal::Busy),
        }
    }

    /// The last uncommitted entry that shares a block with `extent`, or the commit point.
    fn last_overlapping(&self, extent: Extent) -> Sequence {
        self.log
            .above(self.commit)
            .rev()
            .find(|e| e.change.extent().is_some_and(|x| x.shares_block(extent)))
            .map_or(self.commit, |e| e.position.sequence)
    }

    fn read(
        &mut self,
        now: Time,
        id: RequestId,
        kind: ReadKind,
        extent: Extent,
        out: &mut Vec<Effect<P>>,
    ) {
        let after = self.last_overlapping(extent);
        self.renew_leases(now, out);
        self.park(now, ParkedRead { id, after, kind }, out);
    }

    fn flush(&mut self, now: Time, id: RequestId, acked: Position, out: &mut Vec<Effect<P>>) {
        if acked.sequence != Sequence(0) && !self.keeps(acked) {
            out.push(Effect::Reply(id, Reply::Refused(Refusal::Lost)));
            return;
        }
        self.park(now, ParkedRead { id, after: acked.sequence, kind: ReadKind::Flush }, out);
    }

    fn park(&mut self, now: Time, read: ParkedRead, out: &mut Vec<Effect<P>>) {
        let Role::Serving(serving) = &mut self.role else { return };
        if serving.reads.len() >= READS_MAX {
            out.push(Effect::Reply(read.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        serving.reads.push(read);
        self.serve_reads(now, out);
    }

    /// Starts the reads and comparisons, and answers the flushes, whose commit and lease conditions are met.
    pub(super) fn serve_reads(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let commit = self.commit;
        let coded = &self.applied.coded;
        let Role::Serving(serving) = &mut self.role else { return };
        if serving.reads.is_empty() && serving.compares.is_empty() {
            return;
        }
        // Without a lease, a newer primary may have committed writes that this one lacks. A flush returns no data, and needs none.
        let leased = serving.has_lease(now);
        serving.reads.retain(|read| {
            let ready = read.after <= commit && (leased || read.kind == ReadKind::Flush);
            if ready {
                out.push(match read.kind {
                    ReadKind::Data(extent) if coded.overlaps(extent) => {
                        Effect::Coding(CodingEffect::Read(read.id, extent))
                    }
                    ReadKind::Extents(extent) if coded.overlaps(extent) => {
                        Effect::Coding(CodingEffect::Extents(read.id, extent))
                    }
                    ReadKind::Data(extent) => Effect::Read(read.id, extent),
                    ReadKind::Extents(extent) => Effect::Extents(read.id, extent),
                    ReadKind::Flush => {
                        let epoch = serving.epoch;
                        let at = Position { epoch, sequence: commit };
                        Effect::Reply(read.id, Reply::Done(at))
                    }
                });
            }
            !ready
        });
        // A comparison is a read too. It stays listed until its result arrives, which keeps overlapping writes waiting.
        for compare in &mut serving.compares {
            if leased && !compare.comparing && compare.after <= commit {
                compare.comparing = true;
                let id = compare.id;
                let extent = compare.extent;
                let expect = compare.expect.clone();
                out.push(Effect::Compare { id, extent, expect });
            }
        }
    }

    /// Sequences a write, unless it is a duplicate or must wait for a thaw, a compare-and-write or space.
    fn write(&mut self, now: Time, write: PendingWrite<P>, out: &mut Vec<Effect<P>>) {
        if self.is_duplicate(write.op, write.id, out) {
            return;
        }
        let is_inherited = |extent| self.inherited_tail().covers(extent);
        if write.id.has(Mark::CopiesUp) && !write.change.extent().is_some_and(is_inherited) {
            return out.push(Effect::Reply(write.id, Reply::Differs));
        }
        if matches!(write.change, Change::Copy { from, .. } if !self.is_stored_everywhere(from)) {
            return out.push(Effect::Reply(write.id, Reply::Differs));
        }
        let Some(write) = self.check_coded(now, write, out) else { return };
        let waiting = self.waiters.len();
        let Role::Serving(serving) = &mut self.role else { return };
        let extent = write.change.extent();
        let blocked = extent
            .is_some_and(|x| serving.compares.iter().any(|other| other.extent.shares_block(x)));
        if waiting >= WAITERS_MAX || (blocked && serving.blocked_writes.len() >= COMPARE_QUEUE_MAX)
        {
            out.push(Effect::Reply(write.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        if blocked {
            serving.blocked_writes.push(write);
            return;
        }
        if let Some(write) = self.find_room(now, write, out) {
            self.sequence(now, write, out);
        }
    }

    /// Whether each replica that applies the next entry will find the chunk's contents in its own store. During a
    /// transfer, the learner's image of the chunk may be absent or newer.
    fn is_stored_everywhere(&self, chunk: u32) -> bool {
        let Role::Serving(serving) = &self.role else { return false };
        let has_transfer = serving.peers.values().any(|peer| matches!(peer.part, Part::Copies(_)));
        !has_transfer
            && serving.coding.tail.base_of(chunk).is_none()
            && serving.inheritance.tail.blocks(chunk).is_empty()
    }

    /// Returns the write unless it must wait for a thaw, or is a thaw that would undo a newer change.
    fn check_coded(
        &mut self,
        now: Time,
        mut write: PendingWrite<P>,
        out: &mut Vec<Effect<P>>,
    ) -> Option<PendingWrite<P>> {
        let tail = self.coded_tail()?;
        let extent = write.change.extent()?;
        if write.thaws.is_some() && write.thaws != tail.base_of(extent.chunks().start) {
            out.push(Effect::Reply(write.id, Reply::Differs));
            return None;
        }
        if !tail.overlaps(extent) {
            return Some(write);
        }
        if let Some(chunk) = tail.partly_covered(extent) {
            self.freeze(now, chunk, Frozen::Write(write), out);
            return None;
        }
        // The write needs a new slot, even if the store has not yet freed the old one.
        if matches!(write.change, Change::Write { .. }) {
            write.fresh = extent.chunks().collect();
        }
        Some(write)
    }

    /// Resumes a held write, checking its epoch, token and duplicate status again.
    pub(super) fn write_again(
        &mut self,
        now: Time,
        write: PendingWrite<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        match self.admit(write.epoch, write.token) {
            Ok(()) => self.write(now, write, out),
            Err(refusal) => out.push(Effect::Reply(write.id, Reply::Refused(refusal))),
        }
    }

    fn sequence(&mut self, now: Time, write: PendingWrite<P>, out: &mut Vec<Effect<P>>) {
        let PendingWrite { id, op, lowest_open, epoch, token, change, fresh, .. } = write;
        let is_recovering = self.is_recovering();
        let sequence = self.log.last().sequence.next();
        let Role::Serving(serving) = &mut self.role else { return };
        // Rule 2: every caller has just validated the write, however long it had waited.
        assert_eq!(epoch, serving.epoch, "INV-EPOCH: a write is sequenced in its own epoch");
        assert_eq!(token, serving.token, "INV-FENCE: a sequenced write has the current token");
        assert!(!is_recovering, "INV-FLOOR: a recovering set sequences no write");
        serving.new_chunks.sequenced(&fresh, sequence);
        let position = Position { epoch: serving.epoch, sequence };
        let op = Some(op).filter(|op| *op != OpId::INTERNAL);
        self.waiters.push_back(Waiter { at: position, id });
        self.append_change(op, lowest_open, change, out);
        self.push_new(out);
        self.serving_progress(now, out);
        self.release_frozen(now, out);
    }

    /// Appends a change to the primary's log, under the current epoch and token.
    pub(super) fn append_change(
        &mut self,
        op: Option<OpId>,
        lowest_open: u64,
        change: Change<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        let sequence = self.log.last().sequence.next();
        let Role::Serving(serving) = &mut self.role else { return };
        serving.coding.sequenced(&change);
        serving.inheritance.tail.apply(&change);
        let position = Position { epoch: serving.epoch, sequence };
        let entry = Entry { position, token: serving.token, op, lowest_open, change };
        self.append(entry, out);
    }

    /// Detects a retry (rule 9) and either answers it or makes it wait for the original entry. Returns false
    /// for a new operation.
    fn is_duplicate(&mut self, op: OpId, id: RequestId, out: &mut Vec<Effect<P>>) -> bool {
        if op == OpId::INTERNAL {
            return false;
        }
        match self.applied.seen(op) {
            Seen::At(position) => {
                out.push(Effect::Reply(id, Reply::Done(position)));
                return true;
            }
            Seen::Forgotten => {
                out.push(Effect::Reply(id, Reply::Refused(Refusal::Old)));
                return true;
            }
            Seen::New => {}
        }
        let first = self.log.above(self.commit).find(|e| e.op == Some(op));
        let Some(at) = first.map(|e| e.position) else {
            return false;
        };
        if self.waiters.len() >= WAITERS_MAX {
            out.push(Effect::Reply(id, Reply::Refused(Refusal::Busy)));
            return true;
        }
        let place = self.waiters.partition_point(|w| w.at.sequence <= at.sequence);
        self.waiters.insert(place, Waiter { at, id });
        true
    }

    fn compare(&mut self, now: Time, compare: PendingCompare<P>, out: &mut Vec<Effect<P>>) {
        if self.is_duplicate(compare.op, compare.id, out) {
            return;
        }
        let Role::Serving(serving) = &mut self.role else { return };
        if let Some(chunk) = serving.coding.tail.partly_covered(compare.extent) {
            let request = Frozen::Compare(compare, serving.epoch);
            return self.freeze(now, chunk, request, out);
        }
        let blocked =
            serving.compares.iter().any(|other| other.extent.shares_block(compare.extent));
        if blocked || serving.compares.len() >= COMPARE_QUEUE_MAX {
            out.push(Effect::Reply(compare.id, Reply::Refused(Refusal::Busy)));
            return;
        }
        if let Some(refusal) = self.no_room(now, &compare.fresh, out) {
            out.push(Effect::Reply(compare.id, Reply::Refused(refusal)));
            return;
        }
        let Role::Serving(serving) = &mut self.role else { return };
        serving.compares.push(compare);
        self.renew_leases(now, out);
        self.serve_reads(now, out);
    }

    /// Resumes a compare-and-write that has waited for a thaw.
    pub(super) fn compare_again(
        &mut self,
        now: Time,
        compare: PendingCompare<P>,
        epoch: Epoch,
        out: &mut Vec<Effect<P>>,
    ) {
        let after = self.last_overlapping(compare.extent);
        match self.admit(epoch, compare.token) {
            Ok(()) => self.compare(now, PendingCompare { after, ..compare }, out),
            Err(refusal) => out.push(Effect::Reply(compare.id, Reply::Refused(refusal))),
        }
    }

    pub(super) fn compared(
        &mut self,
        now: Time,
        id: RequestId,
        equal: bool,
        out: &mut Vec<Effect<P>>,
    ) {
        let Role::Serving(serving) = &mut self.role else { return };
        let Some(place) =
            serving.compares.iter().position(|other| other.id == id && other.comparing)
        else {
            return;
        };
        let compare = serving.compares.remove(place);
        let blocked = std::mem::take(&mut serving.blocked_writes);
        let epoch = serving.epoch;
        let token = serving.token;
        // The token and the free space are checked again, because both may have changed while the store was reading.
        match (equal, self.no_room(now, &compare.fresh, out)) {
            (true, _) if compare.token < token => {
                out.push(Effect::Reply(id, Reply::Refused(Refusal::Fenced(token))));
            }
            (true, None) => {
                let PendingCompare { id, op, lowest_open, extent, data, fresh, .. } = compare;
                let change = Change::Write { extent, data };
                let write =
                    PendingWrite { id, op, lowest_open, epoch, token, change, fresh, thaws: None };
                self.sequence(now, write, out);
            }
            (true, Some(refusal)) => out.push(Effect::Reply(id, Reply::Refused(refusal))),
            (false, _) => out.push(Effect::Reply(id, Reply::Differs)),
        }
        // Blocked writes resume only now, so that none gets between the comparison and its write.
        for write in blocked {
            self.write_again(now, write, out);
        }
    }

    /// Refuses the writes that wait to be sequenced. They were admitted without preserving their chunks for a new
    /// snapshot (INV-SNAP), or would fall between the entries of a clone's clear.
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

    /// Refuses everything that was not sequenced.
    pub(super) fn refuse_all(&mut self, mut serving: Serving<P>, out: &mut Vec<Effect<P>>) {
        let reads = serving.reads.into_iter().map(|r| r.id);
        let compares = serving.compares.into_iter().map(|other| other.id);
        let blocked = serving
            .blocked_writes
            .into_iter()
            .chain(serving.new_chunks.drain_crowded())
            .map(|write| write.id);
        let refusal = match &self.record {
            Some(r) if r.epoch > serving.epoch => Refusal::WrongEpoch(r.route.clone()),
            Some(_) | None => Refusal::NotPrimary,
        };
        for id in reads.chain(compares).chain(blocked).chain(serving.coding.drain_frozen()) {
            out.push(Effect::Reply(id, Reply::Refused(refusal.clone())));
        }
    }
}
