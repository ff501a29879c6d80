//! The control loop's external dependencies: the metadata cluster, the lease clock and the run id. Timers use
//! tokio's clock.

use std::{rc::Rc, time::Duration};

use futures::future::LocalBoxFuture;
use tidewater_proto::{
    feature_level::OLDEST,
    ids::RunId,
    lineage::recorded_run,
    meta_client::{CallTimeouts, MetaClient, MetaError, News, RESPONSE_BYTES_MAX},
    rpc,
};

use crate::clock::{BootClock, Clock};

/// Heartbeat timeouts. Short, because the next heartbeat follows soon.
const HEARTBEAT: CallTimeouts =
    CallTimeouts { per_try: Duration::from_millis(500), total: Duration::from_secs(1) };
/// After this time, an unanswered heartbeat is also sent through the meta followers. That copy still arrives before the
/// leader suspects this server, which happens 500 ms after the previous heartbeat.
const HEARTBEAT_HEDGE: Duration = Duration::from_millis(200);
/// Registration timeouts. Each attempt waits for a Raft commit, so with a short timeout none would succeed on a slow cluster.
const REGISTER: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(5), total: Duration::from_secs(5) };
/// Timeouts for all other calls.
const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(1), total: Duration::from_secs(3) };

/// A pending metadata RPC. Boxing is acceptable because these calls are infrequent.
pub(super) type Answer<'a, T> = LocalBoxFuture<'a, Result<T, MetaError>>;

/// The calls that a chunkserver makes to the metadata cluster; as in `proto/proto/tidewater.proto`.
pub(super) trait Control {
    /// Returns the status of a node that is the leader, or that has applied the oldest supported feature level.
    fn status(&self) -> Answer<'_, rpc::StatusReply>;
    /// Registers this run of the server process.
    fn register(&self, request: rpc::RegisterServerRequest)
    -> Answer<'_, rpc::RegisterServerReply>;
    /// Reports liveness and statistics.
    fn heartbeat(&self, request: rpc::HeartbeatRequest) -> Answer<'_, rpc::HeartbeatReply>;
    /// Lists this server's replicas for a restored cluster.
    fn report_copies(&self, request: rpc::ReportCopiesRequest) -> Answer<'_, rpc::Empty>;
    /// Reports the epochs and tokens that primaries have activated.
    fn report_active(&self, request: rpc::ReportActiveRequest) -> Answer<'_, rpc::Empty>;
    /// Reports that retired replicas have been deleted.
    fn report_deleted(&self, request: rpc::ReportDeletedRequest) -> Answer<'_, rpc::Empty>;
    /// Proposes a replica set change.
    fn change_set(&self, request: rpc::ChangeSetRequest) -> Answer<'_, rpc::ChangeSetReply>;
    /// Proposes several replica set changes.
    fn change_sets(&self, request: rpc::ChangeSetsRequest) -> Answer<'_, rpc::ChangeSetsReply>;
    /// Sends a telemetry report.
    fn report_server(&self, report: rpc::ServerReport) -> Answer<'_, rpc::Empty>;
    /// Reports the progress of snapshot cuts, and the state of the segments' version tables.
    fn report_snapshots(&self, request: rpc::ReportSnapshotsRequest) -> Answer<'_, rpc::Empty>;
    /// Reports the state of erasure-coded bases and their fragments.
    fn report_coding(
        &self,
        request: rpc::ReportCodingRequest,
    ) -> Answer<'_, rpc::ReportCodingReply>;
    /// Reports heat and tier usage, and returns the tiering rules.
    fn report_tiers(&self, request: rpc::TierReport) -> Answer<'_, rpc::TierOrders>;
    /// Fetches the key slots that this server lacks.
    fn sync_keys(&self, request: rpc::SyncKeysRequest) -> Answer<'_, rpc::SyncKeysReply>;
    /// Opens a stream of segment record updates.
    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News>;
}

