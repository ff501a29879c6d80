//! Block repair: replaces corrupt blocks with data from other replicas, then retries the failed read once.
//!
//! The store accepts a replacement that matches the locally stored checksum, or that comes from a replica
//! with the same last change to the chunk. Repair therefore needs no lease, and late or duplicate answers are
//! harmless. Any replica may be asked, unless a return has discarded it, because its sequences then name other
//! changes. Replicas are asked one at a time and skipped on timeout.
//!
//! If no replica has the entire extent intact, each corrupt block is requested separately, because replicas
//! may be corrupt in different blocks. A block counts as lost only when every replica has answered. Until
//! then the reader is asked to retry, which starts a new repair.

use std::{collections::VecDeque, rc::Rc, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, Sequence},
    peer::{RepairBody, RepairMessage},
    units::counted,
};

use crate::{
    replica::{Replica, Time},
    shard::{
        Events, Job, Jobs, Local, Peers, Purpose, ReadJob, Replicas, Shard, ShardEvent,
        effects::ReadFailure, verify::unreadable::Unreadable,
    },
    sharing::{Holdings, SharedBudget},
    store::{Contents, Destaging, ReadError, Reads, RepairOutcome, ShardStore},
};

/// Maximum concurrent repairs. Reads that need another fail as busy.
const REPAIRS: SharedBudget = SharedBudget { common: 32, reserve: 16, modest: 1 };
/// Maximum reads waiting for one repair.
const WAITING_MAX: usize = 256;
/// Maximum concurrent reads for other replicas' repairs. Further requests are dropped and time out.
const ANSWERS_MAX: usize = 16;
/// Timeout for a replica's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::shard) const GONE: ReadFailure = ReadFailure::Store(ReadError::Gone);

/// A repair in progress within one chunk.
struct Repair {
    replica: ReplicaId,
    /// The block-aligned extent to repair.
    wanted: Extent,
    /// The extent currently requested: first all of `wanted`, then single blocks.
    extent: Extent,
    /// All replicas have been tried for `extent`, and the store was asked which blocks remain corrupt.
    exhausted: bool,
    /// Corrupt blocks still to be requested separately.
    rest: Vec<Extent>,
    /// Replicas not yet asked for `extent`.
    ask: VecDeque<ReplicaId>,
    /// The replica last asked, and the deadline for its answer.
    asked: Option<(ReplicaId, Time)>,
    /// Skipped replicas that may have intact data.
    doubtful: Vec<ReplicaId>,
    /// At least one block could not be repaired.
    lost: bool,
    /// An answer arrived while a copy needed the stored row, so the store may have rejected intact but newer data.
    is_inconclusive: bool,
    /// Tag of the store job that is verifying an answer.
    tag: Option<u64>,
    waiting: Vec<ReadJob>,
}

/// A shard's repairs in progress, and the number of reads it is serving for remote repairs.
#[derive(Default)]
pub(in crate::shard) struct BlockRepair {
    open: Vec<Repair>,
    answers: usize,
}

impl BlockRepair {
    pub(in crate::shard) fn involves(&self, replica: ReplicaId) -> bool {
        self.open.iter().any(|repair| repair.replica == replica)
    }
}

/// Handles one repair event, borrowing the parts of the shard that it needs.
pub(in crate::shard) struct RepairHandler<'a> {
    state: &'a mut BlockRepair,
    unreadable: &'a mut Unreadable,
    contents: &'a Contents,
    reads: &'a mut Reads,
    destaging: &'a mut Destaging,
    jobs: &'a mut Jobs,
    local: &'a Local,
    replicas: &'a Replicas,
    peers: &'a Peers,
    events: &'a mut Events,
}

