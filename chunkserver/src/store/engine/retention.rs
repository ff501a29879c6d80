//! Journal retention: tracks the contents of each pass and decides when its file can be reused.

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, ReplicaId, Sequence, Token},
};

use super::{Accounts, Replica, Ticket, reservations::Target, tails::Tails};
use crate::store::journal::{
    Record, Shape, format,
    recover::{Batch, Next},
    writer,
};

/// Client writes wait while less than 1/N of the files are free. The rest is for entries from other primaries
/// and for uncommitted entries that are re-appended to free the oldest file.
const FREE_SHARE: u64 = 2;
/// The journal reserve is 1/N of the ring, in addition to the space needed to re-append tails.
const RESERVE_SHARE: u64 = 4;
/// The re-appended entries of held replicas may take 1/N of the ring. More would leave no room for client writes.
const LOST_SHARE: u64 = 8;

/// Journal space used by an entry, excluding batch padding.
pub(super) fn entry_bytes(entry: &Entry<Payload>, in_slot: bool) -> u64 {
    let (head, payload) = format::entry_bytes(entry, in_slot);
    (head + payload) as u64
}

/// Journal space used by a record, excluding batch padding.
pub(super) fn record_bytes(record: &Record) -> u64 {
    let (head, payload) = format::record_bytes(record);
    (head + payload) as u64
}

/// Summary of one replica's records in one pass.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    /// Highest entry.
    last: Sequence,
    /// Lowest entry.
    first: Option<Sequence>,
    /// Highest promise.
    promise: Option<(Epoch, Token)>,
}

#[derive(Clone, Copy, Debug)]
enum Summary {
    Entry(ReplicaId, Sequence),
    /// A re-appended entry of the tail that spans `first..=last`.
    Carried {
        replica: ReplicaId,
        sequence: Sequence,
        first: Sequence,
        last: Sequence,
    },
    Promise(ReplicaId, (Epoch, Token)),
}

/// How much of the journal reserve must remain free.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reserve {
    Double,
    All,
    Half,
    Quarter,
}

/// Tracks which journal passes recovery still needs.
#[derive(Debug)]
pub(super) struct Retention {
    shape: Shape,
    /// Unapplied entries, which may have to be re-appended.
    pub(super) tails: Tails,
    /// The [held](super::holds) replicas. Their entries are never destaged, so a tail has all that follow the checkpoint.
    pub(super) lost: BTreeMap<ReplicaId, Replica>,
    /// Records not yet passed to the journal writer.
    queued: Vec<Record>,
    passes: BTreeMap<u64, BTreeMap<ReplicaId, Held>>,
    /// Number of the first batch of each pass in use.
    firsts: BTreeMap<u64, u64>,
    /// Records queued or being written, oldest first, with their sizes in bytes.
    in_flight: VecDeque<(Summary, u64)>,
    bytes_in_flight: u64,
    last: Ticket,
    durable: Ticket,
    next_batch: u64,
    /// The pass being written.
    newest: u64,
    /// Size of the records that this run has written to the newest pass.
    newest_bytes: u64,
    /// The oldest pass needed.
    released: u64,
    /// For each tail being re-appended, the pass that holds its first re-appended entry.
    carried_from: BTreeMap<ReplicaId, u64>,
    /// The last re-appended record. Further carry-over waits until it is durable; otherwise a full ring would
    /// queue the same tail repeatedly.
    carried_until: Ticket,
    /// Set when a re-appended tail becomes fully durable.
    has_carried: bool,
}

impl Retention {
    /// Creates the tracker for a journal that resumes at `next`.
    pub(super) fn new(shape: Shape, next: &Next) -> Self {
        Self {
            shape,
            tails: Tails::default(),
            lost: BTreeMap::new(),
            queued: Vec::new(),
            passes: BTreeMap::new(),
            firsts: BTreeMap::from([(next.pass, next.number)]),
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            last: Ticket(0),
            durable: Ticket(0),
            carried_until: Ticket(0),
            next_batch: next.number,
            newest: next.pass,
            newest_bytes: 0,
            released: 0,
            carried_from: BTreeMap::new(),
            has_carried: false,
        }
    }

