#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Collects the planner's inputs from the state and the failure detector.

use std::{collections::BTreeSet, ops::DerefMut, sync::Arc};

use tidewater_proto::ids::{SegmentId, VolumeId};

use crate::{
    fleet::{Millis, SLOW_TIMEOUTS, Statuses},
    schedule::{Overview, Planner, Timeouts, World, roster},
    state::{
        ClusterState,
        apply::batch,
        command::{Command, UpdateServer},
        size::Sizes,
    },
};

/// Returns the commands to propose now. Releases the overview before planning, so that heartbeats are not
/// blocked.
pub(crate) fn plan(
    planner: &mut Planner,
    state: &ClusterState,
    mut overview: impl DerefMut<Target = Overview>,
    now: Millis,
    mut timeouts: Timeouts,
    sizes: Sizes<'_>,
) -> Vec<Command> {
    hand_over(planner, state, &mut overview, now);
    let detector = &mut overview.detector;
    detector.review(state, &mut planner.probation, now);
    let servers = Statuses::of_all(state, detector, now);
    if detector.heartbeats.is_leader_slow() {
        // The reports of activations wait for this node.
        timeouts.activation *= SLOW_TIMEOUTS;
    }
    let mut commands = Vec::new();
    if state.restoring().is_none() {
        for (server, slow) in detector.compare_speeds(state, &servers, &timeouts.slow, now) {
            let update = UpdateServer { slow: Some(slow), ..UpdateServer::of(server) };
            commands.push(Command::UpdateServer(update));
        }
    }
    let mut activations = Vec::new();
    let mut unreadable = BTreeSet::new();
    for (id, status) in servers.iter() {
        let Some(health) = detector.beat(id).map(|beat| &beat.health) else { continue };
        activations.extend(health.activations.iter().map(|&progress| (id, progress)));
        let chunks = health.unreadable.iter().filter(|_| status.is_up());
        unreadable
            .extend(chunks.map(|at| SegmentId { volume: VolumeId(at.volume), index: at.index }));
    }
    let picture = &Arc::clone(detector.paths.picture());
    let sides = &detector.sides.clone();
    let links = &detector.clients.links().clone();
    // This runs ten times per second, so skip building candidates when nothing needs repair.
    let coded = &state.index.erasure;
    let needs_spares = !state.index.unsettled.is_empty()
        || !picture.is_clear()
        || state
            .servers
            .values()
            .any(|row| row.gives_away() || !servers[row.id].disks.paused.is_empty())
        || !coded.unsettled.is_empty()
        || coded.servers().any(|id| servers[id].liveness.is_dead());
    let spares = if needs_spares { roster::spares(state, &overview, now) } else { Vec::new() };
    let forecasts = overview.forecasts.clone();
    drop(overview);
    commands.extend(planner.plan(&World {
        state,
        servers,
        links,
        picture,
        sides,
        unreadable: &unreadable,
        spares: &spares,
        now,
        timeouts,
        activations: &activations,
        headroom: &forecasts.headroom,
        readers: &forecasts.readers,
        sizes,
    }));
    batch::pack(&commands)
}

/// Exchanges what the previous plan and the request handlers have left for each other.
fn hand_over(planner: &mut Planner, state: &ClusterState, overview: &mut Overview, now: Millis) {
    for link in planner.repair.questions.drain(..) {
        overview.detector.sides.ask(link, now);
    }
    for transfer in planner.transfers.drain(..) {
        overview.forecasts.headroom.record(transfer);
    }
    if !overview.reservations.awaited_space.is_empty() {
        planner.repair.evictions.ample = roster::with_ample_room(state, overview, now);
    }
    for (segment, server) in std::mem::take(&mut overview.reservations.awaited_space) {
        planner.repair.evictions.request(segment, server, now);
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::{
        fleet::{Heartbeat, slowness::Limits},
        schedule::world::BLOCKING_PAUSE_MAX,
        state::command::LearnerSource,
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
            let mut overview = Overview::new(1_000, 0);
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
                for id in 1..=3 {
                    overview.detector.heard(ServerId(id), now, Heartbeat::default());
                }
                plan(&mut planner, &log.state, &mut overview, now, timeouts, &|_| None)
                    .iter()
                    .any(to_third)
            });
            assert_eq!(copies_at, wanted, "{update:?}");
        }
    }
}
