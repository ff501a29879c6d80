//! Tests of the control loop with a fake meta node, channels in place of shards, and a paused clock.

mod fake;

use std::{future::pending, pin::pin, rc::Rc, sync::Arc, time::Duration};

use futures::StreamExt as _;
use tidewater_proto::{
    feature_level::OLDEST,
    geometry::CHUNK_BYTES,
    ids::{Epoch, ReplicaId, RunId, SegmentId, ServerId, Token, VolumeId},
    meta_client::{MetaClient, MetaCode},
    record::SetChange,
    rpc,
};
use tokio::{
    sync::mpsc,
    task::LocalSet,
    time::{Instant, sleep, timeout},
};

use super::{
    cluster_level::await_oldest,
    control_loop::{ControlLoop, HEARTBEAT, QUIET_MAX},
    environment::{Control, Environment},
    heartbeat::HeartbeatStats,
};
use crate::{
    SimClock,
    replica::Reason,
    shard::{Commands, REPORTS_MAX, ShardCommand, ShardReport},
    store::{
        Backends, DeviceConfig, Execution, Identity, LimitsConfig, Store, StoreConfig, Tier,
        catalog::SimCatalog,
        disk::{self, SimDisk},
        journal::Shape,
    },
};
use fake::{Fake, SEGMENT_BYTES};

const SEGMENT: SegmentId = SegmentId { volume: VolumeId(1), index: 0 };
const RUN: u64 = 7;
/// In virtual time, which advances only when all tasks are idle.
const DEADLINE: Duration = Duration::from_mins(1);

/// Checks the behaviour that the control loop needs from any [`Control`] implementation.
async fn control_keeps_the_contract(control: &dyn Control, fake: &Fake) {
    let beat = || rpc::HeartbeatRequest { run: RUN, ..rpc::HeartbeatRequest::default() };
    assert!(control.heartbeat(beat()).await.expect("answers").register, "it is not known");
    let run = rpc::RegisterServerRequest { run: RUN, ..rpc::RegisterServerRequest::default() };
    let joined = control.register(run).await.expect("registered");
    assert_eq!((joined.server, joined.segment_bytes), (1, SEGMENT_BYTES));
    assert!(!control.heartbeat(beat()).await.expect("answers").register);

    let mut news = control.watch(rpc::WatchRequest::default()).await.expect("begins");
    let first = news.next().await.expect("goes on").expect("news");
    assert_eq!((first.revision, first.segments[0].epoch), (1, 1));
    let change = rpc::ChangeSetRequest { expected_epoch: 1, ..rpc::ChangeSetRequest::default() };
    let changed = control.change_set(change.clone()).await.expect("changed").segment;
    let second = news.next().await.expect("goes on").expect("news");
    assert_eq!((second.revision, second.segments), (2, Vec::from_iter(changed)));
    let stale = control.change_set(change).await.expect_err("the epoch is over");
    assert_eq!(stale.code, MetaCode::Conflict);

    let active = vec![rpc::ActiveReport { epoch: 2, ..rpc::ActiveReport::default() }];
    let deleted = vec![rpc::DeletedReport { replica: 9, ..rpc::DeletedReport::default() }];
    let copies = rpc::ReportCopiesRequest { last: true, ..rpc::ReportCopiesRequest::default() };
    let report = rpc::ReportActiveRequest { server: 1, reports: active.clone() };
    control.report_active(report).await.expect("taken");
    let report = rpc::ReportDeletedRequest { server: 1, reports: deleted.clone() };
    control.report_deleted(report).await.expect("taken");
    control.report_copies(copies.clone()).await.expect("taken");
    {
        let world = fake.world();
        assert_eq!((&world.active, &world.deleted), (&active, &deleted));
        assert_eq!(world.copies, [copies]);
    }

    fake.world().is_down = true;
    let unanswered = control.heartbeat(beat()).await.expect_err("nobody answers");
    assert!(unanswered.is_transient(), "{unanswered}");
}

