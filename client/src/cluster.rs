//! The control-plane API: cluster administration and opening volumes.

mod attachments;
mod backups;
mod certificates;
mod clients;
mod console;
mod erasure;
pub(crate) mod error;
mod failover;
mod flatten;
mod force;
mod groups;
pub(crate) mod handover;
mod health;
mod hosts;
mod import;
pub(crate) mod info;
mod jobs;
mod join;
#[cfg(feature = "encryption")]
mod keys;
pub(crate) mod labels;
mod layout;
pub(crate) mod limits;
pub(crate) mod listing;
pub mod live;
mod logins;
mod maintenance;
mod migration;
mod monitoring;
mod outages;
mod policies;
mod predict;
mod quota;
mod revocations;
mod rollback;
pub(crate) mod round_trips;
mod settings;
pub(crate) mod snapshot;
mod space;
pub(crate) mod standby;
mod telemetry;
mod tiering;
mod upgrade;
mod visits;
pub(crate) mod volume_ref;
mod volumes;

use std::{env, fmt, sync::Arc, time::Duration};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient, MetaCode, MetaError},
    rpc,
    tls::{Choice, Credentials, Subscriber},
};
use tokio::sync::watch;
use tonic::{Response, Status, transport::Channel};

/// The address of a meta node on this machine.
const ENDPOINT: &str = "127.0.0.1:7400";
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
///
/// Every call fails if the leader does not answer in time. [`Error::outcome`](crate::Error::outcome) reports whether
/// it may have taken effect.
#[derive(Clone)]
pub struct Cluster {
    endpoints: Vec<String>,
    tls: Choice,
    meta: Arc<MetaClient>,
    timeouts: CallTimeouts,
    /// Each expiring attachment subscribes until it has been released.
    releases: watch::Sender<()>,
}

/// Fails in the child of a `fork`, where a call would wait forever for the parent's threads.
pub(crate) fn check_process() -> Result<(), MetaError> {
    if crate::is_forked() {
        let message = "this process was forked after it had used the library; fork before connecting, or call exec";
        return Err(MetaError::new(MetaCode::Invalid, message));
    }
    Ok(())
}

/// Configures a [`Cluster`]. Created by [`Cluster::builder`].
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    endpoints: Vec<String>,
    timeout: Duration,
    tls: Choice,
    is_single_node: bool,
}

impl ClusterBuilder {
    /// Sets the `host:port` addresses of the meta nodes. One reachable node is enough to find the leader.
    #[must_use]
    pub fn endpoints<S: Into<String>>(self, endpoints: impl IntoIterator<Item = S>) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..self }
    }

    /// Takes the comma-separated addresses in `TIDEWATER_ENDPOINT`, or `127.0.0.1:7400`, as the `tidewater` command does.
    #[must_use]
    pub fn endpoints_from_env(self) -> Self {
        let endpoints = env::var_os("TIDEWATER_ENDPOINT").unwrap_or_else(|| ENDPOINT.into());
        self.endpoints(endpoints.to_string_lossy().split(',').map(str::trim))
    }

    /// Sets the timeout for each call, including retries and redirects. The default is 10 seconds.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the credentials of this handle and of the volumes that it opens. `None` selects plaintext. The default is
    /// the process's [identity](crate::tls).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use tidewater_client::{Cluster, tls::{Credentials, Mode}};
    /// # async fn example() -> Result<(), tidewater_client::Error> {
    /// let east = Credentials::load("/etc/tidewater/east", Mode::Require)?;
    /// let west = Credentials::load("/etc/tidewater/west", Mode::Require)?;
    /// let east = Cluster::builder().endpoints(["east-1:7400"]).tls(east).connect().await?;
    /// let west = Cluster::builder().endpoints(["west-1:7400"]).tls(west).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn tls(self, credentials: impl Into<Option<Credentials>>) -> Self {
        Self { tls: Choice::Set(credentials.into()), ..self }
    }

    /// Addresses the node at an endpoint, and never falls back to the remembered members of its cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn single_node(self) -> Self {
        Self { is_single_node: true, ..self }
    }

    /// Creates the [`Cluster`], and checks that a meta node answers.
    ///
    /// # Errors
    ///
    /// Fails if the addresses are invalid or no node answers in time.
    pub async fn connect(self) -> Result<Cluster, MetaError> {
        let cluster = self.build()?;
        cluster.status(rpc::StatusRequest {}).await.map_err(|mut error| {
            if error.is_transient() {
                error.message =
                    format!("{} (tried {})", error.message, cluster.endpoints.join(", "));
            }
            error
        })?;
        Ok(cluster)
    }

    /// Creates the [`Cluster`]. Connections are established on first use.
    ///
    /// # Errors
    ///
    /// Returns [`Invalid`](crate::MetaCode::Invalid) if there are no endpoints or one is malformed.
    pub fn build(self) -> Result<Cluster, MetaError> {
        check_process()?;
        crate::fork::watch();
        let Self { endpoints, timeout, tls, is_single_node } = self;
        let client = || {
            if is_single_node {
                MetaClient::new(&endpoints)
            } else {
                MetaClient::subscribed(&endpoints, Subscriber::Client)
            }
        };
        let meta = Arc::new(tls.scope(client)?);
        let per_try = PER_TRY.max(timeout / TRIES).min(timeout);
        let timeouts = CallTimeouts { per_try, total: timeout };
        Ok(Cluster { endpoints, tls, meta, timeouts, releases: watch::Sender::new(()) })
    }
}

/// Adds methods to [`Cluster`] for one of the gRPC services other than `Meta`. Only Tidewater's own commands use them.
macro_rules! service_calls {
    ($module:ident::$client:ident: $($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident;)*) => {
        #[doc(hidden)]
        impl $crate::Cluster {
            $(
                $(#[$doc])*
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
        #[doc(hidden)]
        impl Cluster {
            $(
                $(#[$doc])*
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
    /// Returns a volume and its attachments.
    get_volume(GetVolumeRequest) -> Volume;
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
        ClusterBuilder {
            endpoints: Vec::new(),
            timeout: TIMEOUT,
            tls: Choice::Unset,
            is_single_node: false,
        }
    }

    /// Returns the configured meta node addresses.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Sends `request` with `call`, with the usual retries. `call` builds the client of its gRPC service.
    #[doc(hidden)]
    pub async fn call_service<Q: Clone, R, Fut>(
        &self,
        request: Q,
        call: impl Fn(Channel, Q) -> Fut,
    ) -> Result<R, MetaError>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.meta.call_service(self.timeouts, move |channel| call(channel, request.clone())).await
    }

    /// Returns the configured addresses, followed by the learned ones. The latter may have passed to another cluster.
    #[doc(hidden)]
    pub fn known_endpoints(&self) -> Vec<String> {
        self.meta.known_nodes()
    }

    /// Connects to a cluster, given the `host:port` addresses of its meta nodes.
    ///
    /// # Errors
    ///
    /// Fails if the addresses are invalid or no node answers within 10 seconds.
    pub async fn connect<S: Into<String>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Self, MetaError> {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// Connects to the [addresses in `TIDEWATER_ENDPOINT`](ClusterBuilder::endpoints_from_env). Like every handle, it
    /// uses the certificate in `TIDEWATER_TLS_DIR` by default.
    ///
    /// # Errors
    ///
    /// As for [`connect`](Self::connect).
    pub async fn from_env() -> Result<Self, MetaError> {
        Self::builder().endpoints_from_env().connect().await
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoints, tls, .. } = self;
        f.debug_struct("Cluster")
            .field("endpoints", endpoints)
            .field("tls", tls)
            .finish_non_exhaustive()
    }
}