impl RepairHandler<'_> {
    /// Starts or joins a repair for a failed read. Fails the read if its chunks were already repaired, there
    /// is no other replica, or a limit is reached.
    pub(in crate::shard) fn start(&mut self, read: ReadJob, error: ReadError) {
        let Some(extent) = next_chunk(&read) else {
            return self.fail(read, ReadFailure::Store(error));
        };
        self.local.counters.rotten_reads.fetch_add(1, Relaxed);
        let same = |m: &&mut Repair| m.replica == read.replica && m.wanted == extent;
        if let Some(repair) = self.state.open.iter_mut().find(same) {
            if repair.waiting.len() >= WAITING_MAX {
                return self.fail(read, ReadFailure::Busy);
            }
            return repair.waiting.push(read);
        }
        // After a restart, the scrub may start before the segment's record arrives and lists the other replicas.
        // Erasure-coded fragments skip this check: their read error must reach the scrub, which requests a rebuild.
        if self.replicas.has(read.replica) && self.replicas.record_of(read.replica).is_none() {
            return self.fail(read, ReadFailure::Undecided);
        }
        let ask = self.others(read.replica);
        if ask.is_empty() {
            self.unreadable.suspect(read.replica, read.extent);
            return self.fail(read, ReadFailure::Store(error));
        }
        if !self.may_start(read.replica) {
            return self.fail(read, ReadFailure::Busy);
        }
        let replica = read.replica;
        let waiting = vec![read];
        let place = self.place(replica, extent);
        tracing::warn!(%error, "cannot read {place}; repairing from another replica");
        self.state.open.push(Repair {
            replica,
            wanted: extent,
            extent,
            exhausted: false,
            rest: Vec::new(),
            ask,
            asked: None,
            doubtful: Vec::new(),
            lost: false,
            is_inconclusive: false,
            tag: None,
            waiting,
        });
        self.ask_next(self.state.open.len() - 1);
    }

    fn may_start(&self, replica: ReplicaId) -> bool {
        let volume_of = |id| self.replicas.get(id).map(|replica| replica.segment().volume);
        let mut held = Holdings::default();
        for volume in self.state.open.iter().filter_map(|repair| volume_of(repair.replica)) {
            held.take(volume, 1);
        }
        volume_of(replica).is_some_and(|volume| REPAIRS.admits(&held, volume, 1))
    }

    /// The segment's other replicas in the order to ask them: members, learners, former members.
    fn others(&self, replica: ReplicaId) -> VecDeque<ReplicaId> {
        let Some(record) = self.replicas.record_of(replica) else { return VecDeque::new() };
        let copies = record.members.iter().chain(&record.learners).chain(&record.former);
        let may_supply = |&copy: &ReplicaId| copy != replica && !record.recovery.is_discarded(copy);
        copies.map(|copy| copy.replica).filter(may_supply).collect()
    }

    /// Whether equal sequences are known to mean equal changes at the local `replica` and at `other` (INV-RETURN).
    fn shares_log(&self, replica: ReplicaId, other: ReplicaId) -> bool {
        let local = self.replicas.get(replica).zip(self.replicas.record_of(replica));
        // A follower can commit entries after a return before it receives the record that says so.
        local.is_some_and(|(local, record)| {
            local.promised() <= record.epoch && !record.recovery.is_discarded(replica)
        }) && self.others(replica).contains(&other)
    }

    /// Asks the next replica or, if none is left, checks which blocks remain corrupt.
    fn ask_next(&mut self, at: usize) {
        let until = self.local.now().after(ANSWER_TIMEOUT);
        let repair = &mut self.state.open[at];
        let from = repair.replica;
        let extent = repair.extent;
        let segment = self.replicas.get(from).map(Replica::segment);
        let Some(segment) = segment else { return self.give_up(at) };
        if let Some(to) = repair.ask.pop_front() {
            repair.asked = Some((to, until));
            self.send(RepairMessage { segment, from, to, extent, message: RepairBody::Ask });
        } else {
            self.find_corrupt_blocks(at);
        }
    }

    /// Has the store list the blocks that fail their checksums. Any replacement image would do, so this
    /// offers zeroes.
    fn find_corrupt_blocks(&mut self, at: usize) {
        let tag = self.jobs.start(Job::Repair);
        let repair = &mut self.state.open[at];
        repair.exhausted = true;
        repair.tag = Some(tag);
        let replica = repair.replica;
        let extent = repair.extent;
        let zeroes = Payload::new(extent, vec![0; extent.len() as usize].into());
        self.destaging.repair_blocks(
            self.contents,
            self.reads,
            (replica, extent),
            zeroes,
            None,
            tag,
        );
        self.local.wake();
    }

    /// Requests the next corrupt block, or finishes the repair if none is left.
    fn next_block(&mut self, at: usize) {
        if let Some(extent) = self.state.open[at].rest.pop() {
            let mut ask = self.others(self.state.open[at].replica);
            let repair = &mut self.state.open[at];
            ask.retain(|copy| !repair.doubtful.contains(copy));
            repair.extent = extent;
            repair.ask = ask;
            repair.exhausted = false;
            return self.ask_next(at);
        }
        if self.state.open[at].lost {
            return self.give_up(at);
        }
        let waiting = self.state.open.swap_remove(at).waiting;
        for mut read in waiting {
            read.chunks_repaired += 1;
            self.events.push(ShardEvent::Retry(read));
        }
    }

    fn give_up(&mut self, at: usize) {
        let Repair { replica, wanted, doubtful, waiting, is_inconclusive, .. } =
            self.state.open.swap_remove(at);
        let record = self.replicas.record_of(replica);
        let has_left =
            |copy: &ReplicaId| record.is_some_and(|r| r.former.iter().any(|f| f.replica == *copy));
        let error = if !self.replicas.has(replica) {
            GONE
        } else if is_inconclusive {
            ReadFailure::Undecided
        } else if !doubtful.is_empty() && doubtful.iter().all(has_left) {
            self.local.counters.rotten_given_up.fetch_add(1, Relaxed);
            ReadFailure::Away
        } else if !doubtful.is_empty() {
            let place = self.place(replica, wanted);
            let silent = counted(doubtful.len(), "replica");
            tracing::warn!("cannot repair {place} until the next read: {silent} did not answer");
            ReadFailure::Undecided
        } else {
            self.local.counters.rotten_given_up.fetch_add(1, Relaxed);
            ReadFailure::Lost
        };
        if matches!(error, ReadFailure::Away | ReadFailure::Lost) {
            self.unreadable.suspect(replica, wanted);
        }
        let error = Rc::new(error);
        for read in waiting {
            self.events.push(ShardEvent::Fail(read, Rc::clone(&error)));
        }
    }

    /// Names a range of a replica for the log.
    fn place(&self, replica: ReplicaId, extent: Extent) -> String {
        let owner = match self.replicas.record_of(replica) {
            Some(record) => format!("segment {}", record.segment),
            None => format!("replica {replica}"),
        };
        format!("{} bytes at offset {} of {owner}", extent.len(), extent.offset())
    }

    /// Handles a repair request or answer from another replica.
    pub(in crate::shard) fn receive(&mut self, repair: RepairMessage) {
        let RepairMessage { segment, from, to, extent, message } = repair;
        match message {
            RepairBody::Ask => {
                let back = RepairMessage { segment, from: to, to: from, extent, message };
                self.serve_request(back);
            }
            // The request times out, so the block does not count as lost.
            RepairBody::Blocks { .. } | RepairBody::Hole { .. } if !self.shares_log(to, from) => {}
            RepairBody::Blocks { image, changed } => {
                if image.verify(extent).is_ok() {
                    self.take_blocks((to, from), extent, image, changed);
                } else {
                    tracing::warn!(%segment, %from, "repair data corrupted in transit");
                }
            }
            RepairBody::Hole { upto } => self.take_hole((to, from), extent, upto),
            RepairBody::Nothing => {
                if let Some(at) = self.asking((to, from), extent) {
                    self.ask_next(at);
                }
            }
        }
    }

    /// Index of the repair in which `replica` is waiting for `extent` from `asked`.
    fn asking(&self, (replica, asked): (ReplicaId, ReplicaId), extent: Extent) -> Option<usize> {
        self.state.open.iter().position(|m| {
            let to = m.asked.map(|(to, _)| to);
            (m.replica, m.extent, to, m.tag) == (replica, extent, Some(asked), None)
        })
    }

    fn take_blocks(
        &mut self,
        who: (ReplicaId, ReplicaId),
        extent: Extent,
        image: Payload,
        of: Option<Sequence>,
    ) {
        let Some(at) = self.asking(who, extent) else { return };
        let tag = self.jobs.start(Job::Repair);
        self.state.open[at].tag = Some(tag);
        self.state.open[at].is_inconclusive |= self.contents.has_copy(who.0, extent);
        self.destaging.repair_blocks(self.contents, self.reads, (who.0, extent), image, of, tag);
        self.local.wake();
    }

    /// Handles an answer that the chunk is a hole as of `upto`. A hole has no last-change sequence, but
    /// zeroes are correct if the local chunk has not changed after `upto`.
    fn take_hole(&mut self, who: (ReplicaId, ReplicaId), extent: Extent, upto: Sequence) {
        let Some(at) = self.asking(who, extent) else { return };
        let committed = self.replicas.get(who.0).map(Replica::commit_point);
        if committed.is_some_and(|committed| committed < upto) {
            // The hole may come from an entry that is not yet applied locally.
            self.state.open[at].doubtful.push(who.1);
            return self.ask_next(at);
        }
        let changed = self.contents.last_change(who.0, extent.chunks().start);
        let zeroes = Payload::new(extent, vec![0; extent.len() as usize].into());
        self.take_blocks(who, extent, zeroes, changed.filter(|changed| *changed <= upto));
    }

    /// Continues a repair after the store has verified a replacement.
    pub(in crate::shard) fn verified(&mut self, tag: u64, outcome: &RepairOutcome) {
        self.jobs.finish(tag);
        let Some(at) = self.state.open.iter().position(|m| m.tag == Some(tag)) else { return };
        self.local.counters.mended_blocks.fetch_add(outcome.right.into(), Relaxed);
        let Repair { replica, extent, .. } = self.state.open[at];
        let place = self.place(replica, extent);
        let repair = &mut self.state.open[at];
        repair.tag = None;
        if outcome.right > 0 {
            tracing::warn!(blocks = outcome.right, "repaired corrupt blocks among {place}");
        }
        if !outcome.wrong.is_empty() {
            if !repair.exhausted {
                return self.ask_next(at);
            }
            if extent.len() == BLOCK_BYTES {
                if repair.doubtful.is_empty() && !repair.is_inconclusive {
                    tracing::error!("no replica has intact data for {place}");
                }
                repair.lost = true;
            } else {
                let offset = |block: &u32| extent.offset() + u64::from(*block) * BLOCK_BYTES;
                repair.rest = outcome.wrong.iter().map(offset).map(block).collect();
            }
        }
        self.next_block(at);
    }

    fn serve_request(&mut self, back: RepairMessage) {
        let replica = back.from;
        let extent = back.extent;
        // A paused replica may have the blocks, so it must not deny that.
        if self.replicas.paused.contains(&replica) {
            return;
        }
        // The store sees a coded chunk as a hole, but the chunk is not zeroes.
        let stored = self.replicas.complete(replica).filter(|r| !r.coded().overlaps(extent));
        let Some(stored) = stored.filter(|_| extent.is_stored(self.local.segment_bytes)) else {
            return self.send(back.with(RepairBody::Nothing));
        };
        if self.contents.is_hole(replica, extent.chunks().start) {
            let upto = stored.commit_point();
            return self.send(back.with(RepairBody::Hole { upto }));
        }
        if self.state.answers >= ANSWERS_MAX {
            return;
        }
        self.state.answers += 1;
        // Do not start a nested repair. A client read or the scrub will find any local corruption.
        let changed = self.contents.last_change(replica, extent.chunks().start);
        let purpose = Purpose::Repair { back: Box::new(back), changed };
        self.events.read(ReadJob::new(replica, extent, purpose).once());
    }

    /// Answers a remote repair request once the local read has finished.
    pub(in crate::shard) fn answer(
        &mut self,
        back: RepairMessage,
        before: Option<Sequence>,
        found: Option<Payload>,
    ) {
        self.state.answers -= 1;
        let changed = self.contents.last_change(back.from, back.extent.chunks().start);
        let changed = changed.filter(|_| changed == before);
        let message = match found {
            Some(image) => RepairBody::Blocks { image, changed },
            None => RepairBody::Nothing,
        };
        self.send(back.with(message));
    }

    /// Moves one repair on from a replica that did not answer in time. Returns false if there is none.
    pub(in crate::shard) fn skip_silent(&mut self) -> bool {
        let now = self.local.now();
        let late = |m: &Repair| m.tag.is_none() && m.asked.is_some_and(|(_, until)| until <= now);
        let Some(at) = self.state.open.iter().position(late) else { return false };
        let repair = &mut self.state.open[at];
        repair.doubtful.extend(repair.asked.take().map(|(silent, _)| silent));
        self.ask_next(at);
        true
    }

    /// Drops the message if the link is down or congested. The requester then tries another replica.
    fn send(&self, repair: RepairMessage) {
        if let Some(record) = self.replicas.records.get(&repair.segment) {
            self.peers.send_to(record, repair.to, &Frame::Mend(repair));
        }
    }

    fn fail(&mut self, read: ReadJob, error: ReadFailure) {
        self.events.push(ShardEvent::Fail(read, Rc::new(error)));
    }
}

impl Shard {
    pub(in crate::shard) fn repair(&mut self) -> RepairHandler<'_> {
        let Self { repair: state, verifier, store, jobs, local, replicas, peers, events, .. } =
            self;
        let unreadable = &mut verifier.unreadable;
        let ShardStore { contents, reads, destaging, .. } = store;
        RepairHandler {
            state,
            unreadable,
            contents,
            reads,
            destaging,
            jobs,
            local,
            replicas,
            peers,
            events,
        }
    }
}

fn block(offset: u64) -> Extent {
    Extent::stored(offset, BLOCK_BYTES).expect("a block within a replica")
}

/// The blocks of `read` within its first chunk that has not been through repair.
fn next_chunk(read: &ReadJob) -> Option<Extent> {
    let blocks = read.extent.blocks();
    let chunk = read.extent.chunks().nth(read.chunks_repaired)?;
    let first = blocks.start.max(chunk * CHUNK_BLOCKS as u32);
    let end = blocks.end.min((chunk + 1) * CHUNK_BLOCKS as u32);
    let at = u64::from(first) * BLOCK_BYTES;
    let len = u64::from(end - first) * BLOCK_BYTES;
    Extent::stored(at, len).ok()
}
