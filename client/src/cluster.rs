//! The control-plane API: cluster administration and opening volumes.

mod attachments;
mod backups;
mod console;
mod erasure;
mod failover;
mod flatten;
pub(crate) mod handover;
mod health;
mod import;
mod jobs;
mod join;
mod limits;
mod maintenance;
mod migration;
mod outages;
mod predict;
mod quota;
mod revocations;
mod rollback;
mod round_trips;
mod sizes;
pub(crate) mod snapshot;
mod space;
pub(crate) mod standby;
mod telemetry;
mod tiering;
mod upgrade;

use std::{sync::Arc, time::Duration};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient, MetaError},
    rpc,
    tls::Subscriber,
};
use tokio::sync::watch;

use crate::{open::Open, session::OpenError, volume::Volume};

/// Default timeout for a call, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum timeout per attempt. Limiting each attempt keeps a dead node from consuming the entire timeout.
const PER_TRY: Duration = Duration::from_secs(3);
/// Each attempt gets `1 / TRIES` of a long timeout. Waiting longer is better than retrying early, because a
/// retry cannot distinguish its own earlier success from another client's change.
const TRIES: u32 = 4;

/// A handle for managing a Tidewater cluster and opening its volumes.
///
/// Calls follow the metadata leader and retry transient failures until the [timeout](ClusterBuilder::timeout)
/// expires. Clones share their connections, which are bound to the tokio runtime that first uses them. See
/// the [crate documentation](crate) for an example.
#[derive(Clone)]
pub struct Cluster {
    endpoints: Vec<String>,
    meta: Arc<MetaClient>,
    timeouts: CallTimeouts,
    /// Each expiring attachment subscribes until it has been released.
    releases: watch::Sender<()>,
}

/// Configures a [`Cluster`]. Created by [`Cluster::builder`].
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    endpoints: Vec<String>,
    timeout: Duration,
}

impl ClusterBuilder {
    /// Sets the `host:port` addresses of the meta nodes. One reachable node is enough to find the leader.
    #[must_use]
    pub fn endpoints<S: Into<String>>(self, endpoints: impl IntoIterator<Item = S>) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..self }
    }

    /// Sets the timeout for each call, including retries and redirects. The default is 10 seconds.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Creates the [`Cluster`]. Connections are established on first use.
    ///
    /// # Errors
    ///
    /// Returns [`Invalid`](crate::MetaCode::Invalid) if there are no endpoints or one is malformed.
    pub fn build(self) -> Result<Cluster, MetaError> {
        let meta = Arc::new(MetaClient::subscribed(&self.endpoints, Subscriber::Client)?);
        let per_try = PER_TRY.max(self.timeout / TRIES).min(self.timeout);
        let timeouts = CallTimeouts { per_try, total: self.timeout };
        Ok(Cluster { endpoints: self.endpoints, meta, timeouts, releases: watch::Sender::new(()) })
    }
}

/// A reference to a volume by name. Created by [`Cluster::volume`].
#[derive(Clone, Debug)]
pub struct VolumeRef {
    endpoints: Vec<String>,
    name: String,
    releases: watch::Sender<()>,
}

impl VolumeRef {
    /// Attaches the volume and starts a thread for its session.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, has a conflicting attachment, or the cluster is unreachable.
    pub async fn open(self, options: Open) -> Result<Volume, OpenError> {
        let measuring = round_trips::run(self.endpoints.clone(), options.holder.host.clone());
        Volume::open(self.endpoints, self.name, options, &self.releases, Box::pin(measuring)).await
    }
}

/// Adds methods to [`Cluster`] for one of the gRPC services other than `Meta`.
macro_rules! service_calls {
    ($module:ident::$client:ident: $($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident;)*) => {
        impl $crate::Cluster {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                ///
                /// Fails if the leader rejects the request or does not answer in time. An unanswered request
                /// may still have taken effect.
                pub async fn $name(
                    &self,
                    request: $crate::rpc::$request,
                ) -> Result<$crate::rpc::$reply, $crate::MetaError> {
                    let call = |channel| {
                        let mut client = $crate::rpc::$module::$client::new(channel)
                            .max_decoding_message_size(tidewater_proto::meta_client::RESPONSE_BYTES_MAX);
                        let request = request.clone();
                        async move { client.$name(request).await }
                    };
                    self.meta.call_service(self.timeouts, call).await
                }
            )*
        }
    };
}
use service_calls;

