//! Fake chunkservers that implement only the control plane.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use tidewater_proto::{feature_level::SUPPORTED, rpc};
use tokio::task::JoinHandle;

use crate::{TIB, nodes::Client};

pub(crate) fn registration(id: u64, run: u64) -> rpc::RegisterServerRequest {
    rpc::RegisterServerRequest {
        run,
        topology: Some(rpc::Topology { host: format!("h{id}"), ..Default::default() }),
        control: format!("127.0.0.1:{}", 20_000 + id),
        shards: vec![format!("127.0.0.1:{}", 21_000 + id)],
        devices: vec![rpc::Device {
            name: "d".to_owned(),
            tier: rpc::Tier::Ssd.into(),
            capacity_bytes: TIB,
            ..Default::default()
        }],
        store: format!("store-{id}"),
        supported_level: SUPPORTED,
        ..Default::default()
    }
}

pub(crate) fn heartbeat(server: u64, run: u64) -> rpc::HeartbeatRequest {
    rpc::HeartbeatRequest { server, run, supported_level: SUPPORTED, ..Default::default() }
}

/// A chunkserver without storage. It sends heartbeats, watches its segments and activates its primaries.
pub(crate) struct FakeServer {
    pub(crate) id: u64,
    beats: JoinHandle<()>,
    serves: JoinHandle<()>,
    promotes: Arc<AtomicBool>,
}

impl FakeServer {
    /// Servers 1 to `count`, each in a run of its own.
    pub(crate) async fn start_all(client: &Client, count: u64) -> Vec<Self> {
        let mut servers = Vec::new();
        for id in 1..=count {
            servers.push(Self::start_loaded(client.clone(), id, 100 + id, 0.0).await);
        }
        servers
    }

    /// Starts a server that reports `load`. Returns after the leader has received its first heartbeat.
    pub(crate) async fn start_loaded(mut client: Client, number: u64, run: u64, load: f64) -> Self {
        let reply = client.register_server(registration(number, run)).await.expect("register");
        let id = reply.into_inner().server;
        let beat_once = rpc::HeartbeatRequest { load, ..heartbeat(id, run) };
        client.heartbeat(beat_once.clone()).await.expect("leader");
        let beats = tokio::spawn(beat(client.clone(), beat_once));
        let promotes = Arc::new(AtomicBool::new(true));
        let serves = tokio::spawn(serve(client, id, run, Arc::clone(&promotes)));
        Self { id, beats, serves, promotes }
    }

    pub(crate) fn kill(&self) {
        self.beats.abort();
        self.serves.abort();
    }

    /// Stops promoting learners to members, as a real primary would if their servers were down.
    pub(crate) fn stop_promoting(&self) {
        self.promotes.store(false, SeqCst);
    }

    /// Simulates data loss: heartbeats continue, but segments are no longer activated.
    pub(crate) fn lose_replicas(&self) {
        self.serves.abort();
    }
}

async fn beat(mut client: Client, beat: rpc::HeartbeatRequest) {
    let mut tick = tokio::time::interval(Duration::from_millis(50));
    loop {
        tick.tick().await;
        // Ignore errors, because the leader rejects heartbeats if its lease briefly lapses.
        drop(client.heartbeat(beat.clone()).await);
    }
}

async fn serve(mut client: Client, server: u64, run: u64, promotes: Arc<AtomicBool>) {
    let filter = Some(rpc::watch_request::Filter::Server(server));
    let request = rpc::WatchRequest { filter, ..Default::default() };
    let mut stream = client.watch(request).await.expect("watch").into_inner();
    while let Some(reply) = stream.message().await.expect("watch goes on") {
        for segment in reply.segments {
            let volume = segment.volume;
            let index = segment.index;
            let leads = segment.primary_run == run
                && segment
                    .members
                    .iter()
                    .any(|m| m.replica == segment.primary && m.server == server);
            if !leads {
                continue;
            }
            let epoch = segment.epoch;
            let token = segment.token;
            let reports = vec![rpc::ActiveReport { volume, index, epoch, token }];
            let report = rpc::ReportActiveRequest { server, reports };
            client.report_active(report).await.expect("report");
            for learner in segment.learners.iter().filter(|_| promotes.load(SeqCst)) {
                let change = rpc::ChangeSetRequest {
                    volume,
                    index,
                    expected_epoch: epoch,
                    proposer: server,
                    change: Some(rpc::change_set_request::Change::Promote(learner.replica)),
                    reason: "caught up".to_owned(),
                };
                client.change_set(change).await.expect("change set");
            }
        }
        let copies = reply.retired.iter();
        let reports: Vec<_> = copies
            .map(|c| rpc::DeletedReport { volume: c.volume, index: c.index, replica: c.replica })
            .collect();
        if !reports.is_empty() {
            let report = rpc::ReportDeletedRequest { server, reports };
            client.report_deleted(report).await.expect("report");
        }
    }
}
