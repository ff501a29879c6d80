//! The only member of a recovering set fails (docs/internals/protocol.md, rule 11).

use std::time::Duration;

use tidewater_cli::{
    harness::{ClusterSpec, Daemon, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc;

use crate::{
    scene::{Scene, VOLUME, four_servers},
    telemetry::await_output,
};

const MIB: u64 = 1 << 20;
/// A transfer takes a second for each, so the survivor cannot fill its learner before it is killed.
const CHUNKS: u64 = 64;
const LIMIT: Duration = Duration::from_mins(4);

fn await_segment(scene: &Scene, what: &str, holds: impl Fn(&rpc::Segment) -> bool) -> rpc::Segment {
    let look = || match scene.cluster.segments(scene.volume) {
        Ok(mut segments) if segments.first().is_some_and(&holds) => Ok(segments.remove(0)),
        other => Err(format!("{other:?}")),
    };
    wait_until(what, LIMIT, look).unwrap_or_else(|error| panic!("{error}"))
}

fn is_served(segment: &rpc::Segment) -> bool {
    segment.active_epoch == Some(segment.epoch)
}

fn chunk(number: u64) -> Vec<u8> {
    vec![number as u8 + 1; MIB as usize]
}

#[test]
fn a_set_whose_survivor_dies_returns_to_its_former_members() {
    let spec = ClusterSpec {
        server_dead_after: Some(Duration::from_secs(2)),
        repair_delay: Duration::from_hours(1),
        rebuild_bytes_per_second: Some(MIB),
        ..four_servers(CHUNKS * MIB)
    };
    let mut scene = Scene::start(spec, CHUNKS * MIB);
    let mut nbd = NbdClient::connect(scene.server(), VOLUME, LIMIT).expect("accepts");
    for number in 0..CHUNKS {
        nbd.write(number * MIB, &chunk(number), false).expect("written");
    }
    let id = |daemon| scene.cluster.server_run(daemon).expect("registered").server;
    let daemons = [0, 1, 2, 3].map(Daemon::Chunkserver).map(|daemon| (id(daemon), daemon));
    let daemon =
        |member: rpc::Member| daemons.iter().find(|(id, _)| *id == member.server).expect("known").1;
    let full = await_segment(&scene, "three members", |s| s.members.len() == 3 && is_served(s));
    // A primary would fill a learner without a recovery.
    let mut members = full.members;
    members.sort_by_key(|member| member.replica != full.primary);
    let [first, second, survivor] = members[..] else { panic!("{members:?}") };
    let away = [first, second].map(daemon);

    scene.cluster.kill_together(&away).expect("killed");
    await_segment(&scene, "the survivor to fill a learner", |s| {
        s.members == [survivor] && is_served(s) && !s.learners.is_empty()
    });
    scene.cluster.kill(daemon(survivor)).expect("killed");
    let dry_run = format!("segment force {VOLUME} --keep s{} --dry-run", first.server);
    await_output(&scene.cluster, &dry_run, |plan| plan["items"][0]["loss"] == "none");

    for daemon in away {
        scene.cluster.launch(daemon).expect("starts");
    }
    await_segment(&scene, "the return", |s| s.members.len() >= 2 && is_served(s));
    let mut found = chunk(0);
    for number in 0..CHUNKS {
        nbd.read(number * MIB, &mut found).expect("read");
        assert!(found == chunk(number), "chunk {number}");
    }
    nbd.write(0, &chunk(CHUNKS), false).expect("written");

    scene.cluster.restart(daemon(survivor)).expect("starts");
    await_segment(&scene, "the survivor's deletion", |s| {
        ![&s.members, &s.learners, &s.former, &s.retired]
            .iter()
            .any(|list| list.contains(&survivor))
    });
    nbd.read(0, &mut found).expect("read");
    assert!(found == chunk(CHUNKS));
}
