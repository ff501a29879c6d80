//! A replica missing beyond the repair delay is replaced. A replica that returns sooner catches up.

use std::time::Duration;

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc;

use crate::{
    binary::tidewater,
    on_tls::reran_on_tls,
    operations::{FORCE, section},
    scene::{HEAL_LIMIT, Scene, VOLUME, four_servers, keep_serving, move_primary, three_servers},
    shell::Shell,
    telemetry::await_output,
};

const VOLUME_BYTES: u64 = 64 << 20;
const SEGMENT_BYTES: u64 = 16 << 20;
/// How long a server must serve without a break: many leases.
const SERVED: Duration = Duration::from_secs(5);

/// Starts a cluster in which every segment is written and fully replicated.
fn start(spec: ClusterSpec) -> (Cluster, u64, NbdClient) {
    let mut scene = Scene::start(spec, VOLUME_BYTES);
    let mut nbd = scene.nbd();
    write(&mut nbd, 1);
    scene.await_full_redundancy();
    (scene.cluster, scene.volume, nbd)
}

fn with_a_spare(repair_delay: Duration) -> ClusterSpec {
    ClusterSpec { repair_delay, ..four_servers(SEGMENT_BYTES) }
}

/// Expected first block of a segment after `round`.
fn block(segment: u64, round: u8) -> [u8; 4096] {
    [16 * round + segment as u8; 4096]
}

fn write(nbd: &mut NbdClient, round: u8) {
    for segment in 0..VOLUME_BYTES / SEGMENT_BYTES {
        nbd.write(segment * SEGMENT_BYTES, &block(segment, round), false).expect("written");
    }
}

fn check(nbd: &mut NbdClient, round: u8) {
    let mut back = [0; 4096];
    for segment in 0..VOLUME_BYTES / SEGMENT_BYTES {
        nbd.read(segment * SEGMENT_BYTES, &mut back).expect("read");
        assert_eq!(back, block(segment, round), "segment {segment}");
    }
}

/// Verifies a server's replicas by making them primary and reading from them.
fn check_replicas(cluster: &Cluster, volume: u64, server: u64, nbd: &mut NbdClient, round: u8) {
    for segment in cluster.segments(volume).expect("listed") {
        if segment.members.iter().any(|member| member.server == server) {
            move_primary(cluster, volume, segment.index, server);
        }
    }
    check(nbd, round);
}

/// Servers that hold members of any segment.
fn holders(cluster: &Cluster, volume: u64) -> Vec<(u32, Vec<u64>)> {
    let segments = cluster.segments(volume).expect("listed");
    segments
        .iter()
        .map(|s| {
            let mut servers: Vec<_> = s.members.iter().map(|m| m.server).collect();
            servers.sort_unstable();
            (s.index, servers)
        })
        .collect()
}

#[test]
fn new_segments_are_written_while_one_of_three_servers_is_away() {
    let mut scene = Scene::start(three_servers(SEGMENT_BYTES), VOLUME_BYTES);
    let mut nbd = scene.nbd();
    nbd.write(0, &[0; 4096], false).expect("written");
    scene.await_full_redundancy();
    let away = Daemon::Chunkserver(2);
    let server = scene.cluster.server_run(away).expect("up").server;
    scene.cluster.kill(away).expect("killed");
    let given_up = |cluster: &Cluster| {
        let servers = cluster.servers().map_err(|e| e.to_string())?;
        let row = servers.iter().find(|s| s.address.as_ref().is_some_and(|a| a.server == server));
        if row.is_some_and(|row| !row.alive) { Ok(()) } else { Err(format!("{row:?}")) }
    };
    scene
        .cluster
        .await_condition("it is given up", HEAL_LIMIT, given_up)
        .expect("condition holds before the timeout");
    write(&mut nbd, 1);
    check(&mut nbd, 1);
    scene.cluster.restart(away).expect("starts");
    scene.await_full_redundancy();
    check(&mut nbd, 1);
}

/// Uses the commands from the recovery guide.
#[test]
fn a_segment_whose_other_replicas_are_gone_continues_from_one_by_force() {
    if reran_on_tls() {
        return;
    }
    let (mut cluster, volume, mut nbd) = start(three_servers(SEGMENT_BYTES));
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    let daemon = |server| cluster.daemon_of(server).expect("answered").expect("of this cluster");
    let gone = [1, 3].map(daemon);
    let commands: Vec<_> = section(FORCE).iter().map(|c| c.replace("prod/db-01", VOLUME)).collect();
    let single = commands.iter().find(|c| c.contains("--keep")).expect("in the guide");
    assert_eq!(shell.code_of(single), Some(4), "force must fail while all replicas are alive");
    cluster.kill_together(&gone).expect("killed");
    await_output(&cluster, "segment force v --dry-run", |plan| {
        plan["items"].as_array().is_some_and(|all| all.len() as u64 == VOLUME_BYTES / SEGMENT_BYTES)
    });
    for command in &commands {
        shell.run(command);
    }
    crate::transcript::assert_current(&[FORCE], &shell.printed());
    check(&mut nbd, 1);
    write(&mut nbd, 2);
    for daemon in gone {
        cluster.restart(daemon).expect("starts");
    }
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("redundancy is restored");
    check(&mut nbd, 2);
}

