//! The control loop between the metadata cluster and the shards: registration, heartbeats, segment records
//! and reports. Failed calls are repeated by the next heartbeat, the watch or the shards.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::StreamExt as _;
use tidewater_proto::{
    convert::Malformed,
    ids::{SegmentId, ServerId, VolumeId},
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    record::ServerAddress,
    resources::cpu,
    rpc,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    ServerError,
    environment::{Control, Environment},
    heartbeat::HeartbeatStats,
    keys::KeyStore,
    load::LoadMeter,
    prober::Prober,
    reports::{self, Batch},
    revision::KnownRevision,
    watch::{self, WatchState},
};
use crate::shard::{Commands, Full, REPORTS_MAX, ShardCommand, ShardReport};

/// Interval between heartbeats.
pub const HEARTBEAT: Duration = Duration::from_millis(200);
/// A watch that is idle for this long is restarted, because its meta node may be partitioned or removed.
pub(super) const QUIET_MAX: Duration = Duration::from_secs(5);
/// Time allowed for a metadata leader election before a stopping server gives up on handover.
const ELECTION_MAX: Duration = Duration::from_secs(3);
/// Maximum time that a stopping server waits for other servers to take over. Meta begins the handover after 1 s.
const LEAVE_MAX: Duration = Duration::from_secs(6);
/// Pause before a registration or a watch is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum changes per `ChangeSets` call.
const CHANGES_PER_CALL: usize = 256;
/// Maximum reports per `ReportSnapshots` call. Each takes up to 6 KiB.
const SNAPSHOT_REPORTS_PER_CALL: usize = 512;
/// Maximum reports per `ReportCoding` call.
const CODING_REPORTS_PER_CALL: usize = 256;

/// The cluster state last sent to the shards.
#[derive(Default)]
struct Peers {
    hash: u64,
    servers: Vec<rpc::ServerAddress>,
    /// The version of the weights and SLOs that all shards have received.
    shares_version: u64,
    /// Some shard may still have a background order, so an empty order must be sent to clear it.
    has_background_order: bool,
    /// Some shard may still have an order to verify a migration, so an empty list must be sent to cancel it.
    has_verify_order: bool,
}

/// State of the server's control thread.
pub(super) struct ControlLoop {
    pub(super) id: ServerId,
    pub(super) environment: Environment,
    /// Resent when the cluster does not recognise this process run.
    pub(super) registration: rpc::RegisterServerRequest,
    pub(super) stats: HeartbeatStats,
    pub(super) shards: Vec<Commands>,
    pub(super) tiering: std::sync::Arc<super::tiering::LatestReport>,
    /// Results of migration verifications for the next heartbeat, by volume and segment index.
    pub(super) verified: RefCell<BTreeMap<(u64, u32), rpc::VerifyResult>>,
    pub(super) keys: KeyStore,
    pub(super) revision: KnownRevision,
}

