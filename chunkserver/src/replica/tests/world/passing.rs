//! Advances the simulation: disk writes, message delivery and loss, and time.

use std::time::Duration;

use tidewater_proto::{
    ids::ReplicaId,
    peer::{FromPrimary, PeerMessage},
};

use super::{World, known};
use crate::replica::{
    Event, Persist,
    tests::store::{Disk, Value},
};

impl World {
    /// The oldest record of a disk becomes durable.
    pub(crate) fn persist_one(&mut self, id: ReplicaId) -> bool {
        let node = known(&mut self.nodes, id);
        let Some(record) = node.disk.queued.pop_front() else { return false };
        node.disk.write(record);
        let count = node.disk.persisted;
        self.step(id, Event::Persisted(count));
        true
    }

    /// Passes all queued records of a disk to `write`, and reports them in one event, like a group commit.
    pub(crate) fn persist_batch(&mut self, id: ReplicaId, write: fn(&mut Disk, Persist<Value>)) {
        let disk = &mut known(&mut self.nodes, id).disk;
        while let Some(record) = disk.queued.pop_front() {
            write(disk, record);
        }
        let count = disk.persisted;
        self.step(id, Event::Persisted(count));
    }

    pub(crate) fn deliver(&mut self, link: (ReplicaId, ReplicaId), place: usize) -> bool {
        let Some(queue) = self.links.get_mut(&link) else { return false };
        let Some(mut envelope) = queue.remove(place) else { return false };
        if queue.is_empty() {
            self.links.remove(&link);
        }
        if self.full.contains(&link.1)
            && let PeerMessage::Primary(FromPrimary::Append { previous, commit, copy, .. }) =
                envelope.message
        {
            // Like the shard, drop the entry but keep its commit point if the logs match.
            if self.replica(link.1).last() != previous {
                return true;
            }
            envelope.message = FromPrimary::Commit { last: previous, commit, copy }.into();
        }
        self.step(link.1, Event::Message(envelope));
        true
    }

    pub(crate) fn has_queued(&self, id: ReplicaId) -> bool {
        !self.nodes[&id].disk.queued.is_empty()
    }

    /// The oldest message of a link is lost.
    pub(crate) fn lose(&mut self, link: (ReplicaId, ReplicaId)) {
        if let Some(queue) = self.links.get_mut(&link) {
            queue.pop_front();
            if queue.is_empty() {
                self.links.remove(&link);
            }
        }
    }

    /// Swaps the first two messages of a link.
    pub(crate) fn overtake(&mut self, link: (ReplicaId, ReplicaId)) {
        if let Some(queue) = self.links.get_mut(&link).filter(|queue| queue.len() > 1) {
            queue.swap(0, 1);
        }
    }

    /// Duplicates the oldest message of a link.
    pub(crate) fn repeat(&mut self, link: (ReplicaId, ReplicaId)) {
        if let Some(queue) = self.links.get_mut(&link) {
            let first = queue.front().cloned();
            queue.extend(first);
            queue.rotate_right(1);
        }
    }

    /// Delivers and persists until nothing is under way.
    pub(crate) fn settle(&mut self) {
        for _ in 0..10_000 {
            let ids: Vec<_> = self.nodes.keys().copied().collect();
            let links: Vec<_> = self.links.keys().copied().collect();
            let mut busy = false;
            for id in ids {
                busy |= self.persist_one(id);
            }
            for link in links {
                busy |= self.deliver(link, 0);
            }
            busy |= !self.holds_turns && self.give_turn();
            busy |= self.finish_read();
            self.check();
            if !busy {
                return;
            }
        }
        panic!("the simulation never becomes idle: {self:?}");
    }

    /// Grants a turn to the primary that has waited longest.
    pub(crate) fn give_turn(&mut self) -> bool {
        let Some((primary, learner)) = self.turns.pop_front() else { return false };
        self.step(primary, Event::Turn { learner });
        true
    }

    /// Advances the clock and ticks every replica.
    pub(crate) fn advance(&mut self, by: Duration) {
        self.now = self.now.after(by);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.step(id, Event::Tick);
        }
    }

    /// Advances the clock without ticking primaries, whose timers would only add messages.
    pub(crate) fn lapse(&mut self, by: Duration) {
        self.now = self.now.after(by);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            if self.nodes[&id].replica.as_ref().is_some_and(|r| !r.leads()) {
                self.step(id, Event::Tick);
            }
        }
    }

    /// Advances the clock in small steps, delivering all messages after each.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let step = Duration::from_millis(50);
        let mut passed = Duration::ZERO;
        while passed < duration {
            self.advance(step);
            self.settle();
            passed += step;
        }
    }
}