    /// Registers a batch found by recovery.
    pub(super) fn found(&mut self, batch: &Batch) {
        let first = self.firsts.entry(batch.pass).or_insert(batch.number);
        *first = batch.number.min(*first);
        for record in &batch.records {
            match Summary::of(record) {
                // The entry may be a duplicate rather than a replacement, so release nothing yet.
                Summary::Entry(replica, sequence) => self.hold_entry(batch.pass, replica, sequence),
                other => self.hold(batch.pass, other),
            }
        }
    }

    /// The ticket of the record that is appended next.
    pub(super) fn next(&self) -> Ticket {
        Ticket(self.last.0 + 1)
    }

    /// The ticket of the record that was appended last.
    pub(super) fn last(&self) -> Ticket {
        self.last
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Queues a record for the journal writer.
    pub(super) fn append(&mut self, record: Record) -> Ticket {
        let ticket = self.track(Summary::of(&record), record_bytes(&record));
        self.queued.push(record);
        ticket
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn take_queued(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.queued)
    }

    /// Re-appends old uncommitted entries so that the oldest pass can be freed. Otherwise one unreachable
    /// member would fill the journal that all segments share.
    pub(super) fn carry_over(
        &mut self,
        replicas: &BTreeMap<ReplicaId, Replica>,
        accounts: &mut Accounts,
    ) {
        for replica in self.stragglers(replicas) {
            let Some(state) = replicas.get(&replica).or(self.lost.get(&replica)) else { continue };
            let segment = state.segment;
            let commit = state.applied;
            let tail: Vec<_> = self.tails.entries(replica).cloned().collect();
            let (Some(first), Some(last)) = (tail.first(), tail.last()) else {
                // The entry was in flight when a transfer superseded it.
                self.forget_above(replica, commit.max(state.transfer.origin().unwrap_or_default()));
                continue;
            };
            let span = (first.position.sequence, last.position.sequence);
            for entry in tail {
                let position = entry.position;
                // The slots of a held replica may be on the device that is out of service.
                let target = accounts
                    .reserved()
                    .target(replica, position)
                    .filter(|_| replicas.contains_key(&replica));
                let slot = target.map(Target::place);
                let block = target.map_or(0, Target::block);
                let again = Record::Entry { replica, segment, entry, commit, slot, block };
                self.carried(&again, span);
                accounts.reappended(replica, position, self.last());
                self.queued.push(again);
            }
        }
    }

    /// The entries of `log` above a held replica's checkpoint, or `None` if recovery would find others.
    pub(super) fn held_log<'a>(
        &self,
        replica: ReplicaId,
        log: impl Iterator<Item = &'a Entry<Payload>>,
    ) -> Option<Vec<Entry<Payload>>> {
        let state = self.lost.get(&replica)?;
        let checkpoint = state.checkpoint.sequence;
        let tail: Vec<_> =
            log.filter(|entry| entry.position.sequence > checkpoint).cloned().collect();
        let is_complete = !state.transfer.is_active()
            && state.transfer.origin().is_none()
            && tail
                .first()
                .map_or(state.applied <= checkpoint, |e| e.position.sequence == checkpoint.next());
        is_complete.then_some(tail)
    }

    /// Whether the tails of the held replicas have room for `entries`.
    pub(super) fn can_carry_held(&self, entries: &[Entry<Payload>]) -> bool {
        let bytes = entries.iter().map(|entry| entry_bytes(entry, false));
        let held = self.tails.holders().filter(|id| self.lost.contains_key(id));
        let bytes: u64 = bytes.chain(held.map(|id| self.tails.bytes_of(id))).sum();
        bytes <= self.shape.files * self.shape.file_bytes / LOST_SHARE
    }

    /// The number that follows those of all durable batches.
    pub(super) fn next_batch(&self) -> u64 {
        self.next_batch
    }

