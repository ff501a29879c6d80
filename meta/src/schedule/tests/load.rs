//! Placement, repair and balancing under a forecast of load.

use std::sync::Arc;

use tidewater_proto::ids::SegmentId;

use super::*;
use crate::{
    fleet::Heartbeat,
    health::{headroom::tests::load_map, space::SpaceMap},
    schedule::{Overview, migration::tests::Model, roster},
    state::command::CreateSegment,
    testing::volume,
};

/// Places 20 new segments, of one volume or of 20. Returns the replica counts by server and the number of sets.
fn place(mut overview: Overview, volumes: u64) -> (Vec<ReplicaCount>, usize) {
    let mut log = Log::new(6);
    let mut sets = BTreeSet::new();
    (1..=6).for_each(|id| overview.detector.heard(ServerId(id), 0, Heartbeat::default()));
    for id in 0..volumes {
        log.run(Command::CreateVolume(volume(&format!("v{id}"), 3))).unwrap();
    }
    for n in 0..20 {
        let segment = SegmentId { volume: VolumeId(1 + n % volumes), index: (n / volumes) as u32 };
        let row = log.state.volumes.get(&segment.volume).unwrap();
        let servers =
            roster::place_for(&log.state, &overview, 0, row, segment.index, true, true).unwrap();
        overview.forecasts.headroom.record_placement(segment, &servers);
        sets.insert(servers.iter().copied().collect::<BTreeSet<_>>());
        log.run(Command::CreateSegment(CreateSegment { segment, servers })).unwrap();
    }
    ((1..=6).map(|id| log.state.index.load(ServerId(id))).collect(), sets.len())
}

fn forecast(peaks: &[f32], loads: &[[f32; 2]]) -> Overview {
    let mut overview = Overview::new(1_000, 0);
    overview.forecasts.headroom.set_map(Arc::new(load_map(peaks, loads)));
    overview
}

#[test]
fn new_segments_avoid_forecast_peaks_and_stay_striped() {
    let (counts, sets) = place(forecast(&[1.2, 0.6, 0.6, 0.0, 0.0, 0.0], &[]), 1);
    assert_eq!(counts[0].copies, 0, "{counts:?}");
    assert!(
        counts[1..3].iter().all(|c| (1..=7).contains(&c.copies) && c.primaries <= 1),
        "{counts:?}"
    );
    assert!(sets > 1);
    let (counts, _) = place(forecast(&[0.0, 0.6, 0.6, 0.6, 0.6, 0.6], &[]), 1);
    assert!((5..=9).contains(&counts[0].primaries) && counts[0].copies <= 17, "{counts:?}");
    let (counts, _) = place(forecast(&[0.3, 0.6, 0.6, 0.6, 0.6, 0.6], &[]), 20);
    assert!(counts[0].copies <= 12, "new replicas count before they have load: {counts:?}");
}

#[test]
fn new_segments_count_their_own_load() {
    let (counts, _) = place(forecast(&[0.7, 0.0, 0.0, 0.0, 0.0, 0.0], &[[0.0, 0.08]; 20]), 1);
    assert!(counts[0].copies <= 3 && counts.iter().all(|c| c.copies <= 12), "{counts:?}");
}

#[test]
fn low_forecast_changes_no_placement() {
    let peaks = [0.4, 0.3, 0.0, 0.1, 0.2, 0.0];
    assert_eq!(place(forecast(&peaks, &[]), 1), place(Overview::new(1_000, 0), 1));
}

#[test]
fn new_segments_avoid_a_filling_server() {
    let mut overview = Overview::new(1_000, 0);
    overview.forecasts.space =
        Arc::new(SpaceMap { filling: [ServerId(1)].into(), ..SpaceMap::default() });
    assert_eq!(place(overview, 1).0[0].copies, 0);
}

/// A model whose segments are on servers 1 to 3, led by server 1.
fn model(peaks: &[f32], loads: &[[f32; 2]]) -> Model {
    let mut model = Model::new(peaks.len() as u64, loads.len() as u32);
    model.overview.forecasts.headroom.set_map(Arc::new(load_map(peaks, loads)));
    model
}

fn counts(model: &Model, count: fn(ReplicaCount) -> u32) -> Vec<u32> {
    let state = &model.log.state;
    state.servers.iter().map(|(&id, _)| count(state.index.load(id))).collect()
}

#[test]
fn failover_and_rebuild_prefer_headroom_and_count_what_they_assign() {
    let mut model = model(&[0.5, 0.55, 0.1, 0.7, 0.0], &[[0.1, 0.1]; 8]);
    model.down.insert(1);
    (0..10).for_each(|_| model.tick());
    assert_eq!(counts(&model, |c| c.primaries), [0, 2, 6, 0, 0]);
    let delay = crate::MetaConfig::new(1, ([127, 0, 0, 1], 1).into(), "".into()).repair_delay_ms;
    (0..delay / 400 + 20).for_each(|_| model.tick());
    let copies = counts(&model, |c| c.copies);
    assert!(copies[3] <= 1 && copies[3] + copies[4] == 8, "{copies:?}");
}

/// The primary counts after five minutes, in which no new forecast arrives.
fn balance(model: &mut Model) -> Vec<u32> {
    (0..750).for_each(|_| model.tick());
    counts(model, |c| c.primaries)
}

#[test]
fn primary_balancer_moves_cold_segments_first() {
    let mut loads = [[0.0; 2]; 12];
    loads[..4].fill([0.05, 0.0]);
    let mut model = model(&[0.2, 0.0, 0.0], &loads);
    assert_eq!(balance(&mut model), [6, 3, 3]);
    assert!(model.records()[..4].iter().all(|r| r.primary_member().server == ServerId(1)));
}

#[test]
fn primary_balancer_does_not_load_a_server_beyond_half_its_limit() {
    assert_eq!(balance(&mut model(&[0.5, 0.6, 0.35], &[[0.04, 0.0]; 12])), [9, 0, 3]);
}

#[test]
fn restarted_servers_regain_primaries_in_a_busy_cluster() {
    assert_eq!(balance(&mut model(&[1.03, 0.55, 0.55], &[[0.02, 0.0]; 24])), [10, 7, 7]);
}

#[test]
fn rebalancer_moves_cold_replicas_first_and_respects_headroom() {
    let moved = |peak: f32, loads: &[[f32; 2]]| {
        let Model { log, overview, now, .. } = model(&[0.3, 0.3, 0.3, peak], loads);
        let request =
            rebalance::plan(&log.state, &overview, now, rebalance::Goal::EvenOut, &|_| None);
        match request.map(|request| request.destination) {
            Some(migration::request::Destination::Exact(targets)) => targets.into_keys().collect(),
            _ => Vec::new(),
        }
    };
    let hot = [0.0, 0.1];
    let cold = [0.0; 2];
    assert_eq!(moved(0.0, &[hot, hot, cold, hot]), [2]);
    assert_eq!(moved(0.0, &[hot; 4]), [0, 1, 2]);
    assert_eq!(moved(0.35, &[hot; 4]), [0]);
    assert_eq!(moved(0.6, &[hot; 4]), [0_u32; 0]);
}

#[test]
fn rebalancer_uses_reported_sizes() {
    let Model { mut log, overview, now, .. } = Model::new(4, 4);
    for id in 1..=4 {
        log.state.servers.get_mut(&ServerId(id)).unwrap().devices[0].capacity_bytes = 100_000;
    }
    let plan =
        |bytes| rebalance::plan(&log.state, &overview, now, rebalance::Goal::EvenOut, &|_| bytes);
    assert!(plan(None).is_none() && plan(Some(10_000)).is_some());
}
