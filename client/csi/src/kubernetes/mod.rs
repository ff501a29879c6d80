//! The loops that act on Kubernetes objects in place of the usual CSI sidecars. Only the holder of a lease runs them.

mod claims;
mod finalizer;
mod lease;
mod node_loss;
mod quantity;
mod reconcile;
mod resize;
mod source;
mod volumes;

use std::{cell::RefCell, convert::Infallible, sync::Arc, time::Duration};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume};
use tidewater_client::Cluster;

use self::{lease::Election, node_loss::Observations, reconcile::Context};
use crate::{DRIVER, controller::Controller};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct LoopArgs {
    /// Also provision, delete and resize the volumes of Kubernetes claims, and handle lost nodes
    #[arg(long)]
    kubernetes: bool,
    /// Namespace of the lease that elects the active controller (default the pod's)
    #[arg(long, env = "POD_NAMESPACE")]
    namespace: Option<String>,
    /// This controller's name in the lease and in events, which must be unique (default random)
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    identity: Option<String>,
}

/// Runs the loops, if they are enabled, until `stop` completes.
pub(crate) async fn run(
    args: &LoopArgs,
    controller: Controller,
    cluster: Cluster,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    if !args.kubernetes {
        stop.await;
        return Ok(());
    }
    let config = kube::Config::infer().await;
    let mut config = config.context("cannot find Kubernetes; run in a pod, or set KUBECONFIG")?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    let namespace = args.namespace.clone().unwrap_or_else(|| config.default_namespace.clone());
    let client = kube::Client::try_from(config).context("cannot create a Kubernetes client")?;
    let identity = args.identity.clone().filter(|name| !name.is_empty());
    let identity = identity.unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
    let mut election = Election::new(client.clone(), &namespace, &identity);
    let context = Arc::new(Context::new(client, controller, identity));

    // A standby observes too, so that it can act at once if the active controller was on the lost node.
    let observations = RefCell::new(Observations::default());
    let lead = async {
        loop {
            election.acquire().await;
            tracing::info!("this controller is now active");
            tokio::select! {
                () = election.keep() => tracing::warn!("this controller has lost its lease"),
                never = Box::pin(act(&context, &cluster, &observations)) => break never,
            }
        }
    };
    tokio::select! {
        never = node_loss::observe(&context.client, &cluster, &observations) => match never {},
        never = lead => match never {},
        () = stop => {}
    }
    election.release().await;
    Ok(())
}

async fn act(
    context: &Arc<Context>,
    cluster: &Cluster,
    observations: &RefCell<Observations>,
) -> Infallible {
    let (_, claims) = reconcile::all(context, claims::reconcile);
    let (store, volumes) = reconcile::all(context, volumes::reconcile);
    let evictions = node_loss::evict(context, cluster, observations, store);
    tokio::join!(claims, volumes, evictions).2
}

/// The CSI source of a volume of this driver.
fn our_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref().filter(|csi| csi.driver == DRIVER)
}