#[test]
fn a_drained_server_gives_its_replicas_away_while_clients_write() {
    const SEGMENTS: u64 = 4;
    let spec = ClusterSpec { chunkservers: 5, ..four_servers(SEGMENT_BYTES) };
    let mut scene = Scene::start(spec, SEGMENTS * SEGMENT_BYTES);
    let mut nbd = scene.nbd();
    let mut round = 0_u8;
    let mut write = |nbd: &mut NbdClient| {
        round = round.wrapping_add(1);
        for segment in 0..SEGMENTS {
            nbd.write(segment * SEGMENT_BYTES, &[round; 4096], false).expect("written");
        }
        round
    };
    write(&mut nbd);
    scene.await_full_redundancy();
    // Drain two servers, including the first segment's primary. The other three must take all replicas.
    let first = scene.cluster.segments(scene.volume).expect("listed").remove(0);
    let drained: Vec<u64> = first.members.iter().map(|member| member.server).take(2).collect();
    for &server in &drained {
        let request = rpc::SetServerRequest { server, cordoned: None, draining: Some(true) };
        scene.cluster.block_on(scene.cluster.control().set_server(request)).expect("set");
    }
    let is_empty = |cluster: &Cluster| {
        write(&mut nbd);
        let members = |segment: &rpc::Segment| segment.members.len();
        let segments = cluster.segments(scene.volume).map_err(|e| e.to_string())?;
        assert!(segments.iter().all(|s| members(s) >= 3), "never less redundant: {segments:?}");
        let servers = cluster.servers().map_err(|e| e.to_string())?.into_iter();
        let is_drained = |s: &rpc::Server| {
            s.address.as_ref().is_some_and(|address| drained.contains(&address.server))
        };
        let left: u32 = servers.filter(is_drained).map(|server| server.segments).sum();
        if left == 0 { Ok(()) } else { Err(format!("{left} copies")) }
    };
    scene.cluster.await_condition("empty servers", HEAL_LIMIT, is_empty).expect("drained");
    let last = write(&mut nbd);
    let mut back = [0; 4096];
    for segment in 0..SEGMENTS {
        nbd.read(segment * SEGMENT_BYTES, &mut back).expect("read");
        assert_eq!(back, [last; 4096], "segment {segment}");
    }
    scene.await_full_redundancy();
}

#[test]
fn a_member_gone_for_longer_than_the_delay_is_replaced_by_a_spare() {
    let (mut cluster, volume, mut nbd) = start(with_a_spare(Duration::from_secs(1)));
    let lost = Daemon::Chunkserver(1);
    let server = cluster.server_run(lost).expect("registered").server;
    cluster.kill(lost).expect("killed");
    check(&mut nbd, 1);
    // Every segment must end up on the three surviving servers.
    cluster
        .await_condition("spares to take over", HEAL_LIMIT, |cluster| {
            let held = holders(cluster, volume);
            let whole = held.iter().all(|(_, s)| s.len() == 3 && !s.contains(&server));
            if whole { Ok(()) } else { Err(format!("{held:?}, lost {server}")) }
        })
        .expect("replaced");
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("active");
    check(&mut nbd, 1);
}

#[test]
fn a_member_that_comes_back_before_the_delay_is_a_member_again() {
    let (mut cluster, volume, mut nbd) = start(with_a_spare(Duration::from_hours(1)));
    let before = holders(&cluster, volume);
    let away = Daemon::Chunkserver(2);
    cluster.kill(away).expect("killed");
    write(&mut nbd, 2);
    cluster.restart(away).expect("restarted");
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("redundancy is restored");
    assert_eq!(holders(&cluster, volume), before, "the same copies");
    let server = cluster.server_run(away).expect("up").server;
    check_replicas(&cluster, volume, server, &mut nbd, 2);
}

