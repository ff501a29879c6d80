//! Chunk transfer to learners. `replica::catchup` decides what to send; this module reads the chunks on the
//! primary and stores them on the learner.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tidewater_proto::{
    entry::{Entry, Payload},
    geometry::CHUNK_BYTES,
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::{Past, Room},
};
use tokio::sync::Notify;

use crate::{
    budget::{Class, Work},
    replica::{Event, FreezePoint, Replica, Time},
    shard::{
        Job, Jobs, Pace, Purpose, ReadJob, Replicas, Shard, Space, background::pace::charge,
        replicas::frozen,
    },
    store::{ChunkImage, Contents, TransferStore, chunk_extent},
};

/// Fixed cost of a turn that sends entries. A returning server may have missed only a few entries in each of
/// thousands of segments.
const TURN_OVERHEAD_BYTES: u64 = 16 << 10;

/// The primary's plan for an incoming transfer.
pub(in crate::shard) struct Incoming {
    /// The primary's commit point when the transfer began.
    pub(in crate::shard) at: Position,
    /// Chunks allocated on the primary at that point.
    pub(in crate::shard) live: BTreeSet<u32>,
    /// The live chunks that will be sent.
    pub(in crate::shard) follow: BTreeSet<u32>,
}

/// A shard's transfers.
#[derive(Default)]
pub(in crate::shard) struct Transfers {
    incoming: BTreeMap<ReplicaId, Incoming>,
    /// Received chunks waiting for space or for the budget, oldest first. Bounded by each transfer's send window.
    pub(in crate::shard) unplaced: VecDeque<(ReplicaId, CopyId, ChunkImage)>,
    /// Local primaries, each with a learner that waits for a turn, oldest first. A turn sends about one chunk.
    turns: BTreeMap<Work, VecDeque<(ReplicaId, ReplicaId)>>,
    /// Turns whose link is full. They stand aside until the next tick, so that learners on other links can pass.
    delayed: Vec<(Work, (ReplicaId, ReplicaId))>,
}

/// Whether filling `learner` restores redundancy that the segment of the `local` replica has lost.
fn is_repair(replicas: &Replicas, local: ReplicaId, learner: ReplicaId) -> bool {
    replicas.record_of(local).is_some_and(|record| {
        record.members.len() < usize::from(record.replicas) && !record.aside.contains(&learner)
    })
}

impl Transfers {
    /// Queues a learner for its next turn.
    pub(in crate::shard) fn await_turn(
        &mut self,
        replicas: &Replicas,
        primary: ReplicaId,
        learner: ReplicaId,
    ) {
        let work = if is_repair(replicas, primary, learner) { Work::Repair } else { Work::Copy };
        self.turns.entry(work).or_default().push_back((primary, learner));
    }

    /// Returns the delayed turns to the front of their queues.
    pub(in crate::shard) fn resume_turns(&mut self) {
        for (work, turn) in self.delayed.drain(..).rev() {
            self.turns.entry(work).or_default().push_front(turn);
        }
    }

    /// Marks the chunks that `entry` changes as complete unless the transfer sends an image of them, so that
    /// they can be destaged before the transfer ends.
    pub(in crate::shard) fn mark_complete(
        &self,
        contents: &mut Contents,
        id: ReplicaId,
        entry: &Entry<Payload>,
    ) {
        let incoming = self.incoming.get(&id);
        let (Some(incoming), Some(extent)) = (incoming, entry.change.extent()) else { return };
        for chunk in extent.chunks().filter(|chunk| !incoming.follow.contains(chunk)) {
            contents.mark_whole(id, chunk);
        }
    }

    /// Drops the plan of a replica that the shard no longer runs.
    pub(in crate::shard) fn forget(&mut self, id: ReplicaId) {
        self.incoming.remove(&id);
    }

    /// Drops the replica's chunks that are waiting for space.
    pub(in crate::shard) fn discard_chunks(&mut self, id: ReplicaId) {
        self.unplaced.retain(|(replica, ..)| *replica != id);
    }
}

/// Writes incoming transfers to the store.
pub(in crate::shard) struct TransferHandler<'a> {
    state: &'a mut Transfers,
    store: TransferStore<'a>,
    space: &'a mut Space,
    jobs: &'a mut Jobs,
    turn: &'a Notify,
    pace: &'a mut Pace,
    replicas: &'a Replicas,
    now: Time,
    /// Whether chunk writes yield to client I/O.
    low_priority: bool,
}

