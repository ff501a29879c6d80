//! Properties of probation under random histories.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::ids::{Epoch, RunId};

use crate::{
    fleet::{
        Millis,
        probation::{Probation, REJOIN_BACKOFF_MAX, Standing, WINDOW},
    },
    testing::{World, member, segment},
};

/// Records random failures of servers 1 and 2. Returns the time of the last one, and the set's epoch.
fn fail(probation: &mut Probation, random: &mut StdRng) -> (Millis, Epoch) {
    let gap_max = random.random_range(100..30_000);
    let mut now = 0;
    let mut epoch = Epoch(1);
    for _ in 0..random.random_range(1..100) {
        now += random.random_range(0..gap_max);
        let replica = member(random.random_range(1..=2));
        let as_of = (RunId(1), epoch);
        match random.random_range(0..10) {
            0 => probation.returned(replica.server, now),
            1 => probation.had_no_space(segment(0), &replica, as_of, now / 2, now),
            2 | 3 => probation.spare_chosen(segment(0), replica.server, now),
            _ => {
                if probation.may_rejoin(segment(0), &replica, as_of, now) {
                    probation.rejoined(&replica);
                    epoch.0 += 1;
                }
            }
        }
    }
    (now, epoch)
}

#[test]
fn a_blocked_set_may_use_any_server_soon_after_its_last_failure() {
    const { assert!(REJOIN_BACKOFF_MAX <= 10_000, "I/O must resume within 15 s") };
    for seed in 0..500 {
        let mut probation = Probation::default();
        let (ended, epoch) = fail(&mut probation, &mut StdRng::seed_from_u64(seed));
        let deadline = ended + REJOIN_BACKOFF_MAX;
        for replica in [1, 2].map(member) {
            let due = probation.spare_due(segment(0), replica.server, true);
            assert!(due.is_none_or(|due| due <= deadline), "seed {seed}: {due:?}");
            let mut may_rejoin =
                |now| probation.may_rejoin(segment(0), &replica, (RunId(1), epoch), now);
            assert!(may_rejoin(ended) || may_rejoin(deadline), "seed {seed}");
        }
    }
}

#[test]
fn probation_affects_only_the_failed_server_and_segment_and_ends_by_itself() {
    let state = World::new(4).state;
    let mut seen = [false; 2];
    for seed in 0..500 {
        let mut probation = Probation::default();
        let (ended, _) = fail(&mut probation, &mut StdRng::seed_from_u64(seed));
        for (server, standing) in probation.standings(4, ended) {
            assert!(server.0 <= 2, "seed {seed}");
            assert_eq!(probation.spare_due(segment(1), server, false), None, "seed {seed}");
            seen[0] |= standing.is_unstable();
            seen[1] |= standing.fails_to_rejoin.is_some();
        }
        let later = ended + WINDOW;
        probation.prune(&state, |_| false, later);
        assert!(
            probation.standings(4, later).values().all(|s| *s == Standing::default()),
            "seed {seed}"
        );
        probation.prune(&state, |_| false, later + 3_600_000);
        for replica in [1, 2].map(member) {
            assert_eq!(probation.failing_since(&replica, RunId(1), later), None, "seed {seed}");
            assert_eq!(probation.spare_due(segment(0), replica.server, false), None, "seed {seed}");
        }
    }
    assert_eq!(seen, [true; 2], "the histories cause both kinds of probation");
}

#[test]
fn rejoin_backoff_resets_after_a_stable_period_or_a_server_restart() {
    let former = &member(3);
    let mut probation = Probation::default();
    // The replica rejoins twice and drops out immediately each time.
    for (epoch, now) in [(1, 0), (2, 100)] {
        probation.may_rejoin(segment(0), former, (RunId(1), Epoch(epoch)), now);
        probation.rejoined(former);
    }
    assert!(!probation.may_rejoin(segment(0), former, (RunId(1), Epoch(3)), 200));
    assert_eq!(probation.failing_since(former, RunId(1), 300), Some(0));
    assert_eq!(probation.failing_since(former, RunId(2), 300), None, "another run");
    assert!(probation.may_rejoin(segment(0), former, (RunId(1), Epoch(3)), 5_000));
    probation.rejoined(former);
    assert_eq!(probation.failing_since(former, RunId(1), 30_000), None, "it has been stable since");
}
