//! Checks a history by its requests, replies and applied writes. [`World::check`] inspects the replicas' fields instead,
//! and cannot see earlier states.
//!
//! Each write must store its request id in [`block`](crate::replica::tests::world::block), and no replica may destage.

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::Change,
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
};

use crate::replica::{
    RequestId,
    tests::{
        store::Value,
        world::{Answer, World},
    },
};

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Observer {
    /// Unanswered requests, and the replicas that received them.
    pub(super) open: BTreeMap<RequestId, ReplicaId>,
    pub(super) has_refusal: bool,
    pub(super) has_read_a_write: bool,
    last_acked: Sequence,
    /// The token of the latest completed attachment.
    token: Token,
    /// Requests that were sent with an already fenced token.
    fenced: Vec<RequestId>,
    /// The replica that has served each epoch, or `None` once that process has crashed. This does not rely on run ids.
    primaries: BTreeMap<Epoch, Option<ReplicaId>>,
}

impl Observer {
    pub(super) fn sent(&mut self, request: RequestId, to: ReplicaId, token: Token) {
        self.open.insert(request, to);
        if token < self.token {
            self.fenced.push(request);
        }
    }

    pub(super) fn attached(&mut self, token: Token) {
        self.token = self.token.max(token);
    }

    pub(super) fn crashed(&mut self, id: ReplicaId) {
        self.open.retain(|_, receiver| *receiver != id);
        for primary in self.primaries.values_mut() {
            primary.take_if(|primary| *primary == id);
        }
    }

    /// Checks and records the primaries and the replies after one step.
    pub(super) fn observe(&mut self, world: &World) {
        for id in world.running() {
            if let Some(epoch) = world.serves(id) {
                let first = *self.primaries.entry(epoch).or_insert(Some(id));
                assert!(
                    first == Some(id),
                    "INV-EPOCH: {id} is the second process to serve {epoch:?}"
                );
            }
        }
        for (request, answer) in &world.replies {
            let receiver = self.open.remove(request).expect("a request gets one reply");
            match answer {
                Answer::Done(at) => {
                    assert!(!self.fenced.contains(request), "INV-FENCE: {request:?} succeeds");
                    check_floor(world, *at);
                    self.last_acked = self.last_acked.max(at.sequence);
                }
                Answer::Read(sectors) => self.observe_read(world, receiver, sectors[0]),
                Answer::Refused(_) => self.has_refusal = true,
                Answer::Differs | Answer::Other => panic!("{request:?} gets {answer:?}"),
            }
        }
    }

    fn observe_read(&mut self, world: &World, id: ReplicaId, value: Value) {
        let write = world
            .replica(id)
            .log
            .entries
            .above(Sequence(0))
            .find(|entry| matches!(entry.change, Change::Write { data, .. } if data == value));
        let sequence = write.map_or(Sequence(0), |entry| entry.position.sequence);
        assert!(
            sequence >= self.last_acked && has_applied_all_acked(world, id),
            "INV-LIN: {id} returns the stale value {value}\n{world:?}"
        );
        if let Some(entry) = write {
            check_floor(world, entry.position);
            self.has_read_a_write = true;
        }
    }

    pub(super) fn check(&self, world: &World) {
        check_single_reader(world);
        check_readers_are_current(world);
        check_applied_entries_agree(world);
        for request in &self.fenced {
            for (id, node) in &world.nodes {
                let is_applied =
                    node.shelf.overlay().any(|(_, value)| u64::from(value) == request.0);
                assert!(!is_applied, "INV-FENCE: {id} applies {request:?}\n{world:?}");
            }
        }
    }
}

/// INV-FLOOR: a client learns only of writes that are on enough disks.
fn check_floor(world: &World, at: Position) {
    let disks = world.nodes.values().filter(|node| node.disk.has(at)).count();
    let floor = usize::from(world.record().floor);
    assert!(disks >= floor, "INV-FLOOR: a client learns of {at} on {disks} disks\n{world:?}");
}

/// INV-EPOCH: at most one replica would answer a read.
fn check_single_reader(world: &World) {
    let primaries = || world.running().filter(|&id| world.serves(id).is_some());
    // A trial read clones the replica, so skip it in the common case.
    if primaries().count() > 1 {
        let readers = primaries().filter(|&id| world.answers_reads(id)).count();
        assert!(readers <= 1, "INV-EPOCH: {readers} replicas answer reads\n{world:?}");
    }
}

/// INV-LIN: a replica that would answer a read has applied every acknowledged write.
pub(super) fn check_readers_are_current(world: &World) {
    for id in world.running().filter(|&id| !has_applied_all_acked(world, id)) {
        assert!(!world.answers_reads(id), "INV-LIN: {id} answers with stale data\n{world:?}");
    }
}

fn has_applied_all_acked(world: &World, id: ReplicaId) -> bool {
    let shelf = &world.node(id).shelf;
    world.acked.iter().all(|(request, at)| {
        shelf.overlay().any(|write| write == (at.sequence, request.0 as Value))
    })
}

/// INV-LOG: replicas commit identical entries, and apply the same writes in the same order, even if they crash later.
fn check_applied_entries_agree(world: &World) {
    for (x, left) in world.undiscarded() {
        for (y, right) in world.undiscarded().take_while(|(y, _)| *y < x) {
            let mut writes = left.shelf.overlay().zip(right.shelf.overlay());
            assert!(
                writes.all(|(a, b)| a == b),
                "INV-LOG: {x} and {y} apply different writes\n{world:?}"
            );
            let (Some(left), Some(right)) = (&left.replica, &right.replica) else { continue };
            let committed = left.log.commit.min(right.log.commit).0 as usize;
            let entries =
                left.log.entries.above(Sequence(0)).zip(right.log.entries.above(Sequence(0)));
            for (a, b) in entries.take(committed) {
                assert_eq!(a, b, "INV-LOG: {x} and {y} commit different entries\n{world:?}");
            }
        }
    }
}