    fn track(&mut self, summary: Summary, bytes: u64) -> Ticket {
        self.last.0 += 1;
        self.in_flight.push_back((summary, bytes));
        self.bytes_in_flight += bytes;
        self.last
    }

    /// Registers a re-appended entry of the tail `first..=last`.
    fn carried(&mut self, record: &Record, (first, last): (Sequence, Sequence)) {
        let Record::Entry { replica, entry, .. } = record else { return };
        let sequence = entry.position.sequence;
        let summary = Summary::Carried { replica: *replica, sequence, first, last };
        self.carried_until = self.track(summary, record_bytes(record));
    }

    pub(super) fn written(&mut self, written: &writer::Written) -> Ticket {
        if self.newest != written.pass {
            self.newest = written.pass;
            self.newest_bytes = 0;
        }
        self.next_batch = written.number + 1;
        self.firsts.entry(written.pass).or_insert(written.number);
        for _ in 0..written.records {
            let queued = self.in_flight.pop_front();
            let (summary, bytes) = queued.expect("only what was queued is written");
            self.newest_bytes += bytes;
            self.bytes_in_flight -= bytes;
            self.hold(written.pass, summary);
        }
        self.durable.0 += written.records as u64;
        self.durable
    }

    fn hold(&mut self, pass: u64, summary: Summary) {
        match summary {
            Summary::Entry(replica, sequence) => {
                // The entries that this one replaces are no longer needed.
                self.forget_above(replica, Sequence(sequence.0.saturating_sub(1)));
                self.hold_entry(pass, replica, sequence);
            }
            Summary::Carried { replica, sequence, first, last } => {
                self.hold_entry(pass, replica, sequence);
                let from = *self.carried_from.entry(replica).or_insert(pass);
                if sequence == last {
                    // The originals can be released only once the entire tail is durable again.
                    self.carried_from.remove(&replica);
                    self.has_carried = true;
                    self.release_duplicates(replica, (from, first));
                }
            }
            Summary::Promise(replica, promise) => {
                let held = self.passes.entry(pass).or_default().entry(replica).or_default();
                held.promise = held.promise.max(Some(promise));
            }
        }
    }

    /// Releases a replica's entries from `first` onwards in passes before `pass`, because later passes
    /// duplicate them.
    pub(super) fn release_duplicates(
        &mut self,
        replica: ReplicaId,
        (pass, first): (u64, Sequence),
    ) {
        let below = Sequence(first.0.saturating_sub(1));
        for (_, pass) in self.passes.range_mut(..pass) {
            pass.entry(replica).and_modify(|held| held.last = held.last.min(below));
        }
    }

    fn hold_entry(&mut self, pass: u64, replica: ReplicaId, sequence: Sequence) {
        let held = self.passes.entry(pass).or_default().entry(replica).or_default();
        held.last = held.last.max(sequence);
        held.first = Some(held.first.map_or(sequence, |first| first.min(sequence)));
    }

    /// Stops retaining a replica's entries above `last`.
    pub(super) fn forget_above(&mut self, replica: ReplicaId, last: Sequence) {
        for held in self.passes.values_mut().filter_map(|pass| pass.get_mut(&replica)) {
            held.last = held.last.min(last);
        }
    }

    fn free_files(&self) -> u64 {
        (self.released + self.shape.files).saturating_sub(self.newest + 1)
    }

    pub(super) fn has_room(&self) -> bool {
        self.free_files() >= self.shape.files / FREE_SHARE
    }

    /// Bytes that can be appended until [`has_room`](Self::has_room) turns false.
    pub(super) fn room_bytes(&self) -> u64 {
        let files = (self.free_files() + 1).saturating_sub(self.shape.files / FREE_SHARE);
        (files * self.shape.file_bytes).saturating_sub(self.newest_bytes + self.bytes_in_flight)
    }

