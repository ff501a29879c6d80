//! One host of a cluster's iSCSI targets, which `tidewater iscsi run` runs.
//!
//! | module | job |
//! | --- | --- |
//! | this one | listens, reports to the meta leader, and starts and stops a task for each target |
//! | `target` | a target's agent and access list, whether the host is active or a standby |
//! | `serving` | one generation on the active host |
//! | `logins` | answers each login and discovery from memory |
//! | `portals` | chooses the addresses that an initiator is given |

mod logins;
mod portals;
mod serving;
mod target;

use std::{
    collections::BTreeMap, convert::Infallible, io, net::SocketAddr, path::PathBuf, sync::Arc,
    sync::atomic::AtomicUsize, time::Duration,
};

use futures::future::join_all;
use rustix::net::sockopt::{set_ip_freebind, set_ipv6_freebind};
use tidewater_client::{Cluster, MetaError};
use tidewater_proto::{iscsi::PORTALS_MAX, rpc};
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::target::Target;
use crate::Stamp;

/// Longest and shortest interval between reports to the leader. Logins ask for the short one.
const REPORT_MAX: Duration = Duration::from_millis(500);
const REPORT_MIN: Duration = Duration::from_millis(100);
/// A host that has lost the leader tries the other meta nodes after this long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const BACKLOG: u32 = 1024;

/// Settings of a [`Host`].
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// The host's id among the instances of each target.
    pub instance: String,
    /// The host's own addresses, to which the other hosts redirect initiators.
    pub portals: Vec<SocketAddr>,
    /// Addresses that another program moves between the hosts. This host need not have them at present.
    pub floating_portals: Vec<SocketAddr>,
    /// The host's location, which decides the standby closest to the data.
    pub topology: rpc::Topology,
    /// The directory with the keys of encrypted volumes.
    pub key_directory: Option<PathBuf>,
}

/// Why a [`Host`] cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// An address is a wildcard, or has no port.
    #[error(
        "cannot listen on {0}: iSCSI is not encrypted, and other hosts redirect to this address, so name one \
         address and port on the storage network"
    )]
    Unspecific(SocketAddr),
    /// There is no address, or there are too many.
    #[error(
        "a host has 1 to {PORTALS_MAX} addresses of its own, and at most as many floating ones"
    )]
    Count,
    /// The system refused an address.
    #[error("cannot listen on {0}: {1}")]
    Io(SocketAddr, io::Error),
}

/// The cluster connection, configuration and state that all targets of one `iscsi run` process use.
struct Shared {
    cluster: Cluster,
    config: HostConfig,
    known: watch::Sender<Known>,
    /// Asks for an early report, and so for a current list of targets.
    wanted: Notify,
    /// Counts the redirections that were made without the leader.
    guesses: AtomicUsize,
}

/// The leader's latest list of targets.
#[derive(Default)]
struct Known {
    /// By IQN.
    targets: BTreeMap<String, Arc<Target>>,
    /// When the list was requested. `None` before the first reply.
    as_of: Option<Instant>,
}

/// Serves every target that its certificate grants, as the active instance or as a standby.
pub struct Host {
    shared: Arc<Shared>,
    listeners: Vec<TcpListener>,
}

impl Host {
    /// Opens the portals. Call it in a runtime.
    ///
    /// # Errors
    ///
    /// Fails if an address is a wildcard or cannot be bound.
    pub fn bind(cluster: Cluster, config: HostConfig) -> Result<Self, ListenError> {
        if !(1..=PORTALS_MAX).contains(&config.portals.len())
            || config.floating_portals.len() > PORTALS_MAX
        {
            return Err(ListenError::Count);
        }
        let own = config.portals.iter().map(|&address| listen(address, false));
        let floating = config.floating_portals.iter().map(|&address| listen(address, true));
        let listeners = own.chain(floating).collect::<Result<_, _>>()?;
        let (known, wanted, guesses) = Default::default();
        Ok(Self { shared: Arc::new(Shared { cluster, config, known, wanted, guesses }), listeners })
    }

