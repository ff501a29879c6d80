//! Meta nodes in one process, on loopback, with real directories.

mod fake_server;
mod force;
mod nodes;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use tidewater_meta::{MetaConfig, MetaError, MetaNode, RestoreError, StoreError, restore};
use tidewater_proto::{
    meta_client::{MetaClient, MetaCode},
    rpc::{self, maintenance_client::MaintenanceClient, volumes_client::VolumesClient},
};
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::{
    fake_server::{FakeServer, heartbeat, registration},
    nodes::{CALL, Client, Cluster, calm, config, create, is_open, make, until},
};

const TIB: u64 = 1 << 40;
const MIB: u64 = 1 << 20;

fn segment_of(volume: &rpc::Volume, index: u32) -> rpc::SegmentRequest {
    rpc::SegmentRequest { volume: volume.id, index, session: 0 }
}

fn exclusive(volume: &str, request: &str) -> rpc::AttachRequest {
    rpc::AttachRequest {
        volume: volume.to_owned(),
        program: "db".to_owned(),
        instance: "1".to_owned(),
        host: "h".to_owned(),
        request: request.to_owned(),
        reads_snapshots: true,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_serves_volumes_attachments_and_segments_end_to_end() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let servers = FakeServer::start_all(&client, 4).await;
    let volume = create(cluster.channel(0), "vm/disk", 65_536 * MIB).await.expect("create");
    assert_eq!((volume.replicas, volume.segments), (3, 0));

    let attached = client.attach(exclusive("vm/disk", "r1")).await.expect("attach").into_inner();
    let first = attached.attachment.expect("attachment");
    assert!(first.ready && first.token == 1 && first.session == 1);
    let again = client.attach(exclusive("vm/disk", "r1")).await.expect("repeated").into_inner();
    assert_eq!(again.attachment.expect("attachment").session, first.session);
    let held = client.attach(exclusive("vm/disk", "r2")).await.expect_err("held");
    assert_eq!(held.code(), Code::FailedPrecondition);
    assert!(held.message().contains("db"), "{held}");

    let segment = segment_of(&volume, 7);
    let placed = client.ensure_segment(segment).await.expect("ensure").into_inner();
    assert_eq!((placed.epoch, placed.active_epoch, placed.token), (1, Some(1), 1));
    assert_eq!(placed.members.len(), 3);
    assert!(placed.members.iter().all(|m| !m.fresh), "active members exist: {placed:?}");
    let past = segment_of(&volume, u32::MAX);
    let past = client.ensure_segment(past).await.expect_err("past the end");
    assert_eq!(past.code(), Code::InvalidArgument);

    let taken = rpc::AttachRequest { take_over: true, ..exclusive("vm/disk", "r3") };
    let taken = client.attach(taken).await.expect("take over").into_inner();
    assert_eq!(taken.attachment.expect("attachment").token, 2);
    assert_eq!(taken.segments[0].active_token, Some(2));
    let late = client.attach(exclusive("vm/disk", "r1")).await.expect_err("ended");
    assert_eq!(late.code(), Code::FailedPrecondition);

    // The primary dies: another member leads, a spare joins, the dead replica is retired.
    let primary = taken.segments[0].members.iter().find(|m| m.replica == placed.primary);
    let primary = primary.expect("member").server;
    servers.iter().find(|s| s.id == primary).expect("server").kill();
    until("a repaired set", async || {
        let list = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
        let list = client.list_segments(list).await.expect("list").into_inner();
        let record = &list.segments[0];
        let full = record.members.len() == 3 && record.active_epoch == Some(record.epoch);
        let without = record.members.iter().all(|m| m.server != primary);
        (full && without && record.former.is_empty() && record.retired.len() == 1).then_some(())
    })
    .await;
    let events = client.list_events(rpc::ListEventsRequest::default()).await.expect("events");
    let kinds: Vec<_> = events.into_inner().events.into_iter().map(|e| e.kind).collect();
    for kind in ["primary-replaced", "learner-added", "member-promoted", "copy-retired"] {
        assert!(kinds.iter().any(|k| k == kind), "no {kind} in {kinds:?}");
    }

    // Purged replicas are deleted by their servers.
    let session = taken_session(&mut client).await;
    client.detach(rpc::DetachRequest { session, ..Default::default() }).await.expect("detach");
    let delete = rpc::DeleteVolumeRequest {
        name: "vm/disk".to_owned(),
        keep_seconds: 100,
        volume_id: volume.id,
    };
    client.delete_volume(delete).await.expect("delete");
    client.purge_volume(rpc::PurgeVolumeRequest { id: volume.id }).await.expect("purge");
    let node = cluster.nodes[0].as_ref().expect("runs");
    // The dead server's replica stays retired.
    until("deleted copies", async || (node.metrics().copies_retired == 1).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_returns_after_other_sessions_leases_on_absence_and_not_after_its_own() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    FakeServer::start_all(&client, 3).await;
    let volume = create(cluster.channel(0), "v", 16 * MIB).await.expect("create");
    let asked = |index, session| rpc::SegmentRequest { session, ..segment_of(&volume, index) };
    // The first placement of a term waits for leases that an earlier leader may have granted.
    client.ensure_segment(asked(9, 7)).await.expect("ensure");

    let before = Instant::now();
    let found = client.find_segment(asked(2, 7)).await.expect("find").into_inner();
    assert_eq!((found.segment, found.absent_before), (None, 9));
    let lease = Duration::from_millis(found.absent_ms.into());
    assert!(!lease.is_zero());
    client.ensure_segment(asked(3, 7)).await.expect("ensure");
    let own = before.elapsed();
    let found = client.find_segment(asked(2, 7)).await.expect("find").into_inner();
    assert_eq!(found.absent_before, 3);
    let before = Instant::now();
    client.find_segment(asked(4, 7)).await.expect("find");
    client.ensure_segment(asked(4, 8)).await.expect("ensure");
    assert!(before.elapsed() >= lease, "{:?} of {lease:?}", before.elapsed());
    println!("own {own:?}, other {:?}", before.elapsed());

    let found = client.find_segment(asked(4, 7)).await.expect("find").into_inner();
    assert_eq!(found.segment.expect("placed").index, 4);
    assert_eq!((found.servers.len(), found.absent_ms), (3, 0));
    let beyond = client.find_segment(asked(5, 0)).await.expect("find").into_inner();
    assert_eq!((beyond.absent_before, beyond.absent_ms), (9, 0), "session 0 cannot hold a lease");
    let unknown = rpc::SegmentRequest { volume: 99, ..asked(0, 7) };
    assert_eq!(client.find_segment(unknown).await.expect_err("no volume").code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attachment_is_found_by_its_session_until_it_ends() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    create(cluster.channel(0), "v", MIB).await.expect("create");
    let attached = client.attach(exclusive("v", "r1")).await.expect("attach").into_inner();
    let attached = attached.attachment.expect("attachment");
    let request = rpc::AttachmentRequest { session: attached.session };
    let found = client.get_attachment(request).await.expect("attached").into_inner();
    assert_eq!(found, rpc::Attachment { standalone: true, ..attached });
    let taken = rpc::AttachRequest { take_over: true, ..exclusive("v", "r2") };
    client.attach(taken).await.expect("take over");
    let ended = client.get_attachment(request).await.expect_err("taken over");
    assert_eq!(ended.code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_detach_is_done_once_the_holder_is_fenced_off() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let servers = FakeServer::start_all(&client, 4).await;
    let volume = create(cluster.channel(0), "v", MIB).await.expect("create");
    let shared = |request| rpc::AttachRequest {
        mode: rpc::AttachMode::Shared.into(),
        ..exclusive("v", request)
    };
    let hangs = client.attach(shared("r1")).await.expect("attach").into_inner();
    client.attach(shared("r2")).await.expect("attach");
    let placed = client.ensure_segment(segment_of(&volume, 0)).await.expect("ensure").into_inner();
    // With the primary dead, the new token is acknowledged only after a failover.
    let primary = placed.members.iter().find(|m| m.replica == placed.primary).expect("a member");
    servers.iter().find(|s| s.id == primary.server).expect("server").kill();
    let session = hangs.attachment.expect("attachment").session;
    let request = rpc::DetachRequest { session, force: true, ..Default::default() };
    let detached = client.detach(request).await;
    let list = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
    let now = client.list_segments(list).await.expect("list").into_inner().segments.remove(0);
    assert!(now.token > placed.token, "{now:?}");
    match detached {
        Ok(_) => assert_eq!(now.active_token, Some(now.token), "{now:?}"),
        Err(late) => assert_eq!(late.code(), Code::FailedPrecondition),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segment_continues_from_a_former_member_if_its_last_member_lost_its_replica() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let servers = FakeServer::start_all(&client, 2).await;
    let two = rpc::CreateVolumeRequest {
        name: "v".to_owned(),
        size_bytes: MIB,
        replicas: 2,
        ..Default::default()
    };
    let request = rpc::NewVolumeRequest { volume: Some(two), ..Default::default() };
    let created = VolumesClient::new(cluster.channel(0)).create_volume(request).await;
    let volume = created.expect("create").into_inner();
    let placed = client.ensure_segment(segment_of(&volume, 0)).await.expect("ensure").into_inner();
    let leads = |m: &&rpc::Member| m.replica == placed.primary;
    let first = placed.members.iter().find(leads).expect("a member");
    let other = placed.members.iter().find(|m| !leads(m)).expect("another");
    let of = |id| servers.iter().find(|s| s.id == id).expect("a member's server");
    let last = of(first.server);
    let away = of(other.server);

    away.kill();
    // Until `away` is declared dead, the planner may re-add its replica as a learner. It must not become a member.
    last.stop_promoting();
    let change = |expected_epoch, change| rpc::ChangeSetRequest {
        volume: volume.id,
        index: 0,
        expected_epoch,
        proposer: last.id,
        change: Some(change),
        reason: "test".to_owned(),
    };
    let remove = rpc::change_set_request::Change::Remove(other.replica);
    client.change_set(change(placed.epoch, remove)).await.expect("removed");
    let alone = until("one active member", async || {
        let list = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
        let segments = client.list_segments(list).await.expect("list").into_inner().segments;
        let is_active = |s: &rpc::Segment| s.active_epoch == Some(s.epoch) && s.members.len() == 1;
        segments.into_iter().find(is_active)
    })
    .await;
    last.lose_replicas();
    let lost = rpc::change_set_request::Change::Lost(placed.primary);
    client.change_set(change(alone.epoch, lost)).await.expect("lost");

    let address = format!("http://{}", cluster.listen[0]);
    let mut force = MaintenanceClient::connect(address).await.expect("connect");
    let keep = |keep_server| rpc::ForceSegmentsRequest {
        segments: vec![rpc::ForceOrder { volume: volume.id, index: 0, keep_server }],
        ..Default::default()
    };
    let refused = force.force_segments(keep(last.id)).await.expect_err("nothing is there");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let what_is_left = rpc::ForceSegmentsRequest { damaged: true, ..keep(last.id) };
    let refused = force.force_segments(what_is_left).await.expect_err("nothing is left");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let mut reply = force.force_segments(keep(away.id)).await.expect("the only one").into_inner();
    let forced = reply.segments.remove(0).segment.expect("the record");
    let members: Vec<_> = forced.members.iter().map(|m| m.server).collect();
    assert_eq!(members, [away.id], "{forced:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loopback_address_is_refused_once_a_server_runs_on_another_host() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let on = |id, host: &str| rpc::RegisterServerRequest {
        host_addresses: vec!["127.0.0.1".to_owned(), host.to_owned()],
        ..registration(id, 100 + id)
    };
    // The meta node never dials these addresses.
    let shared = |id, host| rpc::RegisterServerRequest {
        shards: vec![format!("{host}:7411")],
        ..on(id, host)
    };
    client.register_server(on(1, "198.51.100.1")).await.expect("one machine");
    client.register_server(shared(2, "198.51.100.2")).await.expect("a usable address");
    let running = rpc::RegisterServerRequest { server: 2, ..shared(2, "198.51.100.2") };
    client.register_server(running).await.expect("running");

    let refused = client.register_server(on(3, "198.51.100.3")).await.expect_err("another host");
    let refused = tidewater_proto::meta_client::MetaError::from(&refused);
    assert_eq!(refused.reason, tidewater_proto::reason::Reason::LocalAddress);
    assert!(refused.message.contains("s2 at 198.51.100.2"), "{refused}");
    let known = rpc::RegisterServerRequest { server: 1, ..on(1, "198.51.100.1") };
    client.register_server(known).await.expect("already registered");
}

#[tokio::test(flavor = "multi_thread")]
async fn segments_are_placed_away_from_a_busy_server() {
    let cluster = Cluster::start_with(1, |_, config| config.place_by_load = true).await;
    assert_eq!(replicas_on_a_busy_server(&cluster).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn segments_are_placed_by_space_by_default() {
    assert_eq!(replicas_on_a_busy_server(&Cluster::start(1).await).await, 6);
}

/// Places eight segments on four servers.
async fn replicas_on_a_busy_server(cluster: &Cluster) -> usize {
    let mut client = cluster.client(0);
    let mut servers = Vec::new();
    for (number, load) in [(1, 0.9), (2, 0.1), (3, 0.0), (4, 0.2)] {
        let server = FakeServer::start_loaded(client.clone(), number, 100 + number, load).await;
        servers.push(server.id);
    }
    let volume = create(cluster.channel(0), "v", 16 * MIB).await.expect("create");
    let mut count = 0;
    for index in 0..8 {
        let segment = segment_of(&volume, index);
        let placed = client.ensure_segment(segment).await.expect("ensure").into_inner();
        count += placed.members.iter().filter(|m| m.server == servers[0]).count();
    }
    count
}

async fn taken_session(client: &mut Client) -> u64 {
    let get = rpc::GetVolumeRequest { name: "vm/disk".to_owned() };
    let volume = client.get_volume(get).await.expect("volume").into_inner();
    assert_eq!(volume.attachments.len(), 1);
    volume.attachments[0].session
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_survive_the_leader_and_agree_after_its_return() {
    let mut cluster = Cluster::start(3).await;
    make(&cluster.anybody(), "big", 65_536 * MIB).await;
    until("a follower that names the leader", async || {
        let leader = cluster.leader().await;
        // If this node has since become the leader, it reports that the volume exists.
        let follower = cluster.channel((leader + 1) % 3);
        let refused = create(follower, "big", MIB).await.expect_err("not made twice");
        let named = refused.metadata().get("tidewater-leader")?;
        assert_eq!(refused.code(), Code::Unavailable);
        let named = named.to_str().expect("ascii");
        (named == cluster.listen[leader].to_string()).then_some(())
    })
    .await;

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let down = Instant::now();
    make(&cluster.anybody(), "after", MIB).await;
    println!("writable again after {:?}", down.elapsed());

    cluster.restart(leader).await;
    cluster.assert_equal_states().await;
    let nodes = cluster.anybody();
    let listed = nodes.call(CALL, |mut meta: Client| async move {
        meta.list_volumes(rpc::ListVolumesRequest::default()).await
    });
    let volumes = listed.await.expect("list").volumes;
    let names: Vec<_> = volumes.iter().map(|v| v.name.as_str()).collect();
    assert_eq!(names, ["after", "big"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_replaced_through_a_snapshot_and_the_cluster_restarts_from_disk() {
    let mut cluster = Cluster::start(3).await;
    let meta = cluster.anybody();
    for number in 0..120 {
        make(&meta, &format!("v{number}"), MIB).await;
    }
    let snapshot = |cluster: &Cluster, index: usize| {
        cluster.nodes[index].as_ref().expect("runs").metrics().snapshot
    };
    until("a snapshot", async || (snapshot(&cluster, cluster.leader().await) > 40).then_some(()))
        .await;

    let old = (cluster.leader().await + 1) % 3;
    cluster.stop(old).await;
    cluster.restart(3).await;
    let new = cluster.member(3);
    let gone = old as u64 + 1;
    let meta = cluster.anybody();
    let added = meta.call(CALL, |mut meta: Client| {
        let add = rpc::AddMetaNodeRequest { id: new.id, address: new.address.clone() };
        async move { meta.add_meta_node(add).await }
    });
    added.await.expect("add");
    let removed = meta.call(CALL, |mut meta: Client| async move {
        meta.remove_meta_node(rpc::RemoveMetaNodeRequest { id: gone }).await
    });
    removed.await.expect("remove");
    until("the snapshot it was sent", async || (snapshot(&cluster, 3) > 0).then_some(())).await;
    cluster.assert_equal_states().await;
    until("the new members", async || {
        let nodes = cluster.status(cluster.leader().await).await.nodes;
        let ids: Vec<_> = nodes.iter().map(|n| n.id).collect();
        (!ids.contains(&gone) && ids.contains(&4) && nodes.iter().all(|n| n.voter)).then_some(())
    })
    .await;

    let hash = cluster.status(3).await.state_hash;
    let members = cluster.running();
    for &index in &members {
        cluster.stop(index).await;
    }
    for index in members {
        cluster.restart(index).await;
    }
    cluster.assert_equal_states().await;
    assert_eq!(cluster.status(3).await.state_hash, hash);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_vote_is_needed_is_not_removed() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let silent = (leader + 1) % 3;
    let needed = (leader + 2) % 3;
    cluster.stop(silent).await;
    let meta = cluster.anybody();
    let remove = async |index: usize| {
        let request = rpc::RemoveMetaNodeRequest { id: index as u64 + 1 };
        meta.call(CALL, |mut meta: Client| async move { meta.remove_meta_node(request).await })
            .await
    };
    let refused = remove(needed).await.expect_err("one of two would be left");
    assert_eq!(refused.code, MetaCode::Conflict, "{refused:?}");
    make(&meta, "v", MIB).await;
    remove(silent).await.expect("the quorum does not need the stopped node");
    make(&meta, "w", MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_nobody_reaches_gets_no_vote_and_may_be_added_by_another_address() {
    let mut cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let new = cluster.member(1);
    let mistyped = rpc::AddMetaNodeRequest { id: new.id, address: "127.0.0.1:1".to_owned() };
    let added = client.add_meta_node(mistyped);
    tokio::time::timeout(Duration::from_secs(2), added).await.expect_err("nobody answers there");
    create(cluster.channel(0), "v", MIB).await.expect("the cluster still decides");
    cluster.restart(1).await;
    let add = |address: &str| rpc::AddMetaNodeRequest { id: new.id, address: address.to_owned() };
    client.add_meta_node(add(&new.address)).await.expect("added");
    let moved = client.add_meta_node(add("127.0.0.1:2")).await.expect_err("it has a vote");
    assert_eq!(moved.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_cut_off_does_not_depose_the_leader_when_it_is_back() {
    const CUT_OFF: usize = 2;
    // Only the partitioned node has a short election timeout.
    let configure = |index, config: &mut MetaConfig| {
        if index != CUT_OFF {
            calm(config);
        }
    };
    let cluster = Cluster::start_gated(3, configure).await;
    let leader = cluster.leader().await;
    assert_ne!(leader, CUT_OFF, "the others were asked to begin");
    let term = cluster.status(leader).await.term;
    let gate = &cluster.gates[&CUT_OFF].open;
    gate.send_replace(false);
    // For several election timeouts, the node can send requests but receives none.
    let election_ms = config(1, cluster.listen[0], cluster.root.path()).election_max_ms;
    let end = Instant::now() + Duration::from_millis(4 * election_ms);
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    let others = cluster.anybody();
    for number in 0.. {
        make(&others, &format!("v{number}"), MIB).await;
        if pace.tick().await.into_std() >= end {
            break;
        }
    }
    let behind = cluster.status(CUT_OFF).await;
    assert!(behind.applied < cluster.status(leader).await.applied, "it was not cut off");
    assert_eq!(behind.term, term, "it raised its term");
    gate.send_replace(true);
    cluster.assert_equal_states().await;
    let status = cluster.status(leader).await;
    assert_eq!((status.term, status.leader), (term, Some(leader as u64 + 1)));
}

/// Clusters reuse node ids, so a mistyped address can reach a matching node of another cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_one_cluster_cannot_be_added_to_another() {
    let ours = Cluster::start(3).await;
    let theirs = Cluster::start(1).await;
    make(&ours.anybody(), "ours", MIB).await;
    let address = ours.listen[1].to_string();
    let add = rpc::AddMetaNodeRequest { id: 2, address: address.clone() };
    let mut them = theirs.client(0);
    let added = timeout(Duration::from_secs(2), them.add_meta_node(add)).await;
    assert!(!matches!(added, Ok(Ok(_))), "{added:?}");
    for number in 0..8 {
        make(&theirs.anybody(), &format!("v{number}"), MIB).await;
    }
    make(&ours.anybody(), "later", MIB).await;
    ours.assert_equal_states().await;

    let dir = tempfile::tempdir().expect("a directory");
    let new = MetaNode::start(config(1, ([127, 0, 0, 1], 0).into(), dir.path())).await;
    let new = new.expect("starts");
    let own = rpc::MetaNode { id: 1, address: new.address().to_string(), ..Default::default() };
    let other = rpc::MetaNode { id: 2, address, ..Default::default() };
    let client = MetaClient::new(std::slice::from_ref(&own.address)).expect("an address");
    let init = async |nodes: Vec<rpc::MetaNode>| {
        let request = rpc::InitClusterRequest { nodes, segment_bytes: MIB };
        let call = |mut meta: Client| {
            let request = request.clone();
            async move { meta.init_cluster(request).await }
        };
        client.call(CALL, call).await
    };
    let refused =
        init(vec![own.clone(), other]).await.expect_err("node 2 belongs to another cluster");
    assert!(refused.message.contains("it belongs to cluster"), "{refused}");
    init(vec![own]).await.expect("nothing was kept of the first try");
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_timings_work_with_a_round_trip_of_120_ms() {
    let round_trip = std::time::Duration::from_millis(120);
    let mut cluster = Cluster::start_distant(3, round_trip, |_, _| {}).await;
    make(&cluster.anybody(), "before", MIB).await;
    cluster.stop(cluster.leader().await).await;
    make(&cluster.anybody(), "after", MIB).await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_on_request() {
    let cluster = Cluster::start_with(3, |_, config| calm(config)).await;
    let to = (cluster.leader().await + 1) % 3;
    let request = rpc::TransferLeaderRequest { to: to as u64 + 1 };
    until("the new leader", async || {
        let now = cluster.leader().await;
        if now != to {
            // A transfer may be rejected or lost, and is safe to retry.
            let asked = cluster.client(now).transfer_leader(request).await;
            let refused = asked.as_ref().err().map(Status::code);
            assert!(matches!(refused, None | Some(Code::Unavailable)), "{asked:?}");
        }
        (now == to).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_directory_in_use_or_of_another_cluster_is_refused() {
    let cluster = Cluster::start(1).await;
    let config = config(1, cluster.listen[1], cluster.root.path());
    let second = MetaNode::start(config.clone()).await.err().expect("refused");
    assert!(matches!(second, MetaError::Store(StoreError::InUse { .. })), "{second}");
    let mut cluster = cluster;
    cluster.stop(0).await;
    let other = MetaConfig { cluster: Some("another".to_owned()), ..config };
    let other = MetaNode::start(other).await.err().expect("refused");
    assert!(matches!(other, MetaError::Store(StoreError::OtherCluster { .. })), "{other}");
    cluster.restart(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_node_stops_and_closes_its_directory() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    assert!(cluster.is_open(leader));
    cluster.nodes[leader] = None;
    until("a closed directory", async || (!cluster.is_open(leader)).then_some(())).await;
    cluster.leader().await;
    cluster.restart(leader).await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_that_quotes_a_long_name_arrives_as_a_refusal() {
    let cluster = Cluster::start(1).await;
    let get = |mut meta: Client| async move {
        meta.get_volume(rpc::GetVolumeRequest { name: "x".repeat(100_000) }).await
    };
    let refused = cluster.anybody().call(CALL, get).await.expect_err("there is no such volume");
    assert_eq!(refused.code, MetaCode::NotFound, "{refused}");
}

#[test]
fn a_runtime_that_ends_leaves_no_database_open() {
    for round in 0..5 {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let Cluster { root, nodes, .. } = runtime.block_on(Cluster::start(3));
        drop(nodes);
        drop(runtime);
        let open: Vec<_> = (0..3).filter(|&index| is_open(root.path(), index)).collect();
        assert!(open.is_empty(), "open in round {round}: {open:?}");
    }
}

/// Backs up the node's newest snapshot, as an operator would.
fn back_up(cluster: &Cluster, index: usize) -> PathBuf {
    let snapshots = cluster.root.path().join(format!("m{}", index + 1)).join("snapshots");
    let all = std::fs::read_dir(snapshots).expect("snapshots");
    let newest = all.map(|entry| entry.expect("entry").path()).max().expect("a snapshot");
    let backup = cluster.root.path().join("backup");
    std::fs::create_dir(&backup).expect("new");
    for file in std::fs::read_dir(newest).expect("snapshot") {
        let file = file.expect("entry");
        std::fs::copy(file.path(), backup.join(file.file_name())).expect("copied");
    }
    backup
}

/// Builds a server's replica reports from segment records.
fn replicas_on(server: u64, records: &[rpc::Segment]) -> Vec<rpc::ReportedCopy> {
    let held = records.iter().filter_map(|record| {
        let member = record.members.iter().find(|m| m.server == server)?;
        Some(rpc::ReportedCopy {
            volume: record.volume,
            index: record.index,
            replica: member.replica,
            epoch: record.epoch,
            token: record.token,
            last_epoch: record.epoch,
            last_sequence: 1,
            copying: false,
            lost: false,
            record: Some(record.clone()),
        })
    });
    held.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_restored_from_a_backup_advances_past_all_reported_epochs_and_ids() {
    let mut cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let servers = FakeServer::start_all(&client, 3).await;
    let volume = create(cluster.channel(0), "v", 16 * MIB).await.expect("create");
    client.ensure_segment(segment_of(&volume, 0)).await.expect("ensure");
    let attached = client.attach(exclusive("v", "r1")).await.expect("attach").into_inner();
    for number in 0..45 {
        create(cluster.channel(0), &format!("v{number}"), MIB).await.expect("create");
    }
    let snapshot = |cluster: &Cluster| cluster.nodes[0].as_ref().expect("runs").metrics().snapshot;
    until("a snapshot", async || (snapshot(&cluster) > 20).then_some(())).await;
    let backup = back_up(&cluster, 0);

    // The following changes are not in the backup.
    let taken = rpc::AttachRequest { take_over: true, ..exclusive("v", "r2") };
    let old_session = client.attach(taken).await.expect("attach").into_inner().attachment;
    client.ensure_segment(segment_of(&volume, 5)).await.expect("ensure");
    let list = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
    let records = client.list_segments(list).await.expect("list").into_inner().segments;
    assert_eq!((records.len(), records[0].token), (2, 2));
    let uuid = cluster.status(0).await.cluster;
    servers.iter().for_each(FakeServer::kill);
    cluster.stop(0).await;

    let old = config(1, cluster.listen[0], cluster.root.path());
    let known = restore(&old, &backup, 3).expect_err("an id of the old cluster");
    assert!(matches!(known, RestoreError::KnownNode { node: 1 }), "{known}");
    let new = config(2, cluster.listen[1], cluster.root.path());
    assert_eq!(restore(&new, &backup, 3).expect("restored").cluster, uuid);
    assert!(matches!(restore(&new, &backup, 3), Err(RestoreError::Exists { .. })));
    cluster.restart(1).await;

    let mut client = cluster.client(1);
    let refused = until("a leader", async || {
        let refused = client.clone().attach(exclusive("v", "r3")).await.expect_err("restoring");
        refused.message().contains("restored").then_some(refused)
    })
    .await;
    assert_eq!(refused.code(), Code::Unavailable);
    let early = client.list_segments(list).await.expect_err("restoring");
    assert_eq!(early.code(), Code::Unavailable, "a listing could be incomplete");
    for server in 1..=3 {
        let run = 100 + server;
        assert!(
            client.heartbeat(heartbeat(server, run)).await.expect("beat").into_inner().register
        );
        let again = rpc::RegisterServerRequest {
            server,
            cluster: uuid.clone(),
            ..registration(server, run)
        };
        for supported_level in [3, 4] {
            let older = rpc::RegisterServerRequest { supported_level, ..again.clone() };
            let refused = client.register_server(older).await.expect_err("below level 5");
            assert!(refused.message().contains("upgrade it"), "{refused}");
            let older = rpc::HeartbeatRequest { supported_level, ..heartbeat(server, run) };
            let refused = client.heartbeat(older).await.expect_err("below level 5");
            assert!(refused.message().contains("upgrade it"), "{refused}");
        }
        let reply = client.register_server(again).await.expect("register").into_inner();
        assert!(reply.report_copies);
        let restoring = cluster.status(1).await.restore.expect("restoring");
        assert_eq!((restoring.servers, restoring.awaited.len() as u64), (3, 4 - server));
        let copies = replicas_on(server, &records);
        let reported =
            rpc::ReportCopiesRequest { server, run, copies, last: true, ..Default::default() };
        client.report_copies(reported).await.expect("report");
    }
    until("the end", async || cluster.status(1).await.restore.is_none().then_some(())).await;

    FakeServer::start_all(&client, 3).await;
    let attach = client.attach(exclusive("v", "r3")).await.expect("attach").into_inner();
    let session = attach.attachment.expect("attachment").session;
    assert!(session > old_session.expect("attachment").session, "no session id is used again");
    assert!(session > attached.attachment.expect("attachment").session);
    assert_eq!(attach.segments.len(), 2, "also the one placed after the backup");
    for (after, before) in attach.segments.iter().zip(&records) {
        assert!(after.epoch > before.epoch && after.token > before.token, "{after:?}");
        assert!(after.revision > before.revision, "servers would ignore it: {after:?}");
        assert!(after.active_epoch > Some(before.epoch), "the attach did not wait: {after:?}");
    }
    // The leader may start a further epoch at any time, so the latest one need not be active yet.
    let request = rpc::ListSegmentsRequest { volume: records[0].volume, ..Default::default() };
    until("every segment to be active", async || {
        let segments = client.clone().list_segments(request).await.ok()?.into_inner().segments;
        let active = segments.iter().filter(|segment| segment.active_epoch == Some(segment.epoch));
        (active.count() == 2).then_some(())
    })
    .await;
}
