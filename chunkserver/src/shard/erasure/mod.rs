//! Serves and creates erasure-coded chunks at a segment's primary. The fragments themselves are the business of
//! [`fragments`](super::fragments). See docs/internals/erasure.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reads` | sends each read to the store or to the fragments |
//! | `thaws` | turns coded chunks back into replicated ones |
//! | `jobs` | drives the [coding job](crate::erasure) of each segment |
//! | `schedule` | when each job runs |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod jobs;
mod reads;
mod schedule;
mod thaws;

use std::{collections::BTreeMap, ops::Range};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{BaseId, ReplicaId},
    peer::Refusal,
};

use super::{
    Admission, Events, Fragments, Local, Pace, Peers, Purpose, ReadJob, Replicas, ShardEvent,
    Space, Tiering, context,
    fragments::{FragmentEvent, Service},
};
use crate::{
    erasure::Command,
    replica::CodingEffect,
    store::{Backpressure, Contents, Damaged, Destaging, FragmentStore, Journal, Moves, Reads},
};
pub(super) use reads::Consumer;
pub(super) use thaws::Thaws;

/// Jobs that run in one turn of the event loop.
const RUNS_PER_TURN: usize = 8;

/// A shard's state for the coded chunks of its replicas.
#[derive(Default)]
pub(super) struct Erasure {
    /// By ticket. Bounded by the open requests, the thaws and the base writer's window.
    fetches: BTreeMap<u64, Fetch>,
    last_ticket: u64,
    pub(super) thaws: Thaws,
    jobs: jobs::Jobs,
}

/// A fetch from the fragments of a base.
struct Fetch {
    replica: ReplicaId,
    base: BaseId,
    extent: Extent,
    /// The read that waits for the data, or `None` for a thaw.
    read: Option<ReadJob>,
}

/// A unit of work that steps at most one replica, so that the next one sees the result.
pub(super) enum Task {
    Effect(ReplicaId, CodingEffect),
    Fragment(FragmentEvent),
    /// Ends and starts thaws.
    Thaws,
    /// Offers one fetched chunk to its replica.
    WriteThaw,
    /// Runs up to this many jobs, and then reads chunks for the base writer.
    Jobs(usize),
    Command(ReplicaId, Command),
    Code(ReplicaId, BaseId, Range<u32>),
}

context!(with_erasure(erasure: Erasure) {
    local: &'a Local,
    replicas: &'a Replicas,
    space: &'a mut Space,
    pace: &'a mut Pace,
    peers: &'a Peers,
    admission: &'a mut Admission,
    tiering: &'a Tiering,
    fragments: &'a mut Fragments,
    events: &'a mut Events,
} store {
    contents: &'a mut Contents,
    reads: &'a mut Reads,
    destaging: &'a mut Destaging,
    moves: &'a mut Moves,
    journal: &'a Journal,
    damaged: &'a Damaged,
});

impl Context<'_> {
    fn backpressure(&self) -> Backpressure<'_> {
        Backpressure::new(self.contents, self.journal, self.destaging)
    }

    fn queue(&mut self, task: Task) {
        self.events.push(ShardEvent::Erasure(task));
    }

    fn fragments(&mut self) -> Service<'_> {
        let Self { contents, reads, destaging, moves, journal, damaged, .. } = self;
        let store = FragmentStore { contents, reads, destaging, moves, journal, damaged };
        let Self { fragments, local, replicas, space, pace, peers, .. } = self;
        fragments.service(local, replicas, store, space, pace, peers)
    }

    /// Whether waiting for the chunk is pointless. The record of the served epoch is newer than every `Code` entry's
    /// base, so a base that it lacks has been retired. Forced recovery can revive a reference to such a base.
    fn is_gone(&self, replica: ReplicaId, base: BaseId, chunk: u32) -> bool {
        self.replicas.record_of(replica).is_some_and(|record| {
            self.replicas[replica].serves() == Some(record.epoch)
                && record.coding.base(base).is_none_or(|base| !base.chunks.contains(chunk))
        })
    }
}

impl Erasure {
    /// Must see every entry that a replica applies.
    pub(super) fn applied(&mut self, local: &Local, replica: ReplicaId) {
        self.jobs.schedule.committed(replica, &*local.clock);
    }

    /// Queues the finished fetches and builds, and the work that may be due.
    pub(super) fn advance(&self, cx: &mut Context<'_>) {
        let events = cx.fragments.take_events();
        if events.is_empty() && self.thaws.is_idle() && self.jobs.is_idle(&*cx.local.clock) {
            return;
        }
        for event in events {
            cx.queue(Task::Fragment(event));
        }
        cx.queue(Task::Thaws);
        cx.queue(Task::Jobs(RUNS_PER_TURN));
    }

    pub(super) fn run(&mut self, cx: &mut Context<'_>, task: Task) {
        match task {
            Task::Effect(replica, CodingEffect::Read(id, extent)) => {
                cx.events.read(ReadJob::new(replica, extent, Purpose::Client(id)));
            }
            Task::Effect(replica, CodingEffect::Extents(id, extent)) => {
                cx.answer_extents(replica, id, extent);
            }
            Task::Effect(replica, CodingEffect::Thaw(chunk)) => {
                self.thaws.want(replica, chunk);
                cx.local.wake();
            }
            Task::Fragment(FragmentEvent::Fetched { ticket, result }) => {
                self.fetch_ended(cx, ticket, result);
            }
            Task::Fragment(FragmentEvent::BuildEnded { segment, base, hashes }) => {
                self.base_written(cx, (segment, base), hashes);
            }
            Task::Thaws => self.advance_thaws(cx),
            Task::WriteThaw => self.write_thaw(cx),
            Task::Jobs(runs) => self.advance_jobs(cx, runs),
            Task::Command(replica, command) => self.do_command(cx, replica, command),
            Task::Code(replica, base, chunks) => self.code(cx, replica, base, chunks),
        }
    }

    fn fetch_ended(&mut self, cx: &mut Context<'_>, ticket: u64, result: Result<Payload, Refusal>) {
        let Some(Fetch { replica, base, extent, read }) = self.fetches.remove(&ticket) else {
            debug_assert!(false, "fetch completion without a fetch");
            return;
        };
        let chunk = extent.chunks().start;
        let result = match result {
            Err(_) if cx.is_gone(replica, base, chunk) => Err(Refusal::Corrupt),
            result => result,
        };
        match read {
            Some(read) => self.read_fetched(cx, read, base, result),
            None => self.thaw_fetched(cx, (replica, chunk), base, result),
        }
    }

    fn fetch(&mut self, cx: &mut Context<'_>, fetch: Fetch) {
        let segment = cx.replicas[fetch.replica].segment();
        self.last_ticket += 1;
        cx.fragments().fetch(self.last_ticket, segment, fetch.base, fetch.extent);
        self.fetches.insert(self.last_ticket, fetch);
    }
}
