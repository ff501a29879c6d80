//! Members that are low on space refuse new chunks but serve all other requests.

use tidewater_proto::{
    geometry::Extent,
    ids::{ReplicaId, ServerId},
    peer::{Action, FromPrimary, PeerMessage, Room},
    record::{Member, SetChange},
};

use super::world::{A, Answer, B, C, D, Refused, World, timing};
use crate::replica::{Event, room};

/// The first block of a chunk.
fn first_block(chunk: u64) -> Extent {
    Extent::new(chunk << 20, 4096, 64 << 20).expect("a block")
}

/// Writes to a chunk; the request and its operation are numbered by `number`.
fn write(world: &mut World, number: u64, chunk: u64) {
    world.request(A, number, number, Action::Write { extent: first_block(chunk), data: 7 });
}

fn announce(world: &mut World, id: ReplicaId, room: Room) {
    world.step(id, Event::Room(room));
    world.settle();
}

fn is_done(world: &World, id: u64) -> bool {
    matches!(world.answer(id), Some(Answer::Done(_)))
}

const REFUSED: Option<&Answer> = Some(&Answer::Refused(Refused::NoSpace));

#[test]
fn space_only_new_chunks_are_refused_while_a_member_is_low_on_space() {
    for low in [A, B, C] {
        let mut world = World::serving(&[A, B, C]);
        world.run_for(timing().renew);
        write(&mut world, 1, 0);
        world.settle();
        announce(&mut world, low, Room::NONE);
        write(&mut world, 2, 1);
        assert_eq!(world.answer(2), REFUSED, "{low} is low");
        let compare = Action::Compare { extent: first_block(1), expect: 0, data: 1 };
        world.request(A, 3, 3, compare);
        assert_eq!(world.answer(3), REFUSED, "a compare-and-write needs the chunk too");
        write(&mut world, 4, 0);
        world.request(A, 5, 5, Action::Read { extent: first_block(0) });
        world.request(A, 6, 6, Action::Zero { extent: first_block(2), discard: true });
        world.request(A, 7, 1, Action::Write { extent: first_block(0), data: 7 });
        world.settle();
        assert!([4, 6, 7].iter().all(|id| is_done(&world, *id)), "{:?}", world.replies);
        assert_eq!(world.answer(5), Some(&Answer::block(7)));
        announce(&mut world, low, Room(1));
        write(&mut world, 8, 1);
        world.settle();
        assert!(is_done(&world, 8), "{low} has space again");
    }
}

#[test]
fn space_new_chunks_in_flight_never_exceed_a_members_free_space() {
    let mut world = World::serving(&[A, B, C]);
    announce(&mut world, B, Room(2));
    for chunk in 1..=5 {
        write(&mut world, chunk, chunk);
    }
    // A second write to a chunk that is being allocated needs no extra space.
    write(&mut world, 6, 1);
    let chunks = |world: &World| {
        let to_b = world.links.get(&(A, B)).into_iter().flatten();
        let entries = to_b.filter_map(|envelope| match &envelope.message {
            PeerMessage::Primary(FromPrimary::Append { entry, .. }) => entry.change.extent(),
            _ => None,
        });
        entries.flat_map(Extent::chunks).collect::<Vec<_>>()
    };
    assert_eq!(chunks(&world), [1, 2, 1]);
    world.deliver((A, B), 0);
    while world.persist_one(B) {}
    world.deliver((B, A), 0);
    // Chunk 1 still counts, because B has not received its second write.
    assert_eq!(chunks(&world), [2, 1]);
    world.settle();
    assert!((1..=6).all(|id| is_done(&world, id)), "none is refused: {:?}", world.replies);
}

#[test]
fn space_writes_that_wait_for_room_are_refused_when_the_room_is_gone() {
    let mut world = World::serving(&[A, B, C]);
    announce(&mut world, B, Room(1));
    write(&mut world, 1, 1);
    write(&mut world, 2, 2);
    assert_eq!(world.answer(2), None, "it waits");
    world.step(B, Event::Room(Room::NONE));
    world.settle();
    assert!(is_done(&world, 1), "in-flight writes are accepted");
    assert_eq!(world.answer(2), REFUSED);
}