#[test]
fn an_empty_server_can_reuse_the_address_of_a_lost_server() {
    let repair_delay = Duration::from_secs(1);
    let spec = ClusterSpec { repair_delay, ..three_servers(SEGMENT_BYTES) };
    let (mut cluster, volume, mut nbd) = start(spec);
    let daemon = Daemon::Chunkserver(1);
    let gone = cluster.server_run(daemon).expect("registered").server;
    cluster.kill(daemon).expect("killed");
    let directory = cluster.directory().join(daemon.to_string());
    std::fs::remove_dir_all(&directory).expect("removed");
    std::fs::create_dir(&directory).expect("created");
    cluster.launch(daemon).expect("launched");
    let is_new = |cluster: &Cluster| match cluster.server_run(daemon) {
        Ok(run) if run.server != gone => Ok(run.server),
        other => Err(format!("{other:?}")),
    };
    let server = cluster.await_condition("a new server", HEAL_LIMIT, is_new).expect("joins");
    let holds = |cluster: &Cluster| {
        let held = holders(cluster, volume);
        let all = held.iter().all(|(_, servers)| servers.contains(&server));
        if all { Ok(()) } else { Err(format!("{held:?}")) }
    };
    cluster.await_condition("it to hold copies", HEAL_LIMIT, holds).expect("filled");
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("fully replicated");
    for segment in cluster.segments(volume).expect("listed") {
        move_primary(&cluster, volume, segment.index, server);
    }
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("active");
    // Peers still try to reach the old server at this address. That must not delay leases for the new server,
    // or reads would stall.
    keep_serving(SERVED, |_| check(&mut nbd, 1));
}

#[test]
fn a_paused_secondary_and_a_paused_leader_do_not_stop_io() {
    let (mut cluster, volume, mut nbd) =
        start(ClusterSpec { metas: 3, ..with_a_spare(Duration::from_hours(1)) });
    let leader = cluster.await_leader().expect("a leader");
    cluster.pause(leader).expect("paused");
    check(&mut nbd, 1);
    cluster
        .await_condition("another leader", HEAL_LIMIT, |cluster| {
            let endpoints = cluster.endpoints().join(",");
            let health = tidewater(&["health", "--endpoint", &endpoints]).stdout;
            let reported = health.contains("META_NODE_DOWN") && !health.contains("META_NO_LEADER");
            if reported { Ok(()) } else { Err(health) }
        })
        .expect("health reports the paused node");
    cluster.resume(leader).expect("resumed");
    let silent = Daemon::Chunkserver(3);
    cluster.pause(silent).expect("paused");
    write(&mut nbd, 2);
    check(&mut nbd, 2);
    cluster.resume(silent).expect("resumed");
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("redundancy is restored");
    let server = cluster.server_run(silent).expect("up").server;
    check_replicas(&cluster, volume, server, &mut nbd, 2);
}

/// One server leaves the set, and another dies: what was written between is on the third alone.
#[test]
fn an_operator_cannot_keep_a_replica_that_is_behind_a_live_one() {
    let spec =
        ClusterSpec { repair_delay: Duration::from_hours(1), ..three_servers(SEGMENT_BYTES) };
    let (mut cluster, volume, mut nbd) = start(spec);
    let daemons: Vec<_> = (0..3).map(Daemon::Chunkserver).collect();
    let ids: Vec<_> =
        daemons.iter().map(|&s| cluster.server_run(s).expect("runs").server).collect();
    let record = |cluster: &Cluster| cluster.segments(volume).expect("listed").remove(0);
    let first = record(&cluster);
    let leader = first.members.iter().find(|m| m.replica == first.primary).expect("leads").server;
    let place = |server| ids.iter().position(|id| *id == server).expect("one of them");
    let others: Vec<_> = ids.iter().copied().filter(|id| *id != leader).collect();
    let behind = others[0];
    let whole = others[1];
    cluster.kill(daemons[place(behind)]).expect("killed");
    let has_left = |cluster: &Cluster| match record(cluster).members.len() {
        2 => Ok(()),
        members => Err(format!("{members} members")),
    };
    cluster.await_condition("it to leave", HEAL_LIMIT, has_left).expect("removed");
    write(&mut nbd, 2);
    cluster.kill(daemons[place(leader)]).expect("killed");
    let is_dead = |cluster: &Cluster| match record(cluster).primary {
        primary if primary == first.primary => Err("it leads".to_owned()),
        _ => Ok(()),
    };
    cluster.await_condition("another primary", HEAL_LIMIT, is_dead).expect("found dead");
    // If `behind` came back, the set would recover by itself. `meta/tests/cluster/force.rs` covers that case.

    let endpoints = cluster.endpoints().join(",");
    let keep = |server: u64| {
        let kept = format!("s{server}");
        let sure = ["--confirm", VOLUME, "--accept-data-loss", "--reason", "test"];
        let asked = ["segment", "force", VOLUME, "0", "--keep", &kept, "--endpoint", &endpoints];
        tidewater(&[&asked[..], &sure[..]].concat())
    };
    for worse in [behind, leader] {
        let refused = keep(worse);
        assert_eq!(refused.code, 4, "{}", refused.stderr);
        assert!(refused.stderr.contains(&format!("s{whole}")), "{}", refused.stderr);
    }
    let done = keep(whole);
    assert_eq!(done.code, 0, "{}", done.stderr);
}
