//! Stops and starts of whole replica sets, through the failure detector.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{
    fleet::{
        Heartbeat,
        restarts::{START_WINDOW, STOP_WINDOW},
    },
    schedule::{Overview, roster},
};

const STEP: Millis = 100;
const NEVER: Millis = 1_000_000;

/// When a server announces its stop, exits and is back.
#[derive(Clone, Copy, Debug)]
struct Absence {
    stops: Millis,
    exits: Millis,
    returns: Millis,
}

const STAYS: Absence = Absence { stops: NEVER, exits: NEVER, returns: NEVER };

/// The first time at which the planner or the primary could remove a member of a served set.
fn first_removal(absences: [Absence; 3]) -> Option<Millis> {
    let mut log = Log::new(3);
    let record = SegmentRecord { floor: 2, ..record(&[1, 2, 3]) };
    log.state.put_segment(record.clone());
    let mut overview = Overview::new(TIMEOUTS.dead_after, 0);
    let mut planner = Planner::default();
    (0..200).map(|step| step * STEP).find(|&now| {
        let runs = |a: &Absence| now < a.exits || now >= a.returns;
        for (id, absence) in (1..).zip(&absences).filter(|(_, absence)| runs(absence)) {
            if now == absence.returns {
                overview.detector.heartbeats.restarted(ServerId(id), now);
            }
            let leaving = (absence.stops..absence.exits).contains(&now);
            overview.detector.heard(
                ServerId(id),
                now,
                Heartbeat { leaving, ..Heartbeat::default() },
            );
        }
        let planned =
            super::plan::plan(&mut planner, &log.state, &mut overview, now, TIMEOUTS, &|_| None);
        let shrinks =
            |c: &SetChange| matches!(c, SetChange::Remove { .. } | SetChange::Replace { .. });
        // A member stays silent for a lease after its restart.
        let is_silent = |a: &Absence| (a.exits..a.returns + 1_000).contains(&now);
        let mut silent = (1..).zip(&absences).skip(1).filter(|(_, absence)| is_silent(absence));
        let is_granted =
            |id| roster::judge(&log.state, &overview, now, &record, ReplicaId(id)).is_some();
        changes(&planned).iter().any(shrinks)
            || runs(&absences[0]) && silent.any(|(id, _)| is_granted(id))
    })
}

#[test]
fn set_that_stops_and_starts_together_keeps_its_members() {
    for seed in 0..50 {
        let mut random = StdRng::seed_from_u64(seed);
        let absences = [(); 3].map(|()| Absence {
            stops: 1_000 + STEP * random.random_range(0..STOP_WINDOW / STEP),
            exits: 2_000 + STEP * random.random_range(0..5),
            returns: 2_500 + STEP * random.random_range(0..START_WINDOW / STEP),
        });
        assert_eq!(first_removal(absences), None, "seed {seed}: {absences:?}");
    }
}

#[test]
fn single_stopping_server_leaves_after_the_stop_window() {
    let stops = Absence { stops: 1_000, ..STAYS };
    for absences in [[stops, STAYS, STAYS], [STAYS, stops, STAYS]] {
        assert_eq!(first_removal(absences), Some(1_000 + STOP_WINDOW));
    }
}

#[test]
fn crashed_member_is_removed_without_delay() {
    assert_eq!(first_removal([STAYS, Absence { exits: 1_000, ..STAYS }, STAYS]), Some(1_000));
}

#[test]
fn member_that_misses_the_restart_is_removed_after_the_start_window() {
    let back_at = |returns| Absence { stops: 1_000, exits: 1_500, returns };
    let absences = [back_at(5_000), back_at(8_000), back_at(NEVER)];
    assert_eq!(first_removal(absences), Some(8_000 + START_WINDOW));
}
