//! Executes the effects that replicas emit, and handles store completions.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    entry::{Change, Payload},
    ids::ReplicaId,
    peer::{Refusal, Reply},
};

use super::{
    Job, Journaled, Owned, Purpose, ReadJob, Shard, ShardEvent, ShardReport, Sharing, Tiering,
    background::transfer::Incoming,
    capacity::unallocated,
    erasure::{Consumer, Task},
    fragments::TAGS,
};
use crate::{
    replica::{Effect, Event, Persist, entry_bytes},
    store::{ChunkImage, Completion, ReadError, Record, Ticket},
};

/// How long a transfer retries a corrupt chunk while a replica that may hold intact data is unreachable. Long
/// enough for a reboot.
const REPAIR_WAIT_MAX: Duration = Duration::from_mins(5);

/// Capacity that a buffer keeps after a burst.
const RETAINED_CAPACITY: usize = 256;

/// Collections that are empty between uses. They keep their memory, so that a request does not allocate them.
#[derive(Default)]
pub(super) struct Buffers {
    effects: Vec<Effect<Payload>>,
    completions: Vec<Completion>,
    /// For each replica in a durable batch, the number of its last record.
    persisted: BTreeMap<ReplicaId, u64>,
}

impl Shard {
    /// Delivers an event to a replica, and executes the effects.
    pub(super) fn step_replica(&mut self, id: ReplicaId, event: Event<Payload>) {
        let Some(Owned { replica, .. }) = self.replicas.owned.get_mut(&id) else { return };
        let now = self.local.now();
        let led = replica.leads();
        let mut effects = std::mem::take(&mut self.buffers.effects);
        replica.step(now, event, &mut effects);
        self.replicas.activity.observe(replica, led, now);
        self.perform(id, effects.drain(..));
        effects.shrink_to(RETAINED_CAPACITY);
        self.buffers.effects = effects;
    }

    /// Executes a replica's effects in order. Whatever may step a replica is queued, and so follows all of them.
    pub(super) fn perform(
        &mut self,
        id: ReplicaId,
        effects: impl IntoIterator<Item = Effect<Payload>>,
    ) {
        for effect in effects {
            self.do_effect(id, effect);
        }
    }

    fn do_effect(&mut self, id: ReplicaId, effect: Effect<Payload>) {
        match effect {
            Effect::Persist(persist) => self.persist(id, persist),
            Effect::Send(envelope) => self.send_peer(envelope),
            Effect::Apply(entry) => {
                self.zeroed |= matches!(entry.change, Change::Zero { .. } | Change::Code { .. });
                self.transfers.mark_complete(&mut self.store.contents, id, &entry);
                self.verifier.applied(id, &entry);
                self.store.apply(id, &entry);
                self.with_tiering(|tiering, cx| tiering.applied(cx, id, &entry.change));
                if let Change::Code { extent, .. } = entry.change {
                    self.jobs.mark_overtaken(id, extent);
                }
                self.erasure.applied(&self.local, id);
            }
            Effect::Reply(request, reply) => self.reply(request, reply),
            // Not routed: the replica's coded map may already reflect later effects of this step.
            Effect::Read(request, extent) => {
                self.read_stored(ReadJob::new(id, extent, Purpose::Client(request)));
            }
            Effect::Extents(request, extent) => {
                let runs = self.store.contents.extents(id, extent);
                self.reply(request, Reply::Extents(runs));
            }
            Effect::Coding(what) => self.events.push(ShardEvent::Erasure(Task::Effect(id, what))),
            Effect::Compare { id: request, extent, expect } => {
                let purpose = Purpose::Compare { id: request, expect };
                self.events.read(ReadJob::new(id, extent, purpose));
            }
            Effect::Propose { epoch, change, reason } => {
                let segment = self.replicas[id].segment();
                self.reports.send(ShardReport::Propose { segment, epoch, change, reason });
            }
            Effect::Active { epoch, token } => {
                let segment = self.replicas[id].segment();
                self.reports.send(ShardReport::Active { segment, epoch, token });
                self.with_snapshots(|snapshots, cx| snapshots.wake(cx, id));
                self.with_erasure(|erasure, cx| erasure.wake(cx, id));
            }
            Effect::PlanCopy { learner } => self.events.push(ShardEvent::PlanCopy(id, learner)),
            Effect::AwaitTurn { learner } => {
                self.transfers.await_turn(&self.replicas, id, learner);
                self.local.wake();
            }
            Effect::ReadChunk { learner, copy, chunk, since } => {
                self.events.push(ShardEvent::ReadChunk(id, (learner, copy), (chunk, since)));
            }
            Effect::BeginCopy { at, have, live, follow, own } => {
                let live = live.into_iter().collect();
                let follow = follow.into_iter().collect();
                if self.replicas.has(id) {
                    self.transfer_handler().begin(id, have, own, Incoming { at, live, follow });
                }
            }
            Effect::TakeChunk { copy, chunk, changed, image, .. } => {
                self.transfer_handler().receive(id, copy, ChunkImage { chunk, changed, image });
            }
            Effect::EndCopy { at, applied } => self.transfer_handler().end(id, at, applied),
        }
    }

