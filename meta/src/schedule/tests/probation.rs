//! Probation neither blocks a set for long, nor falls on a server for another's fault.

use tidewater_proto::rpc::CpuShortage;

use super::*;

#[test]
fn a_set_that_cannot_serve_soon_uses_a_spare_that_once_lacked_space() {
    let spare = [LearnerSource::Spare(ServerId(3))];
    for (members, expected) in [(&[1, 2][..], &[][..]), (&[1], &spare)] {
        let mut log = Log::new(3);
        log.state.put_segment(SegmentRecord { replicas: 3, floor: 2, ..record(members) });
        let mut planner = Planner::default();
        planner.probation.spare_chosen(segment(0), ServerId(3), NOW);
        planner.probation.had_no_space(segment(0), &member(3), (RunId(3), Epoch(1)), NOW, NOW);
        let servers = servers(&[]);
        let mut spares = spares(&servers);
        spares.retain(|spare| spare.server == ServerId(3));
        let commands = planner.plan(&world(&log.state, &servers, &spares, NOW + 8_000));
        assert_eq!(learners(&commands), expected, "{members:?}");
    }
}

#[test]
fn a_member_that_a_starved_primary_keeps_dropping_rejoins_without_backoff() {
    let rejoins = |shortage| {
        let mut log = Log::new(3);
        let mut planner = Planner::default();
        let is_added = |&epoch: &u64| {
            let active = Some((Epoch(epoch), Token(0)));
            log.state.put_segment(SegmentRecord { epoch: Epoch(epoch), active, ..short() });
            let world = world(&log.state, &servers(&[]), &[], NOW + epoch * 900)
                .with(&[ServerId(1)].into(), |status| status.speed.cpu_shortage = shortage);
            !learners(&planner.plan(&world)).is_empty()
        };
        (1..=20).filter(is_added).count()
    };
    assert!(rejoins(CpuShortage::None) <= 5);
    assert_eq!(rejoins(CpuShortage::Brief), 20);
}