#[test]
fn space_a_write_that_waits_for_room_is_redirected_when_its_primary_steps_down() {
    let mut world = World::serving(&[A, B, C]);
    announce(&mut world, B, Room(1));
    write(&mut world, 1, 1);
    write(&mut world, 2, 2);
    world.change_primary(C, false);
    world.configure(A);
    assert_eq!(world.answer(2), Some(&Answer::Refused(Refused::WrongEpoch)));
}

#[test]
fn space_a_retry_of_a_write_that_waits_for_room_is_applied_once() {
    let mut world = World::serving(&[A, B, C]);
    announce(&mut world, B, Room(1));
    write(&mut world, 1, 1);
    for id in [2, 3] {
        let action = Action::Write { extent: first_block(2), data: 7 };
        world.request(A, id, 2, action);
    }
    world.settle();
    assert!(is_done(&world, 2));
    assert_eq!(world.answer(2), world.answer(3), "both tries name one entry");
}

#[test]
fn space_a_learner_is_ignored_until_it_is_proposed_as_a_member() {
    let mut world = World::serving(&[A, B, C]);
    world.add(D);
    world.step(D, Event::Room(Room::NONE));
    world.commit(|r| {
        r.learners.push(Member { replica: D, server: ServerId(4), fresh: true });
    });
    write(&mut world, 1, 1);
    world.configure_all();
    assert_eq!(world.answer(1), None);
    world.settle();
    assert!(is_done(&world, 1), "a learner is not waited for");
    world.run_for(timing().renew);
    let epoch = world.record().epoch;
    assert!(world.proposals.contains(&(epoch, SetChange::Promote { replica: D })));
    write(&mut world, 2, 2);
    world.run_for(timing().shortage_hold() + timing().renew);
    assert_eq!(world.answer(2), REFUSED, "the learner may already be a member");
    assert!(world.node(D).disk.has(world.replica(A).last()));
}

/// The learner has free chunks, but its journal is full.
#[test]
fn space_commits_do_not_wait_for_a_learner_with_a_full_journal() {
    let mut world = World::serving(&[A, B, C]);
    write(&mut world, 1, 1);
    world.settle();
    world.add(D);
    world.full = vec![D];
    world.commit(|r| {
        r.learners.push(Member { replica: D, server: ServerId(4), fresh: true });
    });
    world.configure_all();
    world.run_for(timing().renew);
    write(&mut world, 2, 1);
    world.run_for(timing().silence * 2);
    assert!(is_done(&world, 2), "{:?}", world.replies);
    world.full.clear();
    world.run_for(timing().renew);
    let offer = (world.record().epoch, SetChange::Promote { replica: D });
    assert!(world.proposals.contains(&offer), "the learner makes progress");
}

#[test]
fn space_a_full_learner_blocks_no_write_and_is_probed_periodically() {
    for destaged in [false, true] {
        let mut world = World::serving(&[A, B, C]);
        write(&mut world, 1, 1);
        world.settle();
        if destaged {
            world.destage(A);
        }
        world.add(D);
        world.full = vec![D];
        world.step(D, Event::Room(Room::NONE));
        world.commit(|r| {
            r.learners.push(Member { replica: D, server: ServerId(4), fresh: true });
        });
        world.configure_all();
        world.settle();
        world.run_for(timing().renew);
        write(&mut world, 2, 1);
        write(&mut world, 3, 2);
        world.settle();
        assert!(is_done(&world, 2) && is_done(&world, 3), "{:?}", world.replies);
        let offer = (world.record().epoch, SetChange::Promote { replica: D });
        assert!(!world.proposals.contains(&offer));
        world.full.clear();
        announce(&mut world, D, Room::ANY);
        world.run_for(timing().renew);
        assert!(world.proposals.contains(&offer), "it has space now, and all there is");
    }
}

#[test]
fn space_of_a_possibly_restarted_member_is_assumed_low_until_it_replies() {
    let mut world = World::serving(&[A, B, C]);
    world.crash(C);
    world.restart(C);
    write(&mut world, 1, 1);
    write(&mut world, 2, 2);
    assert_eq!(world.replica(A).uncommitted().count(), 1, "one at a time until C has answered");
    world.settle();
    assert!(is_done(&world, 1) && is_done(&world, 2));
}