/// Implements calls to the `Meta` service.
macro_rules! calls {
    ($($call:ident($request:ident) -> $reply:ident;)*) => {
        $(fn $call(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            Box::pin(self.call(CALL, move |mut meta| {
                let request = request.clone();
                async move { meta.$call(request).await }
            }))
        })*
    };
}

/// Implements calls to the other services of a meta node.
macro_rules! service_calls {
    ($($module:ident::$client:ident::$call:ident($request:ident) -> $reply:ident;)*) => {
        $(fn $call(&self, request: rpc::$request) -> Answer<'_, rpc::$reply> {
            Box::pin(self.call_service(CALL, move |channel| {
                let mut client = rpc::$module::$client::new(channel);
                let request = request.clone();
                async move { client.$call(request).await }
            }))
        })*
    };
}

impl Control for MetaClient {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        Box::pin(self.call(CALL, |mut meta| async move {
            let reply = meta.status(rpc::StatusRequest::default()).await?;
            let rpc::StatusReply { node, leader, feature_level, .. } = *reply.get_ref();
            // Every node answers from its own state, and a follower may be cut off. The error makes the client try the
            // next node.
            if feature_level < OLDEST && leader != Some(node) {
                return Err(tonic::Status::unavailable(format!(
                    "meta node m{node} is not the leader, and is at feature level {feature_level}"
                )));
            }
            Ok(reply)
        }))
    }

    fn register(
        &self,
        request: rpc::RegisterServerRequest,
    ) -> Answer<'_, rpc::RegisterServerReply> {
        Box::pin(self.call(REGISTER, move |mut meta| {
            let request = request.clone();
            async move { meta.register_server(request).await }
        }))
    }

    calls! {
        report_copies(ReportCopiesRequest) -> Empty;
        report_active(ReportActiveRequest) -> Empty;
        report_deleted(ReportDeletedRequest) -> Empty;
        change_set(ChangeSetRequest) -> ChangeSetReply;
    }

    service_calls! {
        replica_sets_client::ReplicaSetsClient::change_sets(ChangeSetsRequest) -> ChangeSetsReply;
        telemetry_client::TelemetryClient::report_server(ServerReport) -> Empty;
        snapshots_client::SnapshotsClient::report_snapshots(ReportSnapshotsRequest) -> Empty;
        erasure_client::ErasureClient::report_coding(ReportCodingRequest) -> ReportCodingReply;
        tiering_client::TieringClient::report_tiers(TierReport) -> TierOrders;
        keys_client::KeysClient::sync_keys(SyncKeysRequest) -> SyncKeysReply;
    }

    fn heartbeat(&self, request: rpc::HeartbeatRequest) -> Answer<'_, rpc::HeartbeatReply> {
        Box::pin(self.call_hedged(HEARTBEAT, HEARTBEAT_HEDGE, move |channel| {
            let mut meta = rpc::meta_client::MetaClient::new(channel)
                .max_decoding_message_size(RESPONSE_BYTES_MAX);
            let request = request.clone();
            async move { meta.heartbeat(request).await }
        }))
    }

    fn watch(&self, request: rpc::WatchRequest) -> Answer<'_, News> {
        Box::pin(self.begin_watch(CALL, request))
    }
}

/// Dependencies of the control loop that tests replace.
#[derive(Clone)]
pub(super) struct Environment {
    /// Client of the metadata cluster.
    pub(super) control: Rc<dyn Control>,
    /// Must be the same time source that the shards use.
    pub(super) clock: Rc<dyn Clock>,
    /// Random id that changes each time the process starts.
    pub(super) run: RunId,
}

impl Environment {
    /// Creates the production environment: a client for `endpoints`, the boot clock and a random run id.
    ///
    /// # Errors
    ///
    /// `Invalid` if no endpoint was given.
    pub(super) fn real(endpoints: &[String]) -> Result<Self, MetaError> {
        Ok(Self {
            control: Rc::new(MetaClient::for_cluster(endpoints)?.awaiting_slow_commits()),
            clock: Rc::new(BootClock),
            run: recorded_run(uuid::Uuid::new_v4().as_u64_pair().0),
        })
    }
}