    fn persist(&mut self, replica: ReplicaId, persist: Persist<Payload>) {
        let Some(owned) = self.replicas.owned.get_mut(&replica) else { return };
        owned.persists += 1;
        let segment = owned.replica.segment();
        let count = owned.persists;
        let since = self.local.now();
        let is_replicated = !owned.replica.leads();
        let mut is_awaited = false;
        let (record, bytes) = match persist {
            Persist::Entry { entry, commit } => {
                if entry.change.extent().is_some() {
                    self.pace.serve(since);
                }
                // Thaws, coding and a learner's catch-up must not yield to their own entries.
                is_awaited = entry.op.is_some()
                    && self
                        .replicas
                        .records
                        .get(&segment)
                        .is_some_and(|r| r.member(replica).is_some());
                for chunk in unallocated(&self.store.contents, replica, &entry.change) {
                    self.space.claim(replica, chunk);
                }
                let bytes = entry_bytes(&entry);
                if let Some(extent) = entry.change.extent().filter(|_| is_replicated) {
                    self.with_sharing(|s, cx| s.replicated(cx, replica, extent, bytes));
                }
                (Record::Entry { replica, segment, entry, commit, slot: None, block: 0 }, bytes)
            }
            Persist::Promise { epoch, token } => {
                (Record::Promise { replica, segment, epoch, token }, 0)
            }
        };
        self.journaling_bytes += bytes;
        let ticket = self.store.append(record);
        let volume = segment.volume;
        self.stats.watches.time_record(&self.local, ticket, self.journaling_bytes);
        self.journaled.push_back(Journaled {
            ticket,
            replica,
            count,
            bytes,
            is_awaited,
            volume,
            since,
        });
        self.local.wake();
    }

    /// Handles completed store operations.
    pub fn poll_store(&mut self) {
        let mut done = std::mem::take(&mut self.buffers.completions);
        self.store.poll(&mut done);
        // Handle lost replicas first: the store has dropped them, so reading one would return zeroes.
        done.sort_by_key(|completion| !matches!(completion, Completion::Lost { .. }));
        let has_lost = matches!(done.first(), Some(Completion::Lost { .. }));
        for completion in done.drain(..) {
            self.complete(completion);
        }
        if has_lost {
            self.review_holds();
        }
        done.shrink_to(RETAINED_CAPACITY);
        self.buffers.completions = done;
        self.with_tiering(Tiering::finish_moves);
        if self.store.freeze_wanted() {
            self.freeze();
        }
        self.erasure.thaws.queue_writes(&mut self.events);
        self.drain();
        self.resume_writes();
        self.with_sharing(Sharing::advance);
        self.drain();
    }

