//! Repair of more segments than one plan examines.

use super::*;
use crate::schedule::repair::SCAN_MAX;

#[test]
fn a_pass_spans_several_plans_and_keeps_its_timers() {
    let mut log = Log::new(3);
    let last = 2 * SCAN_MAX as u32;
    for index in 0..last {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..short() });
    }
    log.state.put_segment(SegmentRecord { segment: segment(last), active: None, ..short() });
    let servers = servers(&[(3, 2_000)]);
    let mut planner = Planner::default();
    let mut pass =
        |now| [(); 3].map(|()| changes(&planner.plan(&world(&log.state, &servers, &[], now))));
    assert_eq!(pass(NOW), [[], [], []]);
    let handover = SetChange::Handover { to: ReplicaId(2) };
    assert_eq!(pass(NOW + TIMEOUTS.activation), [vec![], vec![], vec![handover]]);
}
