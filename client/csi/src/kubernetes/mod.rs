//! The loops that act on Kubernetes objects in place of the usual CSI sidecars. Only the holder of a lease runs them.

mod affinity;
mod claims;
mod finalizer;
mod guard;
mod lease;
mod node_loss;
mod quantity;
mod reconcile;
mod resize;
mod secret;
mod snapshots;
mod source;
mod volumes;

use std::{cell::RefCell, sync::Arc, time::Duration};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, NodeSelectorRequirement, PersistentVolume, Pod,
};
use tidewater_client::Cluster;

use self::{lease::Election, node_loss::Observations, reconcile::Context};
use crate::{DRIVER, controller::Controller, metrics::METRICS};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct LoopArgs {
    /// Also provision, delete and resize the volumes of Kubernetes claims, and handle lost nodes
    #[arg(long)]
    kubernetes: bool,
    /// Also serve volume snapshot objects, in place of the csi-snapshotter sidecar
    #[arg(long, requires = "kubernetes")]
    snapshots: bool,
    /// Make drains wait while the chart's servers need their node
    #[arg(long, requires = "kubernetes")]
    drain_guard: bool,
    /// Leave lost nodes and their pods alone
    #[arg(long, requires = "kubernetes")]
    ignore_node_loss: bool,
    /// A label of the nodes that run the node plugin, for the node affinity of new volumes (repeatable)
    #[arg(long, requires = "kubernetes", value_name = "KEY=VALUE", value_parser = affinity::parse_label)]
    node_label: Vec<NodeSelectorRequirement>,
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
    let context = Arc::new(Context::new(client, controller, identity, args.node_label.clone()));

    // A standby observes too, so that it can act at once if the active controller was on the lost node.
    let observations = RefCell::new(Observations::default());
    let lead = async {
        loop {
            election.acquire().await;
            tracing::info!("this controller is now active");
            METRICS.active.set(1);
            tokio::select! {
                () = election.keep() => tracing::warn!("this controller has lost its lease"),
                () = Box::pin(act(args, &namespace, &context, &cluster, &observations)) => break,
            }
            METRICS.active.set(0);
            METRICS.nodes_needed.set(0);
        }
    };
    tokio::select! {
        never = node_loss::observe(&context.client, &cluster, &observations), if !args.ignore_node_loss => match never {},
        () = lead => {}
        () = stop => {}
    }
    election.release().await;
    Ok(())
}

async fn act(
    args: &LoopArgs,
    namespace: &str,
    context: &Arc<Context>,
    cluster: &Cluster,
    observations: &RefCell<Observations>,
) {
    let (_, claims) = reconcile::all(context, claims::reconcile);
    let (store, volumes) = reconcile::all(context, volumes::reconcile);
    let evictions = node_loss::evict(context, cluster, observations, store);
    tokio::select! {
        () = claims => {}
        () = volumes => {}
        never = evictions, if !args.ignore_node_loss => match never {},
        () = Box::pin(snapshots::run(context)), if args.snapshots => {}
        () = Box::pin(guard::run(&context.client, namespace, cluster)), if args.drain_guard => {}
    }
}

/// The CSI source of a volume of this driver.
pub(crate) fn our_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref().filter(|csi| csi.driver == DRIVER)
}

pub(crate) fn has_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}