    /// Serves until `stop` resolves, and then hands the active targets to their standbys. `on_ready` runs when the
    /// leader has first answered.
    ///
    /// # Errors
    ///
    /// Fails if the leader refuses the first report. Later errors are logged, and the known targets keep running.
    pub async fn run(
        self,
        stop: impl Future<Output = ()>,
        on_ready: impl FnOnce(),
    ) -> Result<(), MetaError> {
        let mut portals = JoinSet::new();
        for listener in self.listeners {
            portals.spawn(crate::serve(listener, Arc::clone(&self.shared) as _));
        }
        let tasks = Tasks { tracker: TaskTracker::new(), stopping: CancellationToken::new() };
        // Reports continue during the handover, so that this host redirects its initiators to their new one.
        let stopped = async {
            stop.await;
            tasks.stopping.cancel();
            tasks.tracker.close();
            tasks.tracker.wait().await;
        };
        tokio::select! {
            Err(error) = self.shared.follow_leader(&tasks, on_ready) => Err(error),
            () = stopped => Ok(()),
        }
    }
}

/// The tasks of the targets.
struct Tasks {
    tracker: TaskTracker,
    stopping: CancellationToken,
}

impl Shared {
    async fn follow_leader(
        self: &Arc<Self>,
        tasks: &Tasks,
        on_ready: impl FnOnce(),
    ) -> Result<Infallible, MetaError> {
        let mut on_ready = Some(on_ready);
        let mut is_failing = false;
        loop {
            let report = self.report().await;
            let as_of = Instant::now();
            match timeout(REPORT_TIMEOUT, self.cluster.report_iscsi_host(report)).await {
                Ok(Ok(reply)) => {
                    self.adopt(reply, as_of, tasks);
                    is_failing = false;
                    if let Some(on_ready) = on_ready.take() {
                        on_ready();
                    }
                }
                Ok(Err(error)) if on_ready.is_some() && error.is_denied() => return Err(error),
                _ if is_failing => {}
                failed => {
                    is_failing = true;
                    let error = failed.ok().and_then(Result::err).map(tracing::field::display);
                    tracing::warn!(error, "the meta leader does not list the targets");
                }
            }
            sleep(REPORT_MIN).await;
            timeout(REPORT_MAX.saturating_sub(REPORT_MIN), self.wanted.notified())
                .await
                .unwrap_or_default();
        }
    }

    async fn report(&self) -> rpc::IscsiHostReport {
        let texts = |addresses: &[SocketAddr]| addresses.iter().map(ToString::to_string).collect();
        let host = rpc::IscsiHost {
            instance: self.config.instance.clone(),
            portals: texts(&self.config.portals),
            floating_portals: texts(&self.config.floating_portals),
            ..Default::default()
        };
        let targets: Vec<_> = self.known.borrow().targets.values().cloned().collect();
        let reports = targets.iter().map(|target| target.report(host.clone()));
        let names = targets.iter().map(|target| target.name.clone());
        rpc::IscsiHostReport { targets: names.zip(join_all(reports).await).collect() }
    }

    /// Starts a task for each new target, and ends those of the targets that no longer exist.
    fn adopt(self: &Arc<Self>, reply: rpc::IscsiTargetsReply, as_of: Instant, tasks: &Tasks) {
        let mut before = self.known.borrow().targets.clone();
        let mut targets = BTreeMap::new();
        for listed in reply.targets {
            let stamp = Stamp { cluster_id: reply.cluster_id.clone(), volume_id: listed.volume_id };
            // A target that was deleted and created again for another volume is a new target.
            let is_same = before.get(&listed.iqn).is_some_and(|target| target.stamp == stamp);
            let same = if is_same { before.remove(&listed.iqn) } else { None };
            let target = same.unwrap_or_else(|| {
                let target = Arc::new(Target::new(&listed, stamp, tasks.stopping.child_token()));
                tasks.tracker.spawn(Arc::clone(&target).run(Arc::clone(self)));
                target
            });
            target.state.send_modify(|state| state.listed = listed);
            targets.insert(target.iqn.clone(), target);
        }
        for removed in before.into_values() {
            removed.stopping.cancel();
        }
        self.known.send_replace(Known { targets, as_of: Some(as_of) });
    }
}

fn listen(address: SocketAddr, is_floating: bool) -> Result<TcpListener, ListenError> {
    if address.ip().to_canonical().is_unspecified() || address.port() == 0 {
        return Err(ListenError::Unspecific(address));
    }
    let bind = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        if address.is_ipv4() {
            set_ip_freebind(&socket, is_floating)?;
        } else {
            set_ipv6_freebind(&socket, is_floating)?;
        }
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    bind().map_err(|error| ListenError::Io(address, error))
}
