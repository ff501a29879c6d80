//! The queue between the features and the replicas.
//!
//! A feature never steps a replica or calls back into the shard. It queues a [`ShardEvent`], which the loop handles
//! after the feature has returned. The queue is depth-first: the events that a handler queues run in their order, and
//! before any older event. A feature that must see the result of a step before its next decision therefore queues the
//! step and then its own continuation, and nothing unrelated runs between a decision and its step.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

use tidewater_proto::{
    entry::Payload,
    ids::ReplicaId,
    peer::{Reply, Request},
    rpc,
};

use super::{ReadJob, Shard, ShardReport, erasure, net::clients::fresh_chunks, snapshots};
use crate::replica::{Event, RequestId};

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
    /// Reports a verification, with the traffic that filled the verified replicas.
    Verified(rpc::VerifyResult),
    /// Gives a request to its replica. See [`Events::pass`].
    Request(ReplicaId, RequestId, Request<Payload>),
    AnnounceRoom,
    /// A write of the shard's own, which is subject to admission control.
    Write(RequestId, Request<Payload>),
    RefuseUnsequenced(ReplicaId),
    Snapshots(snapshots::Pass),
    Erasure(erasure::Task),
}

/// The events that the loop has yet to handle, next first.
#[derive(Default)]
pub(super) struct Events {
    queue: VecDeque<ShardEvent>,
    /// Number of events that the current handler has queued.
    added: usize,
}

impl Events {
    pub(super) fn push(&mut self, event: ShardEvent) {
        self.queue.insert(self.added, event);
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
    /// Handles the events that the caller has queued, and all that follow from them.
    pub(super) fn drain(&mut self) {
        let older = self.events.queue.len() - self.events.added;
        while self.events.queue.len() > older
            && let Some(event) = self.events.pop()
        {
            self.handle(event);
        }
        self.events.queue.shrink_to(RETAINED_CAPACITY);
    }

    fn handle(&mut self, event: ShardEvent) {
        match event {
            ShardEvent::Step(replica, event) => self.step(replica, event),
            ShardEvent::Reply(id, reply) => self.reply(id, reply),
            ShardEvent::Read(read) => self.read(read),
            ShardEvent::Report(report) => self.reports.send(report),
            ShardEvent::Destage if self.store.is_destaging() => {}
            ShardEvent::Destage => self.freeze(),
            ShardEvent::Verified(result) => {
                let traffic = Some(self.streams.sender.report(&result.matched));
                self.reports.send(ShardReport::Verified(rpc::VerifyResult { traffic, ..result }));
            }
            ShardEvent::Request(replica, id, request) => {
                let fresh = fresh_chunks(&self.store, replica, &request.action);
                self.step(replica, Event::Request { id, request, fresh });
            }
            ShardEvent::AnnounceRoom => self.announce_room(),
            ShardEvent::Write(id, request) => self.admit_write(id, request),
            ShardEvent::RefuseUnsequenced(replica) => {
                let mut effects = Vec::new();
                if let Some(owned) = self.replicas.owned.get_mut(&replica) {
                    owned.replica.refuse_unsequenced(&mut effects);
                }
                self.perform(replica, effects);
            }
            ShardEvent::Snapshots(pass) => self.with_snapshots(|s, cx| s.resume(cx, pass)),
            ShardEvent::Erasure(task) => self.with_erasure(|erasure, cx| erasure.run(cx, task)),
        }
    }
}
