//! The Controller service. It keeps no state of its own: the names of volumes and snapshots record all progress.

mod create;
mod delete;
mod inventory;
mod names;
mod service;
mod size;
mod snapshots;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use tidewater_client::{Cluster, rpc};
use tidewater_proto::units::Span;
use tokio::sync::Notify;
use tonic::{Status, transport::Server};

use self::names::Names;
pub(crate) use self::service::Controller;
use crate::{
    args::{Global, socket_path},
    identity, kubernetes,
    metrics::METRICS,
    serve,
    spec::controller_server::ControllerServer,
    status::{found, of_meta},
};

#[derive(Debug, clap::Args)]
pub(crate) struct ControllerArgs {
    /// Unix socket of the CSI services
    #[arg(long, env = "CSI_ENDPOINT", default_value = "/csi/csi.sock", value_parser = socket_path)]
    socket: PathBuf,
    /// Start of the name of every volume that the driver creates
    #[arg(long, value_name = "PREFIX", default_value = "csi/")]
    volume_prefix: Names,
    /// How long a deleted volume stays in the trash; 0s purges it at once
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    keep_deleted: Span,
    /// Address of the HTTP probes /healthz and /readyz, and of /metrics
    #[arg(long, value_name = "IP:PORT")]
    health_address: Option<SocketAddr>,
    #[command(flatten)]
    loops: kubernetes::LoopArgs,
}

/// The cluster, and how the driver uses it.
struct Backend {
    cluster: Cluster,
    names: Names,
    keep_deleted: Duration,
    /// Signals that a hidden volume may have lost its last dependant.
    deleted: Notify,
}

impl Backend {
    async fn find_volume(&self, name: &str) -> Result<Option<rpc::Volume>, Status> {
        let request = rpc::GetVolumeRequest { name: name.to_owned() };
        found(self.cluster.get_volume(request).await)
            .map_err(|error| of_meta(&format!("look up volume {name:?}"), &error))
    }

    async fn volume(&self, name: &str) -> Result<rpc::Volume, Status> {
        let volume = self.find_volume(name).await?;
        volume.ok_or_else(|| Status::not_found(format!("there is no volume {name:?}")))
    }

    async fn volumes(&self) -> Result<Vec<rpc::Volume>, Status> {
        let listed = self.cluster.list_volumes(rpc::ListVolumesRequest::default()).await;
        Ok(listed.map_err(|error| of_meta("list the volumes", &error))?.volumes)
    }

    /// The snapshots of `volume`, or of all volumes if it is empty.
    async fn snapshots(&self, volume: &str) -> Result<Vec<rpc::Snapshot>, Status> {
        let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
        let listed = found(self.cluster.list_snapshots(request).await)
            .map_err(|error| of_meta("list the snapshots", &error))?;
        Ok(listed.unwrap_or_default().snapshots)
    }

    async fn servers(&self) -> Result<Vec<rpc::Server>, Status> {
        let listed = self.cluster.list_servers(rpc::Empty {}).await;
        Ok(listed.map_err(|error| of_meta("list the chunkservers", &error))?.servers)
    }

    async fn rename(&self, name: &str, to: &str) -> Result<rpc::Volume, Status> {
        // A deleted volume must leave its policies, and its snapshots may still have readers.
        let request = rpc::RenameVolumeRequest {
            name: name.to_owned(),
            to: to.to_owned(),
            volume_id: 0,
            force: true,
        };
        let renamed = self.cluster.rename_volume(request).await;
        renamed.map_err(|error| of_meta(&format!("rename volume {name:?} to {to:?}"), &error))
    }
}

pub(crate) fn run(global: &Global, args: ControllerArgs) -> anyhow::Result<()> {
    METRICS.set_role("csi-controller");
    serve::block_on(async move {
        let cluster = global.cluster()?;
        let backend = Arc::new(Backend {
            cluster: cluster.clone(),
            names: args.volume_prefix,
            keep_deleted: args.keep_deleted.0,
            deleted: Notify::new(),
        });
        let controller = Controller::new(Arc::clone(&backend));
        let server = Server::builder()
            .add_service(identity::service())
            .add_service(ControllerServer::new(controller.clone()))
            .serve_with_incoming(serve::listen(&args.socket)?);
        tracing::info!(socket = %args.socket.display(), "the controller is listening");
        let loops = kubernetes::run(&args.loops, controller, cluster.clone(), serve::terminated());
        let result = tokio::select! {
            served = server => served.context("cannot serve the CSI socket"),
            probed = serve::health(args.health_address, cluster.clone(), || Ok(())) => probed,
            never = delete::sweep_forever(&backend) => match never {},
            stopped = Box::pin(loops) => stopped,
        };
        // Release the attachments of interrupted flattens, so that a retry need not wait for them to expire.
        cluster.release_expiring().await;
        result
    })
}