#[tokio::test]
async fn meta_nodes_over_grpc_keep_the_contract() {
    let test = async {
        let fake = Fake::new();
        let client = MetaClient::new(&[fake.listen().await]).expect("an address");
        control_keeps_the_contract(&client, &fake).await;
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn a_meta_node_in_memory_keeps_the_contract() {
    let fake = Fake::new();
    control_keeps_the_contract(&fake, &fake).await;
}

#[tokio::test(start_paused = true)]
async fn a_conversion_waits_for_an_initialised_cluster_at_the_oldest_level() {
    let fake = Fake::new();
    let mut waiting = pin!(await_oldest(&fake, Some("fake")));
    for (is_down, cluster, level) in
        [(true, "fake", OLDEST), (false, "", 0), (false, "fake", OLDEST - 1)]
    {
        fake.world().is_down = is_down;
        fake.world().status.cluster = cluster.to_owned();
        fake.world().status.feature_level = level;
        assert!(timeout(DEADLINE, &mut waiting).await.is_err(), "{is_down} {cluster:?} {level}");
    }
    fake.world().status.feature_level = OLDEST;
    timeout(DEADLINE, waiting).await.expect("the wait ends").expect("the level suffices");
}

#[tokio::test(start_paused = true)]
async fn the_level_of_another_cluster_permits_no_conversion() {
    let refused = await_oldest(&Fake::new(), Some("other")).await;
    assert!(matches!(refused, Err(super::ServerError::OtherCluster { .. })), "{refused:?}");
}

#[tokio::test]
async fn a_lagging_follower_does_not_hide_the_leaders_level() {
    let test = async {
        let (follower, leader) = (Fake::new(), Fake::new());
        follower.world().status.node = 2;
        follower.world().status.feature_level = OLDEST - 1;
        let addresses = [follower.listen().await, leader.listen().await];
        let client = MetaClient::new(&addresses).expect("addresses");
        let waited = timeout(DEADLINE, await_oldest(&client, None)).await;
        waited.expect("the wait ends").expect("the level suffices");
    };
    LocalSet::new().run_until(test).await;
}

fn store() -> Arc<Store> {
    let power = disk::SimClock::new(1);
    let mut config = StoreConfig::new("simulated", 1);
    config.devices.push(DeviceConfig {
        name: "d1".to_owned(),
        path: "simulated".into(),
        tier: Tier::Nvme,
        capacity_bytes: 64 * CHUNK_BYTES,
        limits: LimitsConfig::default(),
    });
    let backends = Backends {
        journal: Arc::new(SimDisk::new(&power, "journal")),
        devices: vec![Arc::new(SimDisk::new(&power, "device"))],
        catalog: Arc::new(SimCatalog::new(&power)),
        crew: Execution::Inline,
        time: power.clone(),
        new_store: [1; 16],
        shape: Shape { files: 4, file_bytes: 64 << 10 },
    };
    let identity = Identity { cluster: "fake".to_owned(), server: ServerId(1) };
    Store::open_on(config, &identity, backends).expect("opens")
}

/// The control thread of a server with one shard, and the shard's ends of the channels.
struct Scene {
    fake: Fake,
    control_loop: ControlLoop,
    commands: mpsc::Receiver<ShardCommand>,
    to_server: mpsc::Sender<ShardReport>,
    reports: mpsc::Receiver<ShardReport>,
}

impl Scene {
    fn new() -> Self {
        let fake = Fake::new();
        let environment = Environment {
            control: Rc::new(fake.clone()),
            clock: Rc::new(SimClock::default()),
            run: RunId(RUN),
        };
        let stats = HeartbeatStats {
            usage: Arc::default(),
            store: store(),
            hearing: Arc::default(),
            latencies: Arc::default(),
            counters: vec![Arc::default()],
            disks: tokio::sync::watch::channel(Vec::new()).1,
        };
        let (shard, commands) = Commands::channel();
        let registration =
            rpc::RegisterServerRequest { run: RUN, ..rpc::RegisterServerRequest::default() };
        let id = ServerId(1);
        let control_loop = ControlLoop {
            id,
            environment,
            registration,
            stats,
            shards: vec![shard],
            tiering: Arc::default(),
            verified: std::cell::RefCell::default(),
            keys: super::keys::KeyStore::default(),
            revision: super::revision::KnownRevision::default(),
        };
        let (to_server, reports) = mpsc::channel(REPORTS_MAX);
        Self { fake, control_loop, commands, to_server, reports }
    }
}

/// Returns the epoch of the next record sent to the shard.
async fn next_record(commands: &mut mpsc::Receiver<ShardCommand>) -> Epoch {
    loop {
        match commands.recv().await.expect("the control loop keeps running") {
            ShardCommand::Record(record) => return record.epoch,
            ShardCommand::Servers(_) | ShardCommand::TierReport(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn records_reach_the_shards_and_their_reports_the_cluster() {
    let Scene { fake, control_loop, mut commands, to_server, mut reports } = Scene::new();
    let script = async {
        assert_eq!(next_record(&mut commands).await, Epoch(1));
        let change = SetChange::Remove { replica: ReplicaId(2) };
        let epoch = Epoch(1);
        let reason = Reason::Silent;
        let proposal = ShardReport::Propose { segment: SEGMENT, epoch, change, reason };
        to_server.send(proposal).await.expect("heard");
        // The record arrives twice: in the reply and through the watch.
        assert_eq!(next_record(&mut commands).await, Epoch(2));
        assert_eq!(next_record(&mut commands).await, Epoch(2));
        let active = ShardReport::Active { segment: SEGMENT, epoch: Epoch(2), token: Token(1) };
        to_server.send(active).await.expect("heard");
        to_server.send(ShardReport::Failed).await.expect("heard");
        pending::<()>().await;
    };
    let ended = tokio::select! {
        ended = control_loop.run(&mut reports, pending()) => ended,
        ended = timeout(DEADLINE, script) => panic!("{ended:?}"),
    };
    assert!(matches!(ended, Err(super::ServerError::Failed)), "{ended:?}");
    assert_eq!(fake.world().segment.epoch, 2);
}

/// A late reply to an earlier proposal can leave the shard with the record of a deleted segment.
#[tokio::test(start_paused = true)]
async fn a_proposal_for_a_deleted_segment_notifies_the_shard() {
    let Scene { fake: _, control_loop, mut commands, to_server, mut reports } = Scene::new();
    let script = async {
        let segment = SegmentId { index: 1, ..SEGMENT };
        let change = SetChange::Lost { replica: ReplicaId(2) };
        let epoch = Epoch(1);
        let reason = Reason::CopyLost;
        let proposal = ShardReport::Propose { segment, epoch, change, reason };
        to_server.send(proposal).await.expect("heard");
        loop {
            if let Some(ShardCommand::Gone(gone)) = commands.recv().await {
                break assert_eq!(gone, segment);
            }
        }
    };
    tokio::select! {
        ended = control_loop.run(&mut reports, pending()) => panic!("{ended:?}"),
        reported = timeout(DEADLINE, script) => reported.expect("reported before the deadline"),
    }
}

/// The watched meta node may have been removed from the cluster and receive no more updates.
#[tokio::test(start_paused = true)]
async fn a_silent_watch_is_restarted() {
    let Scene { fake, control_loop, mut reports, to_server: _open, commands: _too } = Scene::new();
    tokio::select! {
        ended = control_loop.run(&mut reports, pending()) => panic!("{ended:?}"),
        () = sleep(4 * QUIET_MAX) => {}
    }
    assert!((3..=5).contains(&fake.world().watches), "{}", fake.world().watches);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_is_reported_until_it_is_acknowledged() {
    let Scene { fake, control_loop, mut reports, to_server, commands: _open } = Scene::new();
    let deleted = || fake.world().deleted.iter().map(|d| d.replica).collect::<Vec<_>>();
    let script = async {
        fake.world().is_down = true;
        let deletion = ShardReport::Deleted { segment: SEGMENT, replica: ReplicaId(7) };
        to_server.send(deletion).await.expect("heard");
        sleep(Duration::from_secs(1)).await;
        fake.world().is_down = false;
        for _ in 0..2 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(deleted(), [7], "once");
        }
    };
    tokio::select! {
        ended = control_loop.run(&mut reports, pending()) => panic!("{ended:?}"),
        () = script => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_learns_an_unknown_run_and_all_its_replicas() {
    let Scene { fake, control_loop, mut commands, mut reports, to_server: _open } = Scene::new();
    fake.world().restored = true;
    let script = async {
        loop {
            match commands.recv().await {
                Some(ShardCommand::TellFragments(answer)) => {
                    answer.send(Vec::new()).expect("waited for");
                }
                Some(ShardCommand::TellCopies(answer)) => {
                    break answer.send(Vec::new()).expect("waited for");
                }
                _ => {}
            }
        }
        fake.reported.notified().await;
    };
    tokio::select! {
        ended = control_loop.run(&mut reports, pending()) => panic!("{ended:?}"),
        reported = timeout(DEADLINE, script) => reported.expect("reported before the deadline"),
    }
    let world = fake.world();
    assert_eq!(world.run, Some(RUN));
    assert!(world.copies[0].last && world.copies[0].run == RUN, "{:?}", world.copies);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_server_continues_until_it_is_unneeded_or_meta_is_unreachable() {
    // Cases: how long the server is needed, whether the cluster answers, and the expected exit time in ms.
    for (needed, answers, ends) in [
        (Duration::ZERO, true, 0..HEARTBEAT.as_millis()),
        (Duration::from_secs(2), true, 2_000..2_500),
        (DEADLINE, true, 6_000..6_500),
        (DEADLINE, false, 2_500..3_500),
    ] {
        let Scene { fake, control_loop, mut reports, to_server: _open, commands: _too } =
            Scene::new();
        fake.world().is_needed = true;
        let stop = async {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(fake.world().leaving, 0);
            fake.world().is_needed = !needed.is_zero();
            fake.world().is_down = !answers;
        };
        let freed = async {
            sleep(Duration::from_secs(1) + needed).await;
            fake.world().is_needed = false;
            pending::<()>().await;
        };
        let begun = Instant::now();
        tokio::select! {
            ended = control_loop.run(&mut reports, stop) => ended.expect("clean shutdown"),
            () = freed => {}
        }
        let took = begun.elapsed().as_millis() - 1_000;
        assert!(ends.contains(&took), "{needed:?} {answers}: {took} ms");
    }
}
