//! Rule 9: an operation is applied once, however often it is sent, and each try is answered.

use tidewater_proto::{
    ids::{Epoch, OpId, SessionId},
    peer::{Action, Refusal, Reply, Request},
};

use super::world::{A, Answer, B, C, Refused, World, block, segment, timing};
use crate::replica::{Effect, Event, RequestId};

#[test]
fn rule_9_a_retry_is_applied_once() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.request(A, 2, 1, Action::Write { extent: block(), data: 1 });
    world.settle();
    world.request(A, 3, 1, Action::Write { extent: block(), data: 1 });
    let at = |id| world.answer(id).cloned();
    assert_eq!((at(1), at(1)), (at(2), at(3)), "all tries name one entry");
    let writes = world.replica(A).entries().filter(|e| e.op.is_some()).count();
    assert_eq!(writes, 1);
}

#[test]
fn rule_9_a_retry_at_the_next_primary_is_applied_once() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.settle();
    world.crash(A);
    world.change_primary(B, true);
    world.configure_all();
    world.run_for(timing().lease * 2);
    world.request(B, 2, 1, Action::Write { extent: block(), data: 1 });
    world.settle();
    assert_eq!(world.answer(1), world.answer(2));
}

/// An unanswered request would count against the server's open-request limit forever.
#[test]
fn rule_9_a_write_whose_entry_is_replaced_is_answered_as_failed() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.change_primary(B, true);
    for id in [B, C] {
        world.configure(id);
    }
    world.settle_between(&[B, C]);
    world.run_for(timing().lease * 2);
    assert_eq!(world.serves(B), Some(Epoch(2)));
    assert_eq!(world.answer(1), None, "the next primary might have had it");
    let mut ended = world.replica(A).clone().end();
    ended.retain(|effect| matches!(effect, Effect::Reply(..)));
    let failed = Effect::Reply(RequestId(1), Reply::Refused(Refusal::Failed));
    assert_eq!(ended, [failed], "nor would it be told if the copy were deleted");
    world.commit(|r| {
        r.learners.push(tidewater_proto::record::Member {
            replica: A,
            server: tidewater_proto::ids::ServerId(1),
            fresh: false,
        });
    });
    world.configure_all();
    world.run_for(timing().renew * 2);
    assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::Failed)));
}

#[test]
fn rule_9_operation_numbers_below_the_lowest_open_number_are_refused() {
    let mut world = World::serving(&[A, B, C]);
    let ask = |world: &mut World, to, id, number: u64, lowest_open| {
        let action = Action::Write { extent: block(), data: number as u32 };
        let op = OpId { session: SessionId(7), number };
        let epoch = world.record().epoch;
        let token = world.record().token;
        let request = Request { segment: segment(), epoch, token, op, lowest_open, action };
        world.step(to, Event::Request { id: RequestId(id), request, fresh: vec![0] });
        world.settle();
        world.answer(id).cloned()
    };
    let written = |world: &World, to| {
        world.replica(to).entries().filter_map(|e| e.op).map(|op| op.number).collect::<Vec<_>>()
    };
    let old = Some(Answer::Refused(Refused::Old));
    assert!(matches!(ask(&mut world, A, 1, 1, 1), Some(Answer::Done(_))));
    assert!(matches!(ask(&mut world, A, 2, 9, 9), Some(Answer::Done(_))));
    // Operation 1 is no longer tracked and 8 was never sent. The primary cannot prove that either was not
    // applied.
    assert_eq!(ask(&mut world, A, 3, 1, 9), old);
    assert_eq!(ask(&mut world, A, 4, 8, 9), old);
    assert!(matches!(ask(&mut world, A, 5, 9, 9), Some(Answer::Done(_))), "9 is a duplicate");
    assert_eq!(written(&world, A), [1, 9], "what is old is not written again");
    // The table is derived from the log, so the next primary refuses the same operations.
    world.crash(A);
    world.change_primary(B, true);
    world.configure_all();
    world.run_for(timing().lease * 2);
    assert_eq!(ask(&mut world, B, 6, 8, 9), old);
    assert_eq!(written(&world, B), [1, 9]);
    // Operation numbers are scoped to a session.
    let other = OpId { session: SessionId(8), number: 1 };
    assert_eq!(World::table(world.applied_of(B)).seen(other), crate::replica::applied::Seen::New);
}

/// The removed primary receives no more commits, so it would never learn the outcome.
#[test]
fn rule_9_a_write_at_a_primary_that_leaves_its_set_is_answered_at_once() {
    let mut world = World::serving(&[A, B, C]);
    world.write(A, 1, 1);
    world.change_primary(B, true);
    world.configure(A);
    assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::Failed)));
}