impl TransferHandler<'_> {
    /// Starts a transfer into a replica that is complete up to `have`, replacing any earlier transfer.
    pub(in crate::shard) fn begin(
        &mut self,
        id: ReplicaId,
        have: Sequence,
        own: Option<FreezePoint>,
        incoming: Incoming,
    ) {
        let at = incoming.at.sequence;
        // Include chunks hidden by newer zeroes: those zeroes may be discarded with a superseded transfer.
        let mut gone = self.store.contents.stored_chunks(id);
        gone.retain(|chunk| !incoming.live.contains(chunk));
        self.state.incoming.insert(id, incoming);
        self.state.discard_chunks(id);
        match own {
            // Checkpoint here, so that the journal need not be retained back to the previous checkpoint.
            Some(point) => self.store.begin_copy_at(frozen(id, point)),
            None => self.store.begin_copy(id, have),
        }
        // Free the chunks that the primary has dropped before new entries write to them.
        for chunk in gone {
            let tag = self.jobs.start(Job::Taken { replica: id, copy: CopyId::NONE, chunk });
            let hole = ChunkImage { chunk, changed: at, image: None };
            self.store.put_chunk(id, hole, false, tag);
        }
        self.turn.notify_one();
    }

    /// Stores a received chunk, or queues it until there is space.
    pub(in crate::shard) fn receive(&mut self, id: ReplicaId, copy: CopyId, image: ChunkImage) {
        self.store.expect_chunk(id, image.chunk);
        self.state.unplaced.push_back((id, copy, image));
        self.place_chunks();
    }

    /// Repair is never held here, because each primary is guaranteed its minimum rate.
    fn admit(&mut self, id: ReplicaId, chunk: u32) -> bool {
        if is_repair(self.replicas, id, id) {
            charge(self.store.contents, self.now, Class::Repair, (id, chunk));
            return true;
        }
        self.pace.admit(self.store.contents.device_for(id, chunk), self.now, Work::Receive)
    }

    /// Stores the queued chunks for which there is space and budget.
    pub(in crate::shard) fn place_chunks(&mut self) {
        for (id, copy, image) in std::mem::take(&mut self.state.unplaced) {
            let chunk = image.chunk;
            let new = image.image.is_some() && !self.store.contents.holds(id, chunk);
            let lacks_space = new && self.space.room() == Room::NONE;
            if lacks_space || image.image.is_some() && !self.admit(id, chunk) {
                self.state.unplaced.push_back((id, copy, image));
                continue;
            }
            if new {
                self.space.claim(id, chunk);
            }
            let tag = self.jobs.start(Job::Taken { replica: id, copy, chunk });
            self.store.put_chunk(id, image, self.low_priority, tag);
            self.turn.notify_one();
        }
    }

    /// Persists that the replica is complete as of `at`.
    pub(in crate::shard) fn end(&mut self, id: ReplicaId, at: Position, applied: Past) {
        let tag = self.jobs.start(Job::Ended { replica: id, at });
        let keep = self.chunks_kept(id);
        self.store.end_copy(id, at, applied, keep, tag);
        self.turn.notify_one();
    }

    /// Consumes the plan and returns the chunks to keep: those live at the start, and those written since.
    fn chunks_kept(&mut self, id: ReplicaId) -> Option<BTreeSet<u32>> {
        let Incoming { at, live, .. } = self.state.incoming.remove(&id)?;
        let table = self.store.contents.chunk_table(id);
        let since = table.iter().filter(|(_, changed)| *changed > at.sequence).map(|(c, _)| *c);
        Some(live.into_iter().chain(since).collect())
    }
}

impl Shard {
    pub(in crate::shard) fn transfer_handler(&mut self) -> TransferHandler<'_> {
        let now = self.local.now();
        TransferHandler {
            now,
            low_priority: self.pace.has_clients(now),
            pace: &mut self.pace,
            replicas: &self.replicas,
            state: &mut self.transfers,
            store: self.store.transfers(),
            space: &mut self.space,
            jobs: &mut self.jobs,
            turn: &self.local.turn,
        }
    }

    /// Lets waiting learners be sent more data, as far as the budget and their links allow.
    pub(in crate::shard) fn give_turns(&mut self) {
        for work in [Work::Repair, Work::Copy] {
            while let Some((primary, learner)) = self.next_turn(work) {
                self.step(primary, Event::Turn { learner });
            }
        }
    }

    fn next_turn(&mut self, work: Work) -> Option<(ReplicaId, ReplicaId)> {
        let Transfers { turns, delayed, .. } = &mut self.transfers;
        let turns = turns.get_mut(&work)?;
        loop {
            let &(id, learner) = turns.front()?;
            let primary = self.replicas.get(id);
            let chunk = primary.and_then(|primary| primary.turn_chunk(learner));
            let entries = primary.and_then(|primary| primary.turn_bytes(learner)).unwrap_or(0);
            let bytes = if chunk.is_some() { CHUNK_BYTES } else { entries + TURN_OVERHEAD_BYTES };
            let mut admit = || {
                let mut budget = self.store.contents.device_for(id, chunk.unwrap_or(0)).budget();
                self.pace.allowance.admit(
                    &mut budget,
                    self.local.now(),
                    work,
                    bytes.min(CHUNK_BYTES),
                )
            };
            let held = |outlet: &_| self.streams.sender.held_bytes(outlet);
            let verdict = match self.replicas.record_of(id) {
                Some(record) => self.peers.admit_transfer(
                    &self.local,
                    (record, learner),
                    (chunk.is_some(), bytes),
                    held,
                    admit,
                ),
                None => Some(admit()),
            };
            match verdict {
                Some(is_admitted) => return turns.pop_front_if(|_| is_admitted),
                None => delayed.extend(turns.pop_front().map(|turn| (work, turn))),
            }
        }
    }

    /// Reads a chunk for a learner. A hole is answered immediately.
    pub(in crate::shard) fn read_chunk(
        &mut self,
        replica: ReplicaId,
        (learner, copy): (ReplicaId, CopyId),
        (chunk, since): (u32, Option<Time>),
    ) {
        let extent =
            chunk_extent(chunk, self.local.segment_bytes).expect("a chunk lies in its segment");
        let changed = self.store.contents.last_change(replica, chunk);
        let changed = changed.filter(|_| self.store.contents.holds(replica, chunk));
        let Some(changed) = changed else {
            let changed = self.replicas.get(replica).map(Replica::commit_point).unwrap_or_default();
            self.events
                .step(replica, Event::CopyRead { learner, copy, chunk, changed, image: None });
            return;
        };
        let purpose = Purpose::Learner { learner, copy, chunk, since, changed };
        self.read(ReadJob::new(replica, extent, purpose));
    }
}