macro_rules! calls {
    ($how:ident: $($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident;)*) => {
        impl Cluster {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                ///
                /// Fails if the leader rejects the request or does not answer in time. An unanswered request
                /// may still have taken effect.
                pub async fn $name(&self, request: rpc::$request) -> Result<rpc::$reply, MetaError> {
                    self.meta
                        .$how(self.timeouts, |mut meta| {
                            let request = request.clone();
                            async move { meta.$name(request).await }
                        })
                        .await
                }
            )*
        }
    };
}

calls! {
    call:
    /// Returns the state of the Raft group, as seen by the node that answers.
    status(StatusRequest) -> StatusReply;
    /// Initialises a cluster from new meta nodes.
    init_cluster(InitClusterRequest) -> InitClusterReply;
    /// Adds a meta node as a voter, once it has caught up.
    add_meta_node(AddMetaNodeRequest) -> Empty;
    /// Finishes a restore without waiting for permanently lost chunkservers.
    finish_restore(FinishRestoreRequest) -> Empty;
    /// Transfers Raft leadership to another meta node.
    transfer_leader(TransferLeaderRequest) -> Empty;
    /// Lists all chunkservers.
    list_servers(Empty) -> ListServersReply;
    /// Cordons, drains or uncordons a chunkserver.
    set_server(SetServerRequest) -> Empty;
    /// Creates a volume.
    create_volume(CreateVolumeRequest) -> Volume;
    /// Lists either the live volumes or those in the trash.
    list_volumes(ListVolumesRequest) -> ListVolumesReply;
    /// Returns a volume and its attachments.
    get_volume(GetVolumeRequest) -> Volume;
    /// Grows a volume.
    resize_volume(ResizeVolumeRequest) -> Volume;
    /// Registers a program or instances of it.
    register_program(RegisterProgramRequest) -> Program;
    /// Lists all registered programs.
    list_programs(Empty) -> ListProgramsReply;
    /// Assigns replicas to a segment if it has none yet.
    ensure_segment(SegmentRequest) -> Segment;
    /// Lists the placed segments of a volume.
    list_segments(ListSegmentsRequest) -> ListSegmentsReply;
    /// Moves a segment's primary role to another member.
    move_primary(MovePrimaryRequest) -> Segment;
    /// Recovers a segment from one surviving replica. Writes held only by other replicas are lost.
    force_segment(ForceSegmentRequest) -> Segment;
    /// Lists events from the audit log.
    list_events(ListEventsRequest) -> ListEventsReply;
}

calls! {
    call_to_remove:
    /// Removes a meta node from the Raft group.
    remove_meta_node(RemoveMetaNodeRequest) -> Empty;
    /// Removes a chunkserver from the cluster.
    remove_server(RemoveServerRequest) -> Empty;
    /// Renames a volume.
    rename_volume(RenameVolumeRequest) -> Volume;
    /// Moves a volume to the trash.
    delete_volume(DeleteVolumeRequest) -> Volume;
    /// Restores a volume from the trash.
    restore_volume(RestoreVolumeRequest) -> Volume;
    /// Permanently deletes a volume from the trash.
    purge_volume(PurgeVolumeRequest) -> Empty;
    /// Removes a program or one of its instances.
    remove_program(RemoveProgramRequest) -> Empty;
    /// Ends an attachment. A forced detach also fences its holder.
    detach(DetachRequest) -> Empty;
}

impl Cluster {
    /// Returns a builder with the default settings and no endpoints.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder { endpoints: Vec::new(), timeout: TIMEOUT }
    }

    /// Returns the configured meta node addresses.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Connects to a cluster, given the `host:port` addresses of its meta nodes.
    ///
    /// # Errors
    ///
    /// Fails if the addresses are invalid or no node answers within 10 seconds.
    pub async fn connect<S: Into<String>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Self, MetaError> {
        let cluster = Self::builder().endpoints(endpoints).build()?;
        cluster.status(rpc::StatusRequest {}).await?;
        Ok(cluster)
    }

    /// Returns a reference to the volume called `name`, without checking that it exists.
    pub fn volume(&self, name: impl Into<String>) -> VolumeRef {
        let (endpoints, releases) = (self.endpoints.clone(), self.releases.clone());
        VolumeRef { endpoints, name: name.into(), releases }
    }
}