    pub(super) fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Durable(ticket) => self.durable(ticket),
            Completion::Probed => self.stats.watches.time_probe(&self.local),
            Completion::Read { tag: tag @ TAGS.., result } => {
                self.fragments().read_done(tag, result);
            }
            Completion::ChunkPut { tag: tag @ TAGS.. } => self.fragments().written(tag),
            Completion::Read { tag, result } => self.read_done(tag, result),
            Completion::ChunkPut { tag } | Completion::CopyEnded { tag } => self.copied(tag),
            Completion::Mended { tag, outcome } => self.repair().verified(tag, &outcome),
            Completion::Destaged(points) => {
                for (replica, checkpoint) in points {
                    self.events.step(replica, Event::Destaged(checkpoint));
                }
            }
            Completion::Deleted { replica } => self.deleted(replica),
            Completion::Lost { replica } => self.lose(replica),
            Completion::DeviceFailed(failure) => {
                let failure = &failure as &dyn std::error::Error;
                tracing::error!(failure, "storage is out of service");
                self.reports.send(ShardReport::Failed);
            }
        }
        self.drain();
    }

    fn durable(&mut self, ticket: Ticket) {
        self.stats.watches.time_durable(&self.local, ticket);
        let now = self.local.now();
        while let Some(journaled) = self.journaled.pop_front_if(|j| j.ticket <= ticket) {
            self.journaling_bytes -= journaled.bytes;
            if journaled.bytes > 0 {
                self.stats.telemetry.journaled(journaled.volume, now.since(journaled.since));
            }
            if journaled.is_awaited {
                self.pace.measure(now.since(journaled.since));
            }
            self.buffers.persisted.insert(journaled.replica, journaled.count);
        }
        while let Some((id, count)) = self.buffers.persisted.pop_first() {
            self.events.step(id, Event::Persisted(count));
        }
    }

    /// Starts a read from the store or, if it is for a coded chunk, from the fragments.
    pub(super) fn read(&mut self, read: ReadJob) {
        if !read.sees_coded() {
            self.read_stored(read);
        } else if let Some(read) = self.with_erasure(|erasure, cx| erasure.route(cx, read)) {
            self.read_stored(read);
        }
    }

    /// Starts a read from the store. Completes it immediately if all the data is in memory.
    fn read_stored(&mut self, read: ReadJob) {
        let replica = read.replica;
        let extent = read.extent;
        // Transfer and scrub reads yield to clients. Repair reads do not, because a remote client may be
        // waiting.
        let can_wait = matches!(
            read.purpose,
            Purpose::Learner { .. }
                | Purpose::Coded(Consumer::Build { .. })
                | Purpose::Scrub
                | Purpose::Recheck
                | Purpose::Verify(_)
                | Purpose::Stream(_)
        );
        let aside = can_wait && self.pace.has_clients(self.local.now());
        let lossy = read.lossy;
        // Neither a cached block nor a piece may hide corruption from a check.
        let is_check =
            matches!(read.purpose, Purpose::Scrub | Purpose::Recheck | Purpose::Verify(_));
        let is_client = matches!(read.purpose, Purpose::Client(_));
        let tag = self.jobs.start(Job::Read(read));
        self.with_stats(|stats, cx| stats.watches.time_read(cx, tag, extent));
        let found = if lossy {
            self.store.reader().read_lossy(replica, extent, tag)
        } else if is_check {
            self.store.reader().read_uncached(replica, extent, aside, tag)
        } else {
            self.store.reader().read(replica, extent, aside, tag)
        };
        if let Some(found) = found {
            self.stats.watches.forget_read(&self.local, tag);
            return self.read_done(tag, Ok(found));
        }
        if is_client {
            self.store.contents.note_client_read(replica, extent);
        }
        self.local.wake();
    }

    fn read_done(&mut self, tag: u64, result: Result<Payload, ReadError>) {
        self.stats.watches.time_read_end(&self.local, tag);
        self.with_sharing(|sharing, cx| sharing.read_done(cx, tag));
        let Some(Job::Read(read)) = self.jobs.finish(tag) else {
            debug_assert!(false, "read completion without a read job");
            return;
        };
        match result {
            _ if read.overtaken => self.read(read),
            Ok(found) => self.read_ended(read, Ok(found)),
            Err(error) if error.is_of_these_bytes() && !read.lossy => {
                self.repair().start(read, error);
            }
            Err(error) => self.read_ended(read, Err(&ReadFailure::Store(error))),
        }
    }

    /// Passes the result of a read, after any block repair, to its consumer.
    pub(super) fn read_ended(&mut self, read: ReadJob, result: Result<Payload, &ReadFailure>) {
        let replica = read.replica;
        let extent = read.extent;
        let is_corrupt = matches!(result, Err(ReadFailure::Store(e)) if e.is_of_these_bytes());
        let refused = |error| Reply::Refused(refusal(error));
        match read.purpose {
            Purpose::Client(id) => self.reply(id, result.map_or_else(refused, Reply::Data)),
            Purpose::Coded(_) => {
                self.with_erasure(|e, cx| e.finish_read(cx, read, result.map_err(refusal)));
            }
            Purpose::Compare { id, expect } => {
                if let Err(error) = result {
                    self.reply(id, refused(error));
                }
                let equal = result.is_ok_and(|found| found.data == expect.data);
                self.events.step(replica, Event::Compared { id, equal });
            }
            Purpose::Learner { learner, copy, chunk, changed, since } => match result {
                Ok(found) => {
                    self.local.counters.copied_bytes.fetch_add(found.data.len() as u64, Relaxed);
                    let read =
                        Event::CopyRead { learner, copy, chunk, changed, image: Some(found) };
                    self.events.step(replica, read);
                }
                // Skip the lost blocks so that the rest of the chunk is still replicated.
                Err(error) if error.is_loss(since.map(|at| self.local.now().since(at))) => {
                    self.read(ReadJob { lossy: true, ..read });
                }
                Err(error) => {
                    tracing::error!(%replica, chunk, %error, "cannot read a chunk that another replica needs to catch up");
                    self.events.step(replica, Event::CopyUnread { learner, copy, chunk });
                }
            },
            Purpose::Repair { back, changed } => self.repair().answer(*back, changed, result.ok()),
            Purpose::Stream(loan) => self.streams.lend(&self.local, &loan, result.ok()),
            Purpose::Verify(body) => self.with_verifier(|v, cx| v.read_ended(cx, *body, result)),
            Purpose::Scrub => {
                if result.is_ok() || is_corrupt {
                    self.fragments().scrubbed(replica, extent, is_corrupt);
                }
                if result.is_err() {
                    self.verifier.scrub.fail(self.local.now());
                }
                self.verifier.scrub.finish(&self.local.counters);
            }
            Purpose::Recheck => {
                let chunk = (replica, extent.chunks().start);
                self.with_verifier(|v, cx| v.unreadable.rechecked(cx, chunk, is_corrupt));
            }
            Purpose::Probe => {}
        }
    }

    fn copied(&mut self, tag: u64) {
        match self.jobs.finish(tag) {
            Some(Job::Taken { replica, copy, chunk }) => {
                self.events.step(replica, Event::ChunkTaken { copy, chunk });
            }
            Some(Job::Ended { replica, at }) => self.events.step(replica, Event::CopyEnded(at)),
            Some(Job::Read(_) | Job::Repair) | None => {
                debug_assert!(false, "transfer completion without a transfer job");
            }
        }
    }
}

