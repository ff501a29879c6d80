//! Tests for rule 11 of docs/internals/protocol.md: recovery from one member.

use tidewater_proto::{
    ids::{Epoch, Position, ReplicaId, ServerId, Token},
    peer::Action,
    record::{Member, SetChange},
};

use super::{
    rules::done,
    world::{A, Answer, B, C, D, Refused, World, block, timing},
};
use crate::replica::Event;

/// Stops the other members, and runs until `survivor` has activated alone.
fn recover_alone(world: &mut World, survivor: ReplicaId) {
    for absent in [A, B, C].into_iter().filter(|id| *id != survivor) {
        world.crash(absent);
    }
    world.recover(survivor);
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(survivor), Some(Epoch(2)), "only an active primary fills a learner");
}

/// Adds a learner, and runs until the primary has proposed its promotion.
fn fill_learner(world: &mut World) {
    world.add(D);
    world.commit(|r| r.learners.push(Member { replica: D, server: ServerId(D.0), fresh: true }));
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert!(world.proposals.contains(&(Epoch(2), SetChange::Promote { replica: D })), "{world:?}");
}

fn promote(world: &mut World) {
    world.decide_all();
    world.settle();
    assert!(!world.record().is_recovering(), "{world:?}");
}

#[test]
fn rule_11_requests_in_progress_fail_when_the_primary_begins_to_recover() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.write(A, 1, 42);
    while world.persist_one(A) {}
    let written = world.replica(A).last();
    world.request(A, 2, 2, Action::Read { extent: block() });
    world.request(A, 3, 3, Action::Flush { acked: written });
    assert!(world.replies.is_empty(), "all three wait for the other members");

    recover_alone(&mut world, A);
    assert!(world.replica(A).commit_point() > written.sequence, "the write commits on one disk");
    assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::Failed)), "its outcome is unknown");
    for id in [2, 3] {
        assert!(matches!(world.answer(id), Some(Answer::Refused(_))), "{:?}", world.replies);
    }
    assert_eq!(world.replies.len(), 3, "{:?}", world.replies);
}

#[test]
fn rule_11_requests_get_busy_until_a_learner_is_promoted() {
    let refuses_all = |world: &mut World, first: u64| {
        let actions = [
            Action::Write { extent: block(), data: 7 },
            Action::Zero { extent: block(), discard: false },
            Action::Compare { extent: block(), expect: 42, data: 7 },
            Action::Read { extent: block() },
            Action::Extents { extent: block() },
            Action::Flush { acked: Position::default() },
        ];
        let primary = world.record().primary;
        for (id, action) in (first..).zip(actions) {
            world.request(primary, id, id, action.clone());
            assert_eq!(world.answer(id), Some(&Answer::Refused(Refused::Busy)), "{action:?}");
        }
    };
    for survivor in [A, B] {
        let mut world = World::serving(&[A, B, C]);
        world.write(A, 1, 42);
        world.settle();
        recover_alone(&mut world, survivor);
        refuses_all(&mut world, 10);
        fill_learner(&mut world);
        refuses_all(&mut world, 20);

        promote(&mut world);
        world.request(survivor, 30, 30, Action::Read { extent: block() });
        assert_eq!(world.answer(30), Some(&Answer::block(42)));
        world.write(survivor, 31, 43);
        world.settle();
        assert!(done(&world, 31));
    }
}

#[test]
fn rule_11_a_retry_of_a_write_in_the_surviving_tail_is_answered_once_after_the_promotion() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 42);
    world.deliver((A, B), 0);
    while world.persist_one(B) {}
    let written = world.replica(B).last();
    recover_alone(&mut world, B);
    let retry = |world: &mut World, id| {
        world.request(B, id, 1, Action::Write { extent: block(), data: 42 });
        world.settle();
    };
    retry(&mut world, 2);
    assert_eq!(world.answer(2), Some(&Answer::Refused(Refused::Busy)), "it is on one member");

    fill_learner(&mut world);
    promote(&mut world);
    let end = world.replica(B).last();
    retry(&mut world, 3);
    assert_eq!(world.answer(3), Some(&Answer::Done(written)));
    assert_eq!(world.replica(B).last(), end, "the write is not sequenced again");
    assert_eq!(world.acked.len(), 1);
}

#[test]
fn rule_11_the_survivor_waits_for_the_lease_of_the_absent_primary() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    let cut_at = world.now;
    // A runs, but learns nothing more.
    world.recover(B);
    world.configure(B);
    for (id, waited, is_leased) in [(1, timing().lease / 2, true), (2, timing().lease, false)] {
        world.now = cut_at.after(waited);
        world.step(B, Event::Tick);
        world.settle_between(&[B]);
        world.request_as(A, id, id, Epoch(1), Token(1), Action::Read { extent: block() });
        assert_eq!(world.answer(id).is_some(), is_leased, "after {waited:?}");
        assert_eq!(world.serves(B).is_none(), is_leased, "after {waited:?}");
    }
}