/// Registers the server, retrying transient errors indefinitely.
pub(super) async fn register(
    control: &dyn Control,
    registration: &rpc::RegisterServerRequest,
) -> Result<rpc::RegisterServerReply, MetaError> {
    loop {
        match control.register(registration.clone()).await {
            Ok(reply) => return Ok(reply),
            Err(error) if error.is_transient() => {
                tracing::info!(%error, "waiting for the metadata cluster");
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
}

impl ControlLoop {
    /// Runs until storage fails, all shards exit, or the handover that follows `stop` completes or times out.
    pub(super) async fn run(
        &self,
        reports: &mut mpsc::Receiver<ShardReport>,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ServerError> {
        let leaving = CancellationToken::new();
        let (telemetry, orders) = tokio::sync::watch::channel(rpc::TelemetryOrder::default());
        let prober = Prober::new(self.registration.cluster.clone());
        let shortage = Cell::new(rpc::CpuShortage::None);
        let leave = async {
            stop.await;
            leaving.cancel();
            sleep(LEAVE_MAX).await;
            tracing::warn!("handover timed out; stopping while segments still need this server");
        };
        tokio::select! {
            result = self.heartbeats(&leaving, &telemetry, &prober, &shortage) => result,
            () = cpu::watch(|measured| shortage.set(measured)) => Ok(()),
            () = prober.run() => Ok(()),
            () = self.report_telemetry(orders) => Ok(()),
            () = self.follow() => Ok(()),
            () = self.keys.follow(self.control()) => Ok(()),
            () = self.revision.persist() => Ok(()),
            () = super::tiering::relay(self) => Ok(()),
            result = self.carry_reports(reports) => result,
            () = leave => Ok(()),
        }
    }

    fn control(&self) -> &dyn Control {
        &*self.environment.control
    }

    /// Sends heartbeats until the server is `leaving` and the cluster either lets it stop or is unreachable.
    /// Fails if another copy of the data directory has taken this server's place.
    async fn heartbeats(
        &self,
        leaving: &CancellationToken,
        telemetry: &tokio::sync::watch::Sender<rpc::TelemetryOrder>,
        prober: &Prober,
        shortage: &Cell<rpc::CpuShortage>,
    ) -> Result<(), ServerError> {
        let mut interval = interval(HEARTBEAT);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known = Peers::default();
        let mut load = LoadMeter::default();
        let mut answered = Instant::now();
        loop {
            let signalled = leaving.is_cancelled();
            tokio::select! {
                _ = interval.tick() => {}
                () = leaving.cancelled(), if !signalled => {}
            }
            let leaving = leaving.is_cancelled();
            let mut beat = rpc::HeartbeatRequest {
                server: self.id.0,
                run: self.environment.run.0,
                leaving,
                servers_hash: known.hash,
                shares_version: Some(known.shares_version),
                verified: self.verified.take().into_values().collect(),
                supported_level: self.registration.supported_level,
                known_revision: self.revision.get(),
                ..self.stats.read(self.id, self.environment.clock.now(), &mut load)
            };
            prober.complete(beat.paths.get_or_insert_default());
            beat.paths.get_or_insert_default().stalled |= shortage.get() != rpc::CpuShortage::None;
            beat.health.get_or_insert_default().set_cpu_shortage(shortage.get());
            match self.control().heartbeat(beat).await {
                Ok(reply) if leaving && reply.may_leave => return Ok(()),
                Ok(reply) => {
                    answered = Instant::now();
                    self.keys.observe(reply.keys_version);
                    self.revision.observe(reply.revision);
                    telemetry.send_replace(reply.telemetry.clone().unwrap_or_default());
                    let targets = reply.probe_servers.clone();
                    self.handle_heartbeat_reply(reply, &mut known).await?;
                    prober.order(&targets, &known.servers);
                }
                Err(error) if leaving && answered.elapsed() >= ELECTION_MAX => {
                    tracing::warn!(%error, "metadata cluster unreachable; stopping without handover");
                    return Ok(());
                }
                Err(error) => tracing::debug!(%error, "heartbeat not answered"),
            }
        }
    }

    /// Acts on a heartbeat reply.
    async fn handle_heartbeat_reply(
        &self,
        mut reply: rpc::HeartbeatReply,
        known: &mut Peers,
    ) -> Result<(), ServerError> {
        if !reply.verify.is_empty() || known.has_verify_order {
            // Each shard picks its own orders from the list. If a shard's channel is full, the next heartbeat reply repeats them.
            let is_sent = self.broadcast(|| ShardCommand::Verify(reply.verify.clone()));
            known.has_verify_order = !reply.verify.is_empty() || !is_sent;
        }
        if let Some(shares) = reply.shares.take() {
            known.shares_version = super::shares::relay(shares, &self.shards);
        }
        if reply.background.is_some() || known.has_background_order {
            let order = reply.background.clone().unwrap_or_default();
            let is_sent = self.broadcast(|| ShardCommand::Background(order.clone()));
            known.has_background_order = reply.background.is_some() || !is_sent;
        }
        if reply.probe {
            // A server marked slow gets no writes, so only probes can show that it has recovered. A shard with a
            // full channel is busy enough to produce samples anyway.
            self.broadcast(|| ShardCommand::Probe);
        }
        if !reply.register {
            self.stats.store.watched.set_pause_limit(Duration::from_millis(reply.pause_limit_ms));
            self.stats.store.set_feature_level(reply.feature_level);
        }
        if reply.register {
            match self.register_again(&known.servers).await {
                Err(error)
                    if matches!(
                        error.reason,
                        Reason::StaleDirectory | Reason::DuplicateDirectory
                    ) =>
                {
                    return Err(ServerError::Register(error));
                }
                Err(error) => tracing::warn!(%error, "re-registration failed"),
                Ok(()) => {}
            }
        } else if !reply.servers.is_empty() {
            let rpc::HeartbeatReply { servers, servers_hash: hash, .. } = reply;
            // Heartbeats must not block on a shard. If a channel is full, retry after the next heartbeat.
            if servers == known.servers || self.send_addresses(&servers).is_ok() {
                known.hash = hash;
                known.servers = servers;
            }
        }
        Ok(())
    }

    /// Sends a command to every shard whose channel has room. Returns whether all had room.
    pub(super) fn broadcast(&self, command: impl Fn() -> ShardCommand) -> bool {
        self.shards.iter().filter(|shard| shard.try_send(command()).is_err()).count() == 0
    }

    /// Registers again under the same run id, and lists the replicas if a restored metadata cluster needs
    /// them. After a failure, the next heartbeat reply repeats the request.
    async fn register_again(&self, known: &[rpc::ServerAddress]) -> Result<(), MetaError> {
        let registration = rpc::RegisterServerRequest {
            known_revision: self.revision.get(),
            ..self.registration.clone()
        };
        let joined = register(self.control(), &registration).await?;
        if !joined.report_copies {
            return Ok(());
        }
        let Some(fragments) = self.ask(ShardCommand::TellFragments).await else { return Ok(()) };
        let Some(copies) = self.ask(ShardCommand::TellCopies).await else { return Ok(()) };
        let fragments = fragments.concat();
        let copies = copies.concat();
        tracing::info!(
            replicas = copies.len(),
            "metadata was restored from backup; reporting local replicas"
        );
        let servers: Vec<u64> = known.iter().map(|address| address.server).collect();
        let run = self.environment.run.0;
        let mut all = self.keys.reports(self.id.0, run).await;
        all.extend(reports::fragments(self.id, run, &fragments));
        for report in all.into_iter().chain(reports::copies(self.id, run, &copies, servers)) {
            self.control().report_copies(report).await?;
        }
        Ok(())
    }

    /// Collects an answer from every shard. Returns `None` if a shard has exited or its channel is full.
    pub(super) async fn ask<T>(
        &self,
        ask: fn(oneshot::Sender<T>) -> ShardCommand,
    ) -> Option<Vec<T>> {
        let mut answers = Vec::new();
        for shard in &self.shards {
            let (sender, answer) = oneshot::channel();
            shard.try_send(ask(sender)).ok()?;
            answers.push(answer.await.ok()?);
        }
        Some(answers)
    }

    fn send_addresses(&self, servers: &[rpc::ServerAddress]) -> Result<(), Full> {
        let servers: Result<Vec<ServerAddress>, Malformed> =
            servers.iter().map(TryFrom::try_from).collect();
        match servers {
            Ok(servers) => {
                for shard in &self.shards {
                    shard.try_send(ShardCommand::Servers(servers.clone()))?;
                }
            }
            Err(error) => tracing::warn!(%error, "ignoring malformed server addresses"),
        }
        Ok(())
    }

    /// Watches this server's segment records, reconnecting as needed.
    async fn follow(&self) {
        let mut known = WatchState::default();
        loop {
            if let Err(error) = self.watch(&mut known).await {
                tracing::debug!(%error, "watch ended");
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn watch(&self, known: &mut WatchState) -> Result<(), MetaError> {
        let filter = Some(rpc::watch_request::Filter::Server(self.id.0));
        let request = rpc::WatchRequest {
            from_revision: known.begin(),
            filter,
            known_revision: self.revision.get(),
        };
        let mut news = self.control().watch(request).await?;
        while let Ok(Some(signalled)) = timeout(QUIET_MAX, news.next()).await {
            for (segment, command) in known.take(&signalled?) {
                self.send(segment, command).await;
            }
        }
        Ok(())
    }

    async fn send(&self, segment: SegmentId, command: ShardCommand) {
        self.shards[segment.shard(self.shards.len())].send(command).await;
    }

    /// Forwards shard reports to the metadata cluster.
    async fn carry_reports(
        &self,
        reports: &mut mpsc::Receiver<ShardReport>,
    ) -> Result<(), ServerError> {
        let mut together = Vec::new();
        let mut deleted = Vec::new();
        loop {
            let more = reports.recv_many(&mut together, REPORTS_MAX);
            // Retry deletion reports here: shards send them only once, and an unreported deletion blocks
            // placing the segment on this server.
            let ended = if deleted.is_empty() {
                more.await == 0
            } else {
                timeout(RETRY_PAUSE, more).await == Ok(0)
            };
            if ended {
                return Ok(());
            }
            let batch = Batch::of(self.id, together.drain(..));
            if batch.failed {
                return Err(ServerError::Failed);
            }
            deleted.extend(batch.deleted);
            let verified = batch.verified.into_iter().map(|r| ((r.volume, r.index), r));
            self.verified.borrow_mut().extend(verified);
            let signalled;
            ((), (), (), signalled, ()) = tokio::join!(
                self.report_coding(batch.coding),
                self.report_snapshots(batch.snapshots),
                self.report_active(batch.active),
                self.report_deleted(&deleted),
                self.propose(batch.proposals)
            );
            if signalled {
                deleted.clear();
            }
        }
    }

    async fn report_active(&self, reports: Vec<rpc::ActiveReport>) {
        if reports.is_empty() {
            return;
        }
        let request = rpc::ReportActiveRequest { server: self.id.0, reports };
        if let Err(error) = self.control().report_active(request).await {
            tracing::debug!(%error, "cannot report active primaries");
        }
    }

    async fn report_snapshots(&self, reports: Vec<rpc::SnapshotReport>) {
        for reports in reports.chunks(SNAPSHOT_REPORTS_PER_CALL) {
            let request =
                rpc::ReportSnapshotsRequest { server: self.id.0, reports: reports.to_vec() };
            if let Err(error) = self.control().report_snapshots(request).await {
                return tracing::debug!(%error, "cannot report snapshots");
            }
        }
    }

    async fn report_coding(&self, reports: Vec<rpc::CodingReport>) {
        for reports in reports.chunks(CODING_REPORTS_PER_CALL) {
            let request = rpc::ReportCodingRequest { server: self.id.0, reports: reports.to_vec() };
            if let Err(error) = self.control().report_coding(request).await {
                return tracing::debug!(%error, "cannot report on erasure coding");
            }
        }
    }

    /// Reports deleted replicas. Returns false if the call must be retried.
    async fn report_deleted(&self, reports: &[rpc::DeletedReport]) -> bool {
        if reports.is_empty() {
            return true;
        }
        let request = rpc::ReportDeletedRequest { server: self.id.0, reports: reports.to_vec() };
        match self.control().report_deleted(request).await {
            Ok(rpc::Empty {}) => true,
            Err(error) => {
                tracing::debug!(%error, "cannot report deleted replicas");
                !error.is_transient()
            }
        }
    }

    async fn propose(&self, proposals: Vec<rpc::ChangeSetRequest>) {
        if proposals.len() == 1 {
            return self.propose_each(proposals).await;
        }
        let calls = proposals.chunks(CHANGES_PER_CALL).map(|changes| self.propose_batch(changes));
        futures::future::join_all(calls).await;
    }

    async fn propose_batch(&self, changes: &[rpc::ChangeSetRequest]) {
        let request = rpc::ChangeSetsRequest { changes: changes.to_vec() };
        let reply = match self.control().change_sets(request).await {
            Ok(reply) => reply,
            Err(error) => return tracing::info!(%error, "replica set changes failed"),
        };
        for (id, command) in reply.segments.iter().filter_map(watch::record) {
            self.send(id, command).await;
        }
        let found: BTreeSet<_> = reply.segments.iter().map(|s| (s.volume, s.index)).collect();
        for gone in changes.iter().filter(|c| !found.contains(&(c.volume, c.index))) {
            let segment = SegmentId { volume: VolumeId(gone.volume), index: gone.index };
            self.send(segment, ShardCommand::Gone(segment)).await;
        }
    }

    async fn propose_each(&self, proposals: Vec<rpc::ChangeSetRequest>) {
        let calls = proposals.into_iter().map(|proposal| async move {
            let segment = SegmentId { volume: VolumeId(proposal.volume), index: proposal.index };
            match self.control().change_set(proposal).await {
                // The reply has the current record, whether or not the change was accepted.
                Ok(reply) => {
                    if let Some((id, command)) = reply.segment.as_ref().and_then(watch::record) {
                        self.send(id, command).await;
                    }
                }
                // A late reply to an earlier proposal may have reinstated the record of a deleted segment.
                Err(error) if error.code == MetaCode::NotFound => {
                    self.send(segment, ShardCommand::Gone(segment)).await;
                }
                Err(error) => tracing::info!(%error, "replica set change failed"),
            }
        });
        futures::future::join_all(calls).await;
    }
}