/// Why a read failed, after any attempt at block repair.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadFailure {
    /// The store's error, when repair was impossible or did not help.
    #[error(transparent)]
    Store(ReadError),
    /// The data is corrupt, and a replica that may have it intact gave no usable answer.
    #[error("checksum mismatch; some replicas have not answered the repair request")]
    Undecided,
    /// The data is corrupt, and only an unresponsive former member may have it intact.
    #[error("no current replica has intact data")]
    Away,
    /// The data is corrupt, and the repair queue is full.
    #[error("checksum mismatch; too many block repairs are in progress")]
    Busy,
    /// The data is corrupt on every replica.
    #[error("no replica has intact data")]
    Lost,
}

impl ReadFailure {
    /// Whether a transfer that has retried for `waited` should skip the corrupt blocks. The wait is bounded
    /// because an unresponsive replica may never return, and the learner may be needed to replace it.
    fn is_loss(&self, waited: Option<Duration>) -> bool {
        match self {
            Self::Lost => true,
            Self::Undecided | Self::Away => waited.is_some_and(|waited| waited >= REPAIR_WAIT_MAX),
            Self::Busy | Self::Store(_) => false,
        }
    }
}

fn refusal(error: &ReadFailure) -> Refusal {
    match error {
        ReadFailure::Undecided | ReadFailure::Busy => Refusal::Busy,
        ReadFailure::Lost | ReadFailure::Away | ReadFailure::Store(ReadError::Corrupt) => {
            Refusal::Corrupt
        }
        ReadFailure::Store(ReadError::Failed(_) | ReadError::OutOfService) => Refusal::Failed,
        ReadFailure::Store(ReadError::Gone) => Refusal::NotPrimary,
    }
}
