//! Requests that reach a new primary before its epoch is active.

use tidewater_proto::{geometry::Extent, ids::Token, peer::Action};

use super::world::{A, Answer, B, C, Refused, World, block, timing};

const BUSY: Option<&Answer> = Some(&Answer::Refused(Refused::Busy));

fn activating() -> World {
    let mut world = World::serving(&[A, B, C]);
    world.change_primary(B, false);
    world.configure_all();
    world
}

#[test]
fn requests_wait_for_a_handover_and_run_in_arrival_order() {
    let mut world = World::serving(&[A, B, C]);
    world.change_primary(B, false);
    world.write(B, 1, 5);
    world.configure_all();
    world.write(B, 2, 6);
    world.request(B, 3, 3, Action::Read { extent: block() });
    assert_eq!(world.replies, []);
    world.settle();
    assert_eq!(world.acked.len(), 2);
    assert_eq!(world.answer(3), Some(&Answer::block(6)));
}

#[test]
fn a_held_request_is_checked_against_the_record_at_its_release() {
    let mut world = activating();
    world.write(B, 1, 5);
    world.commit(|r| r.token = Token(2));
    world.configure_all();
    world.settle();
    assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::Fenced)));

    let mut world = activating();
    world.write(B, 1, 5);
    world.change_primary(C, false);
    world.configure(B);
    assert_eq!(world.answer(1), Some(&Answer::Refused(Refused::WrongEpoch)));
}

#[test]
fn held_requests_are_bounded_in_number_size_and_time() {
    let chunk = Extent::new(0, 1 << 20, 1 << 20).expect("a chunk");
    for (extent, limit) in [(block(), 256), (chunk, 4)] {
        let mut world = activating();
        for number in 1..=limit + 1 {
            world.request(B, number, number, Action::Write { extent, data: 1 });
        }
        assert_eq!((world.replies.len(), world.answer(limit + 1)), (1, BUSY));
        assert_eq!(world.replica(B).clone().end().len() as u64, limit, "shutdown answers each");
        world.advance(timing().early_hold());
        assert!((1..=limit).all(|id| world.answer(id) == BUSY));
        world.settle();
        assert_eq!(world.acked, []);
    }
}
