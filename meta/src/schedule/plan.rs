#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Collects the planner's inputs from the state and the failure detector.

use std::{collections::BTreeSet, ops::DerefMut, sync::Arc};

use tidewater_proto::ids::{ReplicaId, SegmentId, VolumeId};

use crate::{
    health::detector::{Detector, Millis},
    schedule::{Planner, Timeouts, World, fleet, pauses::Pauses},
    state::{ClusterState, apply::batch, command::Command, size::Sizes},
};

/// Returns the commands to propose now. Releases the detector before planning, so that heartbeats are not
/// blocked.
pub(crate) fn plan(
    planner: &mut Planner,
    state: &ClusterState,
    mut detector: impl DerefMut<Target = Detector>,
    now: Millis,
    timeouts: Timeouts,
    sizes: Sizes<'_>,
) -> Vec<Command> {
    detector.tick(now);
    let servers = fleet::liveness(state, &detector, now);
    let live = servers.iter().filter(|(_, liveness)| !liveness.is_dead()).map(|(&id, _)| id);
    detector.paths.review(state, &live.collect(), now);
    let picture = &Arc::clone(detector.paths.picture());
    for link in planner.repair.questions.drain(..) {
        detector.sides.ask(link, now);
    }
    detector.sides.review(state, !picture.is_clear(), now);
    let sides = &detector.sides.clone();
    if !detector.awaited_space.is_empty() {
        planner.repair.evictions.ample = fleet::with_ample_room(state, &detector);
    }
    for (segment, server) in std::mem::take(&mut detector.awaited_space) {
        planner.repair.evictions.request(segment, server, now);
    }
    // This runs ten times per second, so skip building candidates when nothing needs repair.
    let gives_away = || state.servers.iter().any(|(_, row)| row.gives_away());
    let coded = &state.index.erasure;
    let is_down = |server| servers.get(&server).is_some_and(|liveness| liveness.is_dead());
    let lacks_fragments = || !coded.unsettled.is_empty() || coded.servers().any(is_down);
    let pauses = &time_pauses(planner, state, &detector, now);
    let is_unsettled =
        !state.index.unsettled.is_empty() || !picture.is_clear() || !pauses.servers.is_empty();
    let spares = if is_unsettled || gives_away() || lacks_fragments() {
        fleet::spares(state, &detector, now)
    } else {
        Vec::new()
    };
    let edges = detector.edges(now, timeouts.slow.factor);
    let servers_of = state.servers.iter().map(|(&id, _)| id);
    let low = servers_of.filter(|&id| detector.beat(id).is_some_and(|beat| beat.low)).collect();
    let is_sick = |&id: &_| {
        !is_down(id) && detector.beat(id).is_some_and(|beat| !beat.health.sick_disks.is_empty())
    };
    let sick = servers.keys().copied().filter(is_sick).collect();
    let unstable = &detector.unstable();
    let mut activations = Vec::new();
    let mut unreadable = BTreeSet::new();
    for &id in servers.keys() {
        let Some(health) = detector.beat(id).map(|beat| &beat.health) else { continue };
        activations.extend(health.activations.iter().map(|&progress| (id, progress)));
        let chunks = health.unreadable.iter().filter(|_| !is_down(id));
        unreadable
            .extend(chunks.map(|at| SegmentId { volume: VolumeId(at.volume), index: at.index }));
    }
    for transfer in planner.transfers.drain(..) {
        detector.headroom_mut().record(transfer);
    }
    let headroom = &detector.headroom().clone();
    let readers = &Arc::clone(&detector.readers);
    let restarts = &detector.restarts().clone();
    detector.clients.review(state, now);
    let links = &detector.clients.links().clone();
    drop(detector);
    let servers = &servers;
    let spares = spares.as_slice();
    let edges = edges.as_slice();
    let world = World {
        state,
        servers,
        restarts,
        links,
        picture,
        sides,
        unreadable: &unreadable,
        spares,
        now,
        timeouts,
        edges,
        low: &low,
        sick: &sick,
        pauses,
        unstable,
        activations: &activations,
        headroom,
        readers,
        sizes,
    };
    batch::pack(&planner.plan(&world))
}

fn time_pauses(
    planner: &mut Planner,
    state: &ClusterState,
    detector: &Detector,
    now: Millis,
) -> Pauses {
    let live = state.servers.keys().filter(|&&id| !detector.judge(id, now).is_dead());
    let paused = live.flat_map(|&server| {
        let replicas =
            detector.beat(server).into_iter().flat_map(|beat| &beat.health.paused_replicas);
        replicas.map(move |&replica| (server, ReplicaId(replica)))
    });
    planner.pauses.update(paused, now);
    let marked = state.servers.iter().filter(|(_, row)| row.slow);
    let slow_for = marked.map(|(&id, row)| {
        (id, planner.slowness.get(&row.tier()).map_or(0, |slowness| slowness.slow_for(id)))
    });
    planner.pauses.slow_for = slow_for.collect();
    planner.pauses.clone()
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::{
        health::{detector::Heartbeat, slowness::Limits},
        schedule::pauses::BLOCKING_PAUSE_MAX,
        state::command::{LearnerSource, UpdateServer},
        testing::{World as Log, record},
    };

    #[test]
    fn a_draining_member_is_replaced_at_once_and_a_slow_one_only_if_it_stays_slow() {
        let of = || UpdateServer::of(ServerId(2));
        for (update, wanted) in [
            (of(), None),
            (UpdateServer { draining: Some(true), ..of() }, Some(0)),
            (UpdateServer { slow: Some(true), ..of() }, Some(BLOCKING_PAUSE_MAX + 100)),
        ] {
            let mut log = Log::new(3);
            log.state.put_segment(record(&[1, 2]));
            log.run(Command::UpdateServer(update.clone())).expect("accepted");
            let mut detector = Detector::new(1_000, 0);
            let slow = Limits { factor: 10, floor_us: 20_000, after: 1_500, hold: 30_000 };
            let timeouts = Timeouts {
                dead_after: 1_000,
                repair_delay: 30_000,
                activation: 5_000,
                prefers_redundancy: false,
                slow,
            };
            let mut planner = Planner::default();
            let to_third = |command: &Command| matches!(command, Command::AddLearner(args) if args.source == LearnerSource::Spare(ServerId(3)));
            let copies_at = (0..10_000).step_by(100).find(|&now| {
                (1..=3).for_each(|id| detector.heard(ServerId(id), now, Heartbeat::default()));
                plan(&mut planner, &log.state, &mut detector, now, timeouts, &|_| None)
                    .iter()
                    .any(to_third)
            });
            assert_eq!(copies_at, wanted, "{update:?}");
        }
    }
}
