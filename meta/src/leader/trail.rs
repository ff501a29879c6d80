#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds what the audit trail has yet to record, because no command has caused it.

use crate::{
    fleet::{Detector, Liveness, Millis},
    state::{ClusterState, command::Command, rows::ServerRow, trail::Op},
};

/// The commands that bring the trail up to date.
pub(super) fn due(
    state: &ClusterState,
    detector: &Detector,
    now: Millis,
    wall_ms: u64,
) -> Vec<Command> {
    if !state.has_level_6_trail() || state.restoring().is_some() {
        return Vec::new();
    }
    let mut ops = Vec::new();
    if state.monitoring.trail.bursts.values().any(|burst| burst.has_ended(wall_ms)) {
        ops.push(Op::EndBursts);
    }
    for row in state.servers.values() {
        ops.extend(liveness_change(state, row, detector, now));
        ops.extend(finished_drains(state, row, detector));
    }
    ops.into_iter().map(Command::Trail).collect()
}

fn liveness_change(
    state: &ClusterState,
    row: &ServerRow,
    detector: &Detector,
    now: Millis,
) -> Option<Op> {
    let server = row.id;
    let beat = detector.beat(server);
    let liveness = detector.judge(server, now);
    if state.recorded_about(server).down_since_ms.is_some() {
        // A new leader presumes every server alive, so only a heartbeat shows a return.
        return (liveness == Liveness::Alive && beat.is_some()).then_some(Op::ServerUp { server });
    }
    let is_down = liveness.is_dead() && !detector.heartbeats.is_starting(server);
    is_down.then(|| Op::ServerDown { server, is_shutdown: beat.is_some_and(|beat| beat.leaving) })
}

fn finished_drains(state: &ClusterState, row: &ServerRow, detector: &Detector) -> Vec<Op> {
    let server = row.id;
    let recorded = state.recorded_about(server);
    let mut ops = Vec::new();
    if !recorded.is_drained && state.is_drained(row) {
        ops.push(Op::ServerDrained { server });
    }
    for device in detector.beat(server).into_iter().flat_map(|beat| &beat.devices) {
        let is_drained =
            device.used_bytes == 0 && !device.failed && state.is_draining(server, &device.name);
        if is_drained && !recorded.drained_devices.contains(&device.name) {
            ops.push(Op::DeviceDrained { server, device: device.name.clone() });
        }
    }
    ops
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{feature_level::RELEASE_0_4, ids::ServerId};

    use super::*;
    use crate::{
        fleet::Heartbeat,
        narrative::{self, VolumeNames},
        state::{command::UpdateServer, rows::Device},
        testing::{World, record, register, segment},
    };

    const SERVER: ServerId = ServerId(1);
    const DEAD_AFTER: Millis = 1_000;
    const NOTHING: [&str; 0] = [];

    /// Applies the commands that are due at `now`, and returns the sentences of their events.
    fn observe(world: &mut World, detector: &Detector, now: Millis) -> Vec<String> {
        let before = world.state.events.len();
        // The test clock counts one millisecond per revision.
        world.revision = world.revision.max(now);
        for command in due(&world.state, detector, now, now) {
            world.run(command).expect("accepted");
        }
        assert_eq!(due(&world.state, detector, now, now), [], "nothing is proposed twice");
        let names = VolumeNames::new(&world.state);
        let new = world.state.events.values().skip(before);
        new.map(|row| narrative::describe(&names.event(row))).collect()
    }

    #[test]
    fn an_outage_is_recorded_once_although_the_leader_changes() {
        let mut world = World::new(1);
        let mut detector = Detector::new(DEAD_AFTER, 0);
        detector.heard(SERVER, 0, Heartbeat::default());
        assert_eq!(observe(&mut world, &detector, DEAD_AFTER - 1), NOTHING);
        let down = "Chunkserver s1 is down: the meta leader receives no heartbeats from it.";
        assert_eq!(observe(&mut world, &detector, 2_000), [down]);

        let mut detector = Detector::new(DEAD_AFTER, 3_000);
        assert_eq!(observe(&mut world, &detector, 3_000), NOTHING);
        assert_eq!(observe(&mut world, &detector, 9_000), NOTHING);
        detector.heard(SERVER, 14_000, Heartbeat::default());
        let up = "Chunkserver s1 is up again after 12s.";
        assert_eq!(observe(&mut world, &detector, 14_000), [up]);
        detector.heard(SERVER, 14_100, Heartbeat { leaving: true, ..Heartbeat::default() });
        assert_eq!(observe(&mut world, &detector, 14_100), ["Chunkserver s1 is shutting down."]);
    }

    #[test]
    fn a_server_that_has_just_registered_is_not_down() {
        let mut world = World::new(2);
        let mut detector = Detector::new(DEAD_AFTER, 5_000);
        detector.heartbeats.restarted(SERVER, 5_000);
        detector.heartbeats.expect_new_server(SERVER);
        assert_eq!(observe(&mut world, &detector, 5_000), NOTHING);
    }

    #[test]
    fn nothing_is_proposed_at_level_5() {
        let mut world = World::at_level(RELEASE_0_4, 1);
        assert_eq!(observe(&mut world, &Detector::new(DEAD_AFTER, 0), 9_000), NOTHING);
    }

    #[test]
    fn each_drain_ends_with_one_event() {
        let mut world = World::new(1);
        let detector = Detector::new(DEAD_AFTER, 0);
        let set_draining = |world: &mut World, draining| {
            let update = UpdateServer { draining: Some(draining), ..UpdateServer::of(SERVER) };
            world.run(Command::UpdateServer(update)).expect("accepted");
        };
        world.state.put_segment(record(&[1]));
        set_draining(&mut world, true);
        assert_eq!(observe(&mut world, &detector, 0), NOTHING);
        set_draining(&mut world, false);
        world.state.remove_segment(segment(0));
        for _ in 0..2 {
            set_draining(&mut world, true);
            let finished = "Finished draining chunkserver s1, which holds no data now.";
            assert_eq!(observe(&mut world, &detector, 0), [finished]);
            set_draining(&mut world, false);
        }
        // The operator is faster than the leader.
        set_draining(&mut world, true);
        set_draining(&mut world, false);
        let ends =
            world.state.events.values().filter(|row| row.kind.name() == "server-drain-ended");
        let details: Vec<_> = ends.map(|row| row.detail.as_str()).collect();
        assert_eq!(details, ["cancelled", "finished", "finished", "finished"]);
    }

    #[test]
    fn the_drain_of_a_device_ends_when_its_server_reports_it_empty() {
        let mut world = World::new(1);
        world.state.policies.tiering.drains.insert(SERVER, ["d".to_owned()].into());
        let mut detector = Detector::new(DEAD_AFTER, 0);
        let mut report = |used_bytes| {
            let devices = vec![Device { used_bytes, ..register(1, 1).devices.remove(0) }];
            detector.heard(SERVER, 0, Heartbeat { devices, ..Heartbeat::default() });
            observe(&mut world, &detector, 0)
        };
        assert_eq!(report(1), NOTHING);
        assert_eq!(report(0), ["Device d of chunkserver s1 is drained."]);
    }
}
