//! Forced recovery of sets that recover by themselves, or have done so.

use tidewater_proto::rpc::{self, ForceAction, maintenance_client::MaintenanceClient};
use tonic::{Code, Status, transport::Channel};

use crate::{
    MIB,
    fake_server::{FakeServer, heartbeat},
    nodes::{Client, Cluster, create, until},
    segment_of,
};

/// Two segments on s1, s2 and s3, and the spare s4.
struct Scene {
    client: Client,
    force: MaintenanceClient<Channel>,
    servers: Vec<FakeServer>,
    volume: u64,
    _cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0);
        let mut servers = FakeServer::start_all(&client, 3).await;
        let volume = create(cluster.channel(0), "v", 2 * MIB).await.expect("create");
        for index in 0..2 {
            client.ensure_segment(segment_of(&volume, index)).await.expect("ensure");
        }
        servers.push(FakeServer::start_loaded(client.clone(), 4, 104, 0.0).await);
        let address = format!("http://{}", cluster.listen[0]);
        let force = MaintenanceClient::connect(address).await.expect("connect");
        Self { client, force, servers, volume: volume.id, _cluster: cluster }
    }

    /// Kills s2 and the primary s3, and waits until both sets are recovering from s1, which does not serve yet.
    async fn begin_recovery(&self) {
        for index in 0..2 {
            let volume = self.volume;
            let to_s3 =
                rpc::MovePrimaryRequest { volume, index, to_server: 3, ..Default::default() };
            self.client.clone().move_primary(to_s3).await.expect("moved");
        }
        // Unlike a real server, the fake would activate an epoch whose other members are down.
        self.servers[0].lose_replicas();
        self.servers[1..3].iter().for_each(FakeServer::kill);
        self.await_all("recovery", |segment| recovery(segment).holds_requests).await;
    }

    async fn segments(&self) -> Vec<rpc::Segment> {
        let list = rpc::ListSegmentsRequest { volume: self.volume, ..Default::default() };
        self.client.clone().list_segments(list).await.expect("list").into_inner().segments
    }

    async fn await_all(&self, what: &str, holds: impl Fn(&rpc::Segment) -> bool) {
        until(what, async || self.segments().await.iter().all(&holds).then_some(())).await;
    }

    async fn plan(&self, request: rpc::PlanForceRequest) -> Vec<rpc::ForceOutcome> {
        self.force.clone().plan_force(request).await.expect("plan").into_inner().segments
    }

    async fn keep(&self, index: u32, keep_server: u64) -> Result<rpc::ForceOutcome, Status> {
        let order = rpc::ForceOrder { volume: self.volume, index, keep_server };
        let request = rpc::ForceSegmentsRequest { segments: vec![order], ..Default::default() };
        Ok(self.force.clone().force_segments(request).await?.into_inner().segments.remove(0))
    }

    /// Sends a heartbeat in which `server` reports that the log of s2's absent replica ends at `last`.
    async fn report_logs(&self, server: u64, last: u64) {
        let report = |segment: &rpc::Segment| {
            let replica = segment.former.iter().find(|copy| copy.server == 2)?.replica;
            let absent = recovery(segment).absent.into_iter().find(|a| a.replica == replica)?;
            let volume = segment.volume;
            let index = segment.index;
            let epoch = absent.epoch;
            Some(rpc::LogReport {
                volume,
                index,
                replica,
                last,
                commit: last,
                epoch,
                is_damaged: false,
            })
        };
        let logs = self.segments().await.iter().filter_map(report).collect();
        let beat = rpc::HeartbeatRequest { logs, ..heartbeat(server, 100 + server) };
        // The caller repeats a heartbeat that fails.
        drop(self.client.clone().heartbeat(beat).await);
    }
}

fn recovery(segment: &rpc::Segment) -> rpc::SegmentRecovery {
    segment.recovery.clone().unwrap_or_default()
}

fn members(outcome: &rpc::ForceOutcome) -> Vec<u64> {
    outcome.segment.iter().flat_map(|s| &s.members).map(|member| member.server).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovering_set_is_forced_to_serve_from_its_survivor_and_from_no_other_replica() {
    let scene = Scene::start().await;
    scene.begin_recovery().await;

    let of_server = rpc::PlanForceRequest { lost_server: 2, ..Default::default() };
    let planned = scene.plan(of_server).await;
    let summary: Vec<_> =
        planned.iter().map(|o| (o.action(), o.keep_server, o.keeps_all_writes)).collect();
    assert_eq!(summary, [(ForceAction::Keep, 1, true); 2]);
    let second_page =
        rpc::PlanForceRequest { first_volume: scene.volume, first_index: 1, ..of_server };
    assert_eq!(scene.plan(second_page).await.len(), 1);

    // With a spare, the sets would return to s3 by themselves.
    scene.servers[3].kill();
    let of_spare = rpc::PlanForceRequest { lost_server: 4, ..Default::default() };
    until("s4 to be down", async || scene.force.clone().plan_force(of_spare).await.ok()).await;
    let _returned = FakeServer::start_loaded(scene.client.clone(), 3, 203, 0.0).await;
    let refused = scene.keep(0, 3).await.expect_err("s1 is better");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("s1"), "{refused}");

    let forced = scene.keep(0, 1).await.expect("forced");
    assert!(forced.keeps_all_writes, "{forced:?}");
    assert!(!recovery(&forced.segment.expect("a record")).holds_requests);
    until("one blocked segment", async || (scene.plan(of_server).await.len() == 1).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_replica_is_retired_or_replaces_the_set() {
    let scene = Scene::start().await;
    scene.begin_recovery().await;
    let _serving = FakeServer::start_loaded(scene.client.clone(), 1, 101, 0.0).await;
    scene.await_all("a second member", |segment| segment.members.len() == 2).await;
    let has_diverged = |s: &rpc::Segment| recovery(s).absent.iter().any(|absent| absent.diverged);
    until("the comparison", async || {
        scene.report_logs(1, 5).await;
        scene.report_logs(2, 9).await;
        scene.segments().await.iter().all(has_diverged).then_some(())
    })
    .await;
    let of_volume = rpc::PlanForceRequest { volume: scene.volume, ..Default::default() };
    assert_eq!(scene.plan(of_volume).await, [], "the sets are healthy");

    let retired = scene.keep(0, 1).await.expect("retired");
    assert_eq!((retired.action(), retired.keeps_all_writes), (ForceAction::RetireDiverged, false));
    assert_eq!(members(&retired).len(), 2);
    assert!(!has_diverged(&retired.segment.expect("a record")));

    let _returned = FakeServer::start_loaded(scene.client.clone(), 2, 202, 0.0).await;
    let back = scene.keep(1, 2).await.expect("forced");
    assert_eq!((back.action(), back.keeps_all_writes), (ForceAction::Keep, false));
    assert_eq!(members(&back)[0], 2, "{back:?}");
}