    /// Whether less than half of a file remains until [`has_room`](Self::has_room) turns false.
    pub(super) fn is_nearly_full(&self) -> bool {
        let is_half_used = 2 * (self.newest_bytes + self.bytes_in_flight) >= self.shape.file_bytes;
        self.free_files() < self.shape.files / FREE_SHARE + u64::from(is_half_used)
    }

    /// Whether all tails could be re-appended with the given reserve left. Tails count double, because a
    /// batch that does not fit wastes the end of a file.
    pub(super) fn can_reappend(&self, left: Reserve) -> bool {
        let file = self.shape.file_bytes;
        let kept = self.shape.files * file / RESERVE_SHARE;
        let left = match left {
            Reserve::Double => 2 * kept,
            Reserve::All => kept,
            Reserve::Half => kept / 2,
            Reserve::Quarter => kept / 4,
        };
        self.free_files() * file >= self.bytes_in_flight + 2 * self.tails.bytes() + left
    }

    /// Whether a re-appended tail became durable since the last call, so that its originals can be released.
    pub(super) fn has_carried(&mut self) -> bool {
        std::mem::take(&mut self.has_carried)
    }

    /// Whether half of the ring is in use.
    pub(super) fn is_filling(&self) -> bool {
        self.free_files() < self.shape.files / 2 + 1 && self.released < self.newest
    }

    /// Releases the oldest unneeded passes. If any were released, returns the first retained pass and its
    /// first batch number.
    pub(super) fn release(
        &mut self,
        replicas: &BTreeMap<ReplicaId, Replica>,
    ) -> Option<(u64, u64)> {
        let before = self.released;
        while self.released < self.newest {
            let needed = self.passes.get(&self.released).is_some_and(|pass| {
                let state = |id: &ReplicaId| replicas.get(id).or(self.lost.get(id));
                pass.iter().any(|(id, held)| state(id).is_some_and(|r| held.is_needed(r)))
            });
            if needed {
                break;
            }
            self.passes.remove(&self.released);
            self.firsts.remove(&self.released);
            self.released += 1;
        }
        (self.released > before).then(|| (self.released, self.first_needed()))
    }

    /// Number of the first batch that recovery needs.
    pub(super) fn first_needed(&self) -> u64 {
        *self.firsts.range(self.released..).next().expect("the newest pass has a first batch").1
    }

    /// Replicas whose unapplied entries pin the oldest pass while the ring is filling.
    pub(super) fn stragglers(&self, replicas: &BTreeMap<ReplicaId, Replica>) -> Vec<ReplicaId> {
        if !self.is_filling() || self.durable < self.carried_until {
            return Vec::new();
        }
        let Some(oldest) = self.passes.get(&self.released) else { return Vec::new() };
        let straggles = |id: &ReplicaId, held: &Held| {
            let lost = self.lost.get(id).filter(|_| !self.tails.is_empty(*id));
            let before_tail =
                replicas.get(id).map(|r| r.applied).or(lost.map(|r| r.checkpoint.sequence));
            before_tail.is_some_and(|before| held.first.is_some() && held.last > before)
        };
        oldest.iter().filter(|(id, held)| straggles(id, held)).map(|(id, _)| *id).collect()
    }
}

impl Held {
    fn is_needed(&self, replica: &Replica) -> bool {
        // During a transfer, retain the replica's own entries until the checkpoint covers them.
        let checkpoint = replica.checkpoint.sequence;
        let own = replica.transfer.origin().filter(|own| *own > checkpoint).is_some_and(|own| {
            self.first.is_some_and(|first| first <= own) && self.last > checkpoint
        });
        own || self.first.is_some() && self.last > replica.released
            || self.promise.is_some_and(|promise| promise > replica.saved)
    }
}

impl Summary {
    fn of(record: &Record) -> Self {
        match record {
            Record::Entry { replica, entry, .. } => Self::Entry(*replica, entry.position.sequence),
            Record::Promise { replica, epoch, token, .. } => {
                Self::Promise(*replica, (*epoch, *token))
            }
        }
    }
}
