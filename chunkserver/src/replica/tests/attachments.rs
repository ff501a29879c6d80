//! Fencing, durability modes and compare-and-write.

use tidewater_proto::{
    entry::Change,
    ids::{Epoch, ServerId, Token},
    peer::{Action, Envelope, FromPrimary, PeerMessage},
    record::{Durability, Member, SetChange},
};

use super::{
    super::Event,
    rules::done,
    store::Value,
    world::{A, Answer, B, C, D, Refused, World, block, timing},
};

#[test]
fn attachments_a_token_is_acknowledged_when_older_writes_are_committed() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.active.clear();
    world.commit(|r| r.token = Token(2));
    world.configure(A);
    while world.persist_one(A) {}
    assert!(world.active.is_empty(), "a write with the old token is not committed");
    world.settle();
    assert_eq!(world.active.last(), Some(&(A, Epoch(1), Token(2))));
}

#[test]
fn attachments_a_token_raised_during_activation_is_acknowledged() {
    let mut world = World::new(&[A, B, C]);
    world.configure(A);
    assert!(world.serves(A).is_none(), "the others have not answered");
    world.commit(|r| r.token = Token(2));
    world.configure_all();
    world.settle();
    assert_eq!(world.active.last(), Some(&(A, Epoch(1), Token(2))));
}

#[test]
fn attachments_an_older_token_is_fenced_off() {
    let mut world = World::serving(&[A, B, C]);
    world.commit(|r| r.token = Token(2));
    world.configure_all();
    world.settle();
    let write = Action::Write { extent: block(), data: 1 };
    world.request_as(A, 1, 1, Epoch(1), Token(1), write);
    world.request_as(A, 2, 2, Epoch(1), Token(1), Action::Read { extent: block() });
    for id in [1, 2] {
        assert_eq!(world.answer(id), Some(&Answer::Refused(Refused::Fenced)));
    }
}

fn flush_mode() -> World {
    let mut world = World::new(&[A, B, C]);
    world.commit(|r| r.durability = Durability::Flush);
    world.configure_all();
    world.settle();
    world
}

#[test]
fn modes_flush_acknowledges_from_memory_and_flush_makes_durable() {
    let mut world = flush_mode();
    world.write(A, 1, 1);
    world.deliver((A, B), 0);
    world.deliver((A, C), 0);
    world.deliver((B, A), 0);
    world.deliver((C, A), 0);
    let Some(Answer::Done(at)) = world.answer(1).cloned() else {
        panic!("in memory on every member")
    };
    assert!(!world.node(B).disk.has(at), "and on no disk yet");
    world.acked.clear();
    world.request(A, 2, 2, Action::Flush { acked: at });
    assert_eq!(world.answer(2), None);
    world.settle();
    assert!(done(&world, 2) && world.node(B).disk.has(at));
}

#[test]
fn modes_a_flush_reports_a_lost_write() {
    let mut world = flush_mode();
    world.write(A, 1, 1);
    for link in [(A, B), (A, C), (B, A), (C, A)] {
        world.deliver(link, 0);
    }
    let Some(Answer::Done(at)) = world.answer(1).cloned() else { panic!("acknowledged") };
    // Power fails before any replica has persisted the write. `flush` durability permits this loss.
    world.acked.clear();
    for id in [A, B, C] {
        world.crash(id);
    }
    for id in [A, B, C] {
        world.restart(id);
    }
    world.commit(|r| r.epoch = r.epoch.next());
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(A), Some(Epoch(2)));
    world.request(A, 2, 2, Action::Flush { acked: at });
    assert_eq!(world.answer(2), Some(&Answer::Refused(Refused::Lost)));
}

/// Otherwise the learner could become the only member and lose an acknowledged write without any power
/// failure.
#[test]
fn modes_flush_a_learner_is_promoted_only_with_all_acknowledged_writes() {
    let mut world = World::new(&[A]);
    world.commit(|r| r.durability = Durability::Flush);
    world.configure_all();
    world.settle();
    world.add(D);
    world.commit(|r| r.learners.push(Member { replica: D, server: ServerId(4), fresh: true }));
    world.configure_all();
    world.write(A, 1, 1);
    assert!(
        matches!(world.answer(1), Some(Answer::Done(_))),
        "the write is in memory on every member"
    );
    // In this mode a write need not be committed.
    world.acked.clear();
    let is_entry = |envelope: &Envelope<Value>| {
        matches!(envelope.message, PeerMessage::Primary(FromPrimary::Append { .. }))
    };
    for _ in 0..20 {
        world.now = world.now.after(timing().repeat);
        world.step(A, Event::Tick);
        world.step(D, Event::Tick);
        while world.persist_one(D) {}
        while let Some(place) =
            world.links.get(&(A, D)).and_then(|link| link.iter().position(|e| !is_entry(e)))
        {
            world.deliver((A, D), place);
        }
        while world.deliver((D, A), 0) {}
    }
    let promoted = |world: &World| {
        world.proposals.iter().any(|(_, c)| *c == SetChange::Promote { replica: D })
    };
    assert!(!promoted(&world), "{:?}", world.proposals);
    world.run_for(timing().renew * 2);
    assert!(promoted(&world), "{:?}", world.proposals);
}

#[test]
fn attachments_a_compare_and_write_that_was_begun_before_the_token_was_raised_is_fenced_off() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.write(A, 1, 1);
    world.settle();
    world.compared = Some(Vec::new());
    world.request(A, 2, 2, Action::Compare { extent: block(), expect: 1, data: 2 });
    world.settle();
    assert_eq!(world.answer(2), None, "the block is being read");
    world.commit(|r| r.token = Token(2));
    world.configure_all();
    world.settle();
    assert_eq!(world.active.last(), Some(&(A, Epoch(1), Token(2))), "the token is acknowledged");
    world.finish_compares();
    world.settle();
    assert_eq!(world.answer(2), Some(&Answer::Refused(Refused::Fenced)));
}

#[test]
fn compare_and_write_is_decided_once_and_in_order() {
    let mut world = World::serving(&[A, B, C]);
    world.run_for(timing().renew);
    world.write(A, 1, 1);
    world.request(A, 2, 2, Action::Compare { extent: block(), expect: 1, data: 2 });
    world.settle();
    world.request(A, 3, 3, Action::Compare { extent: block(), expect: 1, data: 3 });
    world.settle();
    assert!(done(&world, 2));
    assert_eq!(world.answer(3), Some(&Answer::Differs));
    let last = world.replica(A).entries().last().expect("written").change.clone();
    assert_eq!(last, Change::Write { extent: block(), data: 2 });
}
