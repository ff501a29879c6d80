//! Servers that keep crashing or falling silent.

use super::*;
use crate::fleet::{Detector, Heartbeat};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Silence,
    Restart,
}

/// Returns the seconds in which any of four servers is unstable. The first `failing` servers have `fault` for the 2 s
/// before each of the given times.
fn unstable_seconds(fault: Fault, failing: u64, times: &[u64]) -> Vec<u64> {
    let state = Log::new(4).state;
    let mut detector = Detector::new(1_000, 0);
    let mut probation = Probation::default();
    let is_unstable = |second: &u64| {
        let away = |second| times.iter().any(|&at| (at - 2..at).contains(&second));
        let returns = times.iter().filter(|&at| at <= second).count() as u64;
        for (tenth, id) in (0..10).flat_map(|tenth| (1..=4).map(move |id| (tenth, id))) {
            let fails = id <= failing;
            let run = RunId(if fails && !matches!(fault, Fault::Silence) { returns } else { 0 });
            let leaving = fails && matches!(fault, Fault::Restart) && away(second + 1);
            let now = second * 1_000 + tenth * 100;
            detector.heartbeats.tick(now);
            if !(fails && away(*second)) {
                detector.heard(ServerId(id), now, Heartbeat { run, leaving, ..Default::default() });
            }
        }
        let now = second * 1_000 + 900;
        detector.review(&state, &mut probation, now);
        Statuses::of_all(&state, &detector, now)
            .iter()
            .any(|(_, status)| status.probation.is_unstable())
    };
    (0..800).filter(is_unstable).collect()
}

#[test]
fn a_server_is_unstable_from_its_third_failure_until_the_failures_expire() {
    for fault in [Fault::Crash, Fault::Silence] {
        let seconds = |times| unstable_seconds(fault, 1, times);
        assert_eq!(seconds(&[10, 20, 30]), (30..60).collect::<Vec<_>>(), "{fault:?}");
        assert_eq!(seconds(&[10, 70, 130, 190]), (130..370).collect::<Vec<_>>(), "{fault:?}");
        assert_eq!(seconds(&[10, 20, 700]), [0; 0], "{fault:?}");
        assert_eq!(unstable_seconds(fault, 3, &[10, 20, 30]), [0; 0], "most servers failed");
    }
    assert_eq!(unstable_seconds(Fault::Restart, 1, &[10, 20, 30]), [0; 0]);
}

#[test]
fn an_unstable_server_is_held_out_only_while_a_stable_spare_exists() {
    let mut log = Log::new(6);
    log.state.put_segment(short());
    let added = |spare_ids: &[u64], unstable: &[u64], dead: &[(u64, Millis)], learners_each| {
        let servers = servers(dead);
        let unstable = unstable.iter().copied().map(ServerId).collect();
        let mut spares = spares(&servers);
        spares.retain(|spare| spare_ids.contains(&spare.server.0));
        for spare in &mut spares {
            spare.unstable = BTreeSet::contains(&unstable, &spare.server);
            spare.copies.learners = learners_each;
        }
        let world = world(&log.state, &servers, &spares, NOW)
            .with(&unstable, |status| status.probation.failed_within = Some(1_000));
        learners(&Planner::default().plan(&world))
    };
    let former = LearnerSource::Former(ReplicaId(3));
    let spare = LearnerSource::Spare(ServerId(5));
    assert_eq!(added(&[4, 5], &[], &[], 0), [former]);
    assert_eq!(added(&[4, 5], &[3, 4], &[], 0), [spare]);
    assert_eq!(added(&[5], &[3], &[(3, 1_000)], 0), [spare], "it is not awaited");
    assert_eq!(added(&[5], &[3], &[], LEARNERS_PER_SERVER_MAX), [], "the spare is only busy");
    assert_eq!(added(&[], &[3], &[], 0), [former]);
    assert_eq!(added(&[4], &[3, 4], &[], 0), [former], "the spare is no better");
    assert_eq!(added(&[5], &[3], &[(2, 1_000)], 0), [former], "writes are blocked");
}
