//! The inherited map as log state, and the lease on it.

use tidewater_proto::{
    geometry::Extent,
    ids::{ReplicaId, Token, VolumeId},
    peer::Action,
    snapshot::{INHERITED_LEASE, Origin},
};

use super::{
    super::{Event, Mark, RequestId},
    world::{A, Answer, B, C, World, block, timing},
};

/// A clone's segment that inherits its first two chunks.
fn inheriting() -> World {
    let mut world = World::serving(&[A, B, C]);
    world.commit(|r| r.snapshots.origin = Origin::Clone { volume: VolumeId(9), snapshot: 9 });
    world.configure_all();
    world.step(A, Event::Inherit(Box::new((0..2).collect())));
    world.run_for(timing().renew * 2);
    world
}

fn marked(id: u64, mark: Mark) -> u64 {
    RequestId(id).marked(mark, true).0
}

/// Raises the token, and returns whether `primary` has reported it after each half of a lease.
fn token_reports(world: &mut World, primary: ReplicaId) -> [bool; 3] {
    world.commit(|r| (r.active, r.token) = (Some((r.epoch, r.token)), Token(r.token.0 + 1)));
    world.configure_all();
    [0, 1, 2].map(|halves| {
        world.run_for(INHERITED_LEASE / 2 * halves);
        world.settle();
        let report = (primary, world.record().epoch, world.record().token);
        world.active.contains(&report)
    })
}

#[test]
fn the_inherited_map_survives_destaging_a_restart_and_a_failover() {
    let mut world = inheriting();
    world.destage(B);
    world.write(A, 1, 1);
    world.run_for(timing().renew * 2);
    world.crash(B);
    world.restart(B);
    world.change_primary(B, false);
    world.configure_all();
    world.run_for(timing().lease * 3);
    assert!(world.serves(B).is_some());
    let map = world.replica(B).inherited_tail();
    assert!(!map.covers(block()) && map.covers(Extent::of_blocks(100..512)), "{map:?}");
    assert_eq!(map, world.replica(C).inherited());
}

#[test]
fn a_copy_up_never_overwrites_a_write_that_was_sequenced_first() {
    let mut world = inheriting();
    let [first, second] = [2, 3].map(|id| marked(id, Mark::CopiesUp));
    world.write(A, 1, 1);
    world.request(A, first, 2, Action::Write { extent: block(), data: 2 });
    world.request(A, second, 3, Action::Write { extent: Extent::of_blocks(256..257), data: 3 });
    world.settle();
    assert_eq!(world.answer(first), Some(&Answer::Differs));
    assert!(matches!(world.answer(second), Some(Answer::Done(_))));
}

#[test]
fn a_new_token_waits_for_the_lease_on_inherited_blocks() {
    let mut world = inheriting();
    assert_eq!(token_reports(&mut world, A), [true; 3], "no lease was granted");
    world.request(A, marked(1, Mark::GrantsLease), 1, Action::Extents { extent: block() });
    assert_eq!(token_reports(&mut world, A), [false, false, true]);

    // A successor cannot know whether a lease was granted.
    world.change_primary(B, false);
    world.configure_all();
    world.settle_until(|world| world.serves(B).is_some());
    assert_eq!(token_reports(&mut world, B), [false, false, true]);
}

#[test]
fn the_new_primary_of_a_plain_volume_assumes_a_lease_without_delaying_its_holder() {
    let mut world = World::serving(&[A, B, C]);
    world.change_primary(B, false);
    world.configure_all();
    world.settle_until(|world| world.serves(B).is_some());
    world.write(B, 1, 1);
    world.settle();
    assert!(matches!(world.answer(1), Some(Answer::Done(_))));
    assert_eq!(token_reports(&mut world, B), [false, false, true]);
}

#[test]
fn a_lease_under_the_new_token_does_not_delay_its_report() {
    let mut world = inheriting();
    let mut lease = 0;
    let mut renew = |world: &mut World| {
        lease += 1;
        let action = Action::Extents { extent: block() };
        world.request(A, marked(lease, Mark::GrantsLease), lease, action);
        world.run_for(INHERITED_LEASE / 2);
        world.settle();
        let answer = world.answer(marked(lease, Mark::GrantsLease));
        assert!(!matches!(answer, None | Some(Answer::Refused(_))), "{answer:?}");
    };
    renew(&mut world);
    world.commit(|r| (r.active, r.token) = (Some((r.epoch, r.token)), Token(r.token.0 + 1)));
    world.configure_all();
    (0..3).for_each(|_| renew(&mut world));
    assert!(world.active.contains(&(A, world.record().epoch, world.record().token)));
}

#[test]
fn a_partly_inherited_chunk_is_not_the_source_of_a_chunk_copy() {
    let mut world = inheriting();
    world.write(A, 1, 1);
    world.request(A, 2, 2, Action::Copy { from: 0, to: 1_025 });
    world.request(A, 3, 3, Action::Copy { from: 2, to: 1_025 });
    world.settle();
    assert_eq!(world.answer(2), Some(&Answer::Differs));
    assert!(matches!(world.answer(3), Some(Answer::Done(_))));
}