/// Four members for a replication factor of three, with a write waiting because D is full.
fn oversized_and_full() -> World {
    let mut world = World::serving(&[A, B, C, D]);
    world.commit(|r| r.replicas = 3);
    world.configure_all();
    announce(&mut world, D, Room::NONE);
    write(&mut world, 1, 1);
    world.run_for(timing().lease * 2);
    assert_eq!(world.answer(1), None);
    world
}

#[test]
fn space_a_write_waits_for_an_oversized_set_to_drop_its_full_member() {
    for leaves in [C, D] {
        let mut world = oversized_and_full();
        world.decide(world.record().epoch, SetChange::Remove { replica: leaves });
        world.configure_all();
        assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::WrongEpoch)));
        write(&mut world, 1, 1);
        world.settle();
        assert_eq!(is_done(&world, 1), leaves == D);
        assert_eq!(world.answer(1) == REFUSED, leaves == C);
    }
}

#[test]
fn space_an_oversized_set_that_stays_full_refuses_new_chunks() {
    let mut world = oversized_and_full();
    world.run_for(timing().shortage_hold());
    write(&mut world, 2, 2);
    assert_eq!([world.answer(1), world.answer(2)], [REFUSED; 2]);
    announce(&mut world, D, Room::ANY);
    world.run_for(timing().renew);
    announce(&mut world, D, Room::NONE);
    write(&mut world, 3, 3);
    assert_eq!(world.answer(3), None, "a new shortage starts a new wait");
}

const BUSY: Option<&Answer> = Some(&Answer::Refused(Refused::Busy));

/// A set in which `full` has no room, and every other member has ample room.
fn one_full(members: &[ReplicaId], full: ReplicaId) -> World {
    let mut world = World::serving(members);
    for &id in members {
        announce(&mut world, id, if id == full { Room::NONE } else { room::ample(Room(2)) });
    }
    world
}

#[test]
fn space_a_write_asks_to_evict_a_full_member_if_the_others_have_ample_room() {
    for full in [A, B] {
        let mut world = one_full(&[A, B, C], full);
        world.run_for(timing().shortage_hold() * 2);
        assert!(world.proposals.is_empty(), "an idle set keeps its members");
        write(&mut world, 1, 1);
        assert_eq!(world.answer(1), BUSY);
        let eviction = (world.record().epoch, SetChange::Remove { replica: full });
        assert!(world.proposals.contains(&eviction));
    }
}

#[test]
fn space_members_that_fill_together_refuse_at_once() {
    for room in [Room(2), Room::RESERVE, Room::NONE] {
        let mut world = one_full(&[A, B, C], B);
        announce(&mut world, C, room);
        write(&mut world, 1, 1);
        assert_eq!(world.answer(1), REFUSED);
        assert!(world.proposals.is_empty());
    }
}

#[test]
fn space_a_pair_waits_briefly_for_other_sets_to_make_room() {
    let mut world = one_full(&[A, B], B);
    write(&mut world, 1, 1);
    world.run_for(timing().shortage_hold());
    write(&mut world, 2, 1);
    announce(&mut world, B, Room(1));
    announce(&mut world, B, Room::NONE);
    write(&mut world, 3, 1);
    assert_eq!([1, 2, 3].map(|id| world.answer(id)), [BUSY, REFUSED, BUSY]);
}

#[test]
fn space_a_full_learner_gets_a_transfer_only_if_it_has_missed_a_discard() {
    for discards in [false, true] {
        let mut world = World::serving(&[A, B, C]);
        write(&mut world, 1, 1);
        world.run_for(timing().renew * 2);
        announce(&mut world, C, Room::NONE);
        world.commit(|r| {
            r.epoch = r.epoch.next();
            r.members.retain(|member| member.replica != C);
        });
        world.configure_all();
        world.run_for(timing().lease * 2);
        let extent = if discards { Extent::of_blocks(256..512) } else { first_block(1) };
        world.request(A, 2, 2, Action::Zero { extent, discard: true });
        world.settle();
        assert!(is_done(&world, 2));
        world.destage(A);
        world.commit(|r| r.learners.push(Member { replica: C, server: ServerId(3), fresh: false }));
        world.configure_all();
        world.run_for(timing().lease * 2);
        assert_eq!(world.node(C).shelf.holds(1), !discards);
    }
}
