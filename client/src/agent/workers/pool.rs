//! Assigns work to workers, and reassigns it when one fails.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{SocketAddr, TcpStream},
    sync::{Arc, Condvar, Weak},
    time::{Duration, Instant},
};

use super::{Work, reset};
use crate::relay::flows::Flows;

/// A busy worker that is silent for this long has failed.
const HUNG_AFTER: Duration = Duration::from_secs(1);
/// Datagrams are dropped while a queue is this long. The gate bounds the number of connections.
const QUEUE_MAX: usize = 256;
const FLOWS_MAX: usize = 16_384;

struct Member<S> {
    queue: VecDeque<Work<S>>,
    wake: Arc<Condvar>,
    /// The last sign of life, or `None` while the worker waits for work.
    busy_since: Option<Instant>,
    /// Connections that the thread holds.
    held: Vec<Weak<TcpStream>>,
    failed: bool,
    draining: bool,
}

pub(super) struct Pool<S> {
    members: BTreeMap<u64, Member<S>>,
    registered: u64,
    /// The worker that received the last new connection or flow.
    turn: u64,
    flows: Flows<SocketAddr, u64>,
    /// Work that no worker can take at present.
    orphans: VecDeque<Work<S>>,
    closed: bool,
}

impl<S> Pool<S> {
    pub(super) fn new() -> Self {
        let members = BTreeMap::new();
        let flows = Flows::new(FLOWS_MAX);
        let orphans = VecDeque::new();
        Self { members, registered: 0, turn: 0, flows, orphans, closed: false }
    }

    pub(super) fn register(&mut self, wake: Arc<Condvar>, now: Instant) -> u64 {
        let queue = VecDeque::new();
        let held = Vec::new();
        let busy_since = Some(now);
        self.registered += 1;
        let member = Member { queue, wake, busy_since, held, failed: false, draining: false };
        self.members.insert(self.registered, member);
        self.registered
    }

    pub(super) fn accepts(&self) -> bool {
        self.members.values().any(|member| !member.failed && !member.draining)
    }

    pub(super) fn has_lost_all(&self) -> bool {
        self.registered > 0 && self.members.values().all(|member| member.failed)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Queues work for its previous worker if that one is healthy, otherwise for the next in turn.
    pub(super) fn dispatch(&mut self, work: Work<S>, previous: Option<u64>) {
        let now = Instant::now();
        let flow = if let Work::Datagram(datagram) = &work { Some(datagram.flow) } else { None };
        let previous = previous.or_else(|| self.flows.touch(flow?, now).copied());
        let kept = previous.filter(|id| self.members.get(id).is_some_and(|member| !member.failed));
        let chosen = kept.or_else(|| {
            let mut order = self.members.range(self.turn + 1..).chain(&self.members);
            self.turn = *order.find(|(_, member)| !member.failed && !member.draining)?.0;
            if let Some(flow) = flow {
                self.flows.insert(flow, self.turn, now);
            }
            Some(self.turn)
        });
        let queue = match chosen.and_then(|id| self.members.get_mut(&id)) {
            Some(member) => {
                member.wake.notify_one();
                &mut member.queue
            }
            None => &mut self.orphans,
        };
        if flow.is_none() || queue.len() < QUEUE_MAX {
            queue.push_back(work);
        }
    }

    pub(super) fn take(&mut self, id: u64, now: Instant) -> Option<Work<S>> {
        let member = self.members.get_mut(&id)?;
        let work = member.queue.pop_front();
        member.failed = false;
        member.busy_since = work.is_some().then_some(now);
        member.held.retain(|stream| stream.strong_count() > 0);
        if let Some(Work::Connected(connection) | Work::Readable(connection)) = &work {
            member.held.push(Arc::downgrade(&connection.stream));
        }
        work
    }

    pub(super) fn beat(&mut self, id: u64, now: Instant) {
        if let Some(member) = self.members.get_mut(&id) {
            member.failed = false;
            member.busy_since = Some(now);
        }
    }

    pub(super) fn let_go(&mut self, id: u64, stream: &Arc<TcpStream>) {
        if let Some(member) = self.members.get_mut(&id) {
            member.held.retain(|held| held.as_ptr() != Arc::as_ptr(stream));
        }
    }

    pub(super) fn drain(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.draining = true;
        }
    }

    /// Fails the workers that have hung, and retries the work that had no worker.
    pub(super) fn inspect(&mut self, now: Instant, storage_stalled: bool) {
        for (id, member) in self.members.iter_mut().filter(|(_, member)| !member.failed) {
            let Some(since) = &mut member.busy_since else { continue };
            if storage_stalled {
                *since = now;
            } else if now.duration_since(*since) >= HUNG_AFTER {
                tracing::warn!(worker = id, "worker hangs; moving its traffic to its siblings");
                member.failed = true;
                member
                    .held
                    .drain(..)
                    .filter_map(|held| held.upgrade())
                    .for_each(|held| reset(&held));
                self.orphans.append(&mut member.queue);
            }
        }
        self.flows.expire(now);
        self.adopt_orphans();
    }

    pub(super) fn remove(&mut self, id: u64) {
        if let Some(mut member) = self.members.remove(&id) {
            self.orphans.append(&mut member.queue);
            self.adopt_orphans();
        }
    }

    fn adopt_orphans(&mut self) {
        for work in std::mem::take(&mut self.orphans) {
            self.dispatch(work, None);
        }
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        self.orphans.clear();
        for member in self.members.values_mut() {
            member.queue.clear();
            member.wake.notify_one();
        }
    }
}
