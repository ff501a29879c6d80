//! The queue between the features and the replicas.
//!
//! A feature never steps a replica or calls back into the shard. It queues a [`ShardEvent`], which the loop handles
//! after the feature has returned. The queue is depth-first: the events that a handler queues run in their order, and
//! before any older event. A feature that must see the result of a step before its next decision therefore queues the
//! step and then its own continuation, and nothing unrelated runs between a decision and its step.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::VecDeque, rc::Rc};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{CopyId, ReplicaId, SegmentId},
    peer::{Action, Reply, Request},
    rpc,
};

use super::{
    ReadJob, Shard, ShardReport, background::repair::GONE, effects::ReadFailure, erasure,
    locations::Locating, net::clients::fresh_chunks, sharing, snapshots,
};
use crate::replica::{Event, RequestId, Time};

/// Declares a feature's `Context`, which borrows the listed fields of [`Shard`] and the listed parts of its store,
/// and the method that lends it.
macro_rules! context {
    (
        $with:ident($state:ident: $feature:ty) { $($field:ident: $borrow:ty,)* }
        store { $($part:ident: $part_borrow:ty,)* }
    ) => {
        /// The parts of the shard that this feature borrows for one event.
        pub(super) struct Context<'a> {
            $($field: $borrow,)*
            $($part: $part_borrow,)*
        }

        impl super::Shard {
            pub(super) fn $with<T>(&mut self, f: impl FnOnce(&mut $feature, &mut Context<'_>) -> T) -> T {
                let Self { $state, $($field,)* store, .. } = self;
                let crate::store::ShardStore { $($part,)* .. } = store;
                f($state, &mut Context { $($field,)* $($part),* })
            }
        }
    };
}
pub(super) use context;

/// Capacity that the queue keeps after a burst, such as one event for every replica.
const RETAINED_CAPACITY: usize = 64;

/// Work for the loop.
#[allow(clippy::large_enum_variant)] // boxing would add an allocation to every request
pub(super) enum ShardEvent {
    Step(ReplicaId, Event<Payload>),
    Reply(RequestId, Reply),
    Read(ReadJob),
    Report(ShardReport),
    /// Starts a destage round, unless one is running.
    Destage,
    /// A read of a snapshot is being served from this stored data. Clones read their parent this way, so they all share
    /// its heat and its history.
    SnapshotRead(SegmentId, Extent),
    /// Reports a verification, with the traffic that filled the verified replicas.
    Verified(rpc::VerifyResult),
    /// Gives a request to its replica. See [`Events::pass`].
    Request(ReplicaId, RequestId, Request<Payload>),
    AnnounceRoom,
    /// Submits a write to admission control.
    Write(RequestId, Request<Payload>),
    /// Serves a read whose turn has come.
    Serve(RequestId, Request<Payload>),
    /// Answers a `Locate` request that its replica has accepted.
    Locate(RequestId, Box<Locating>),
    Sharing(sharing::Started),
    RefuseUnsequenced(ReplicaId),
    RefuseParked(ReplicaId),
    /// Follows the [`Write`](Self::Write) of a snapshot state machine that need not wait for its commit.
    CheckSequenced(ReplicaId, RequestId),
    Snapshots(snapshots::Pass),
    Erasure(erasure::Task),
    /// Repeats a read after block repair.
    Retry(ReadJob),
    /// Fails a read that block repair could not help.
    Fail(ReadJob, Rc<ReadFailure>),
    /// Lists a primary's chunks for a learner.
    PlanCopy(ReplicaId, ReplicaId),
    ReadChunk(ReplicaId, (ReplicaId, CopyId), (u32, Option<Time>)),
}

/// The events that the loop has yet to handle, next first.
#[derive(Default)]
pub(super) struct Events {
    queue: VecDeque<ShardEvent>,
    /// Number of events that the current handler has queued.
    added: usize,
    is_draining: bool,
}

impl Events {
    pub(super) fn push(&mut self, event: ShardEvent) {
        if self.added == self.queue.len() {
            self.queue.push_back(event);
        } else {
            self.queue.insert(self.added, event);
        }
        self.added += 1;
    }

    pub(super) fn step(&mut self, replica: ReplicaId, event: Event<Payload>) {
        self.push(ShardEvent::Step(replica, event));
    }

    pub(super) fn reply(&mut self, id: RequestId, reply: Reply) {
        self.push(ShardEvent::Reply(id, reply));
    }

    pub(super) fn read(&mut self, read: ReadJob) {
        self.push(ShardEvent::Read(read));
    }

    /// Gives a request to its replica, which first learns the current allowance for new chunks.
    pub(super) fn pass(&mut self, replica: ReplicaId, id: RequestId, request: Request<Payload>) {
        self.push(ShardEvent::AnnounceRoom);
        self.push(ShardEvent::Request(replica, id, request));
    }

    fn pop(&mut self) -> Option<ShardEvent> {
        self.added = 0;
        self.queue.pop_front()
    }
}

impl Shard {
    /// Delivers an event to a replica, and handles all that follows from it. Handlers use [`Events::step`] instead.
    pub(super) fn step(&mut self, replica: ReplicaId, event: Event<Payload>) {
        debug_assert!(self.events.queue.is_empty(), "earlier events were not drained");
        self.drain();
        // Bypassing the queue saves two copies of the event.
        self.events.is_draining = true;
        self.step_replica(replica, event);
        self.handle_queued();
    }

    /// Handles the queued events, and all that follow from them.
    #[inline]
    pub(super) fn drain(&mut self) {
        // A nested step could put its entries in the journal ahead of the outer step's.
        assert!(!self.events.is_draining, "an event handler drained the queue");
        if !self.events.queue.is_empty() {
            self.handle_queued();
        }
    }

    fn handle_queued(&mut self) {
        self.events.is_draining = true;
        while let Some(event) = self.events.pop() {
            self.handle(event);
        }
        self.events.is_draining = false;
        if self.events.queue.capacity() > RETAINED_CAPACITY {
            self.events.queue.shrink_to(RETAINED_CAPACITY);
        }
    }

    fn handle(&mut self, event: ShardEvent) {
        match event {
            ShardEvent::Step(replica, event) => self.step_replica(replica, event),
            ShardEvent::Reply(id, reply) => self.reply(id, reply),
            ShardEvent::Read(read) => self.read(read),
            ShardEvent::Report(report) => self.reports.send(report),
            ShardEvent::Destage if self.store.destaging.is_running() => {}
            ShardEvent::Destage => self.freeze(),
            ShardEvent::Verified(result) => {
                let traffic = Some(self.streams.sender.report(&result.matched));
                self.reports.send(ShardReport::Verified(rpc::VerifyResult { traffic, ..result }));
            }
            ShardEvent::Request(replica, id, request) => {
                let fresh = fresh_chunks(&self.store.contents, replica, &request.action);
                self.step_replica(replica, Event::Request { id, request, fresh });
            }
            ShardEvent::SnapshotRead(segment, extent) => {
                self.with_tiering(|t, cx| t.requested(cx, segment, &Action::Read { extent }));
            }
            ShardEvent::Locate(id, locating) => {
                let reply = self.finish_locating(&locating);
                self.reply(id, reply);
            }
            ShardEvent::AnnounceRoom => self.announce_room(),
            ShardEvent::Write(id, request) => self.admit_write(id, request),
            ShardEvent::Serve(id, request) => self.serve(id, request),
            ShardEvent::Sharing(started) => self.with_sharing(|s, cx| s.started(cx, &started)),
            ShardEvent::RefuseUnsequenced(replica) => {
                let mut effects = Vec::new();
                if let Some(owned) = self.replicas.owned.get_mut(&replica) {
                    owned.replica.refuse_unsequenced(&mut effects);
                }
                self.perform(replica, effects);
            }
            ShardEvent::RefuseParked(replica) => {
                let mut effects = Vec::new();
                if let Some(owned) = self.replicas.owned.get_mut(&replica) {
                    owned.replica.refuse_parked(&mut effects);
                }
                self.perform(replica, effects);
            }
            ShardEvent::CheckSequenced(replica, id) => {
                self.with_snapshots(|snapshots, cx| snapshots.check_sequenced(cx, replica, id));
            }
            ShardEvent::Snapshots(pass) => self.with_snapshots(|s, cx| s.resume(cx, pass)),
            ShardEvent::Erasure(task) => self.with_erasure(|erasure, cx| erasure.run(cx, task)),
            ShardEvent::Retry(job) if self.replicas.complete(job.replica).is_some() => {
                self.read(job);
            }
            // The replica has since been removed, or has begun to receive a transfer.
            ShardEvent::Retry(read) => self.read_ended(read, Err(&GONE)),
            ShardEvent::Fail(read, error) => self.read_ended(read, Err(&error)),
            ShardEvent::PlanCopy(replica, learner) => {
                let chunks = self.store.contents.chunk_table(replica);
                self.step_replica(replica, Event::CopyPlan { learner, chunks });
            }
            ShardEvent::ReadChunk(id, transfer, chunk) => self.read_chunk(id, transfer, chunk),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handlers_events_run_in_order_and_before_older_events() {
        let mut events = Events::default();
        let queue = |events: &mut Events, ids: &[u64]| {
            for &id in ids {
                events.step(ReplicaId(id), Event::Tick);
            }
        };
        queue(&mut events, &[1, 2]);
        let mut order = Vec::new();
        while let Some(ShardEvent::Step(ReplicaId(id), _)) = events.pop() {
            order.push(id);
            if id < 12 {
                queue(&mut events, &[10 * id + 1, 10 * id + 2]);
            }
        }
        assert_eq!(order, [1, 11, 111, 112, 12, 2, 21, 22]);
    }
}
