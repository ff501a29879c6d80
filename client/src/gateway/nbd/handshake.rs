//! Takes a connection from its handshake to the export that its client has chosen.

use std::{future::pending, rc::Rc, sync::Arc};

use tokio_util::sync::CancellationToken;

use super::{
    channel::Channel,
    command::execute,
    connection::{Connection, Ended, Phase},
    resize::ReconnectCheck,
    transport::ClientSocket,
};
use crate::{
    device::{DeviceInfo, LocalBlockDevice},
    gateway::{
        admission::{Access, Admission, Admitted, Client, Target},
        config::ReconnectOnResize,
        exports::{Export, ExportHandle},
        metrics::{GatewayMetrics, OpenSession},
    },
    nbd::{ExportInfo, Limits, Lookup, Session},
    open::Mode,
    session::LocalVolume,
};

/// Serves a client of a fixed set of devices, which only its certificate can exclude.
pub(super) async fn serve_devices<D: LocalBlockDevice>(
    socket: ClientSocket,
    exports: &[Rc<Export<D>>],
    metrics: GatewayMetrics,
    stop: &CancellationToken,
) -> Ended {
    let access = Access::of(socket.caller.clone(), None).await;
    let allowed: Vec<_> = exports.iter().filter(|export| access.matches(&export.volume)).collect();
    let infos = allowed.iter().map(|export| ExportInfo {
        description: export.description.clone(),
        multi_conn: !export.shared,
        sole: exports.len() == 1,
        ..describe(export.name().to_owned(), export.device().info())
    });
    let session = Session::new(infos.collect(), Limits::default());
    let mut connection = Connection::new(Channel::new(socket, session, metrics), execute);
    let ended =
        match connection.negotiate(stop, async |_| unreachable!("the exports are fixed")).await {
            Ok(index) => {
                let (export, open) =
                    (Rc::clone(allowed[index]), OpenSession::new(&allowed[index].counters));
                connection
                    .serve(Phase::Transmission { export, open, resize: None }, stop, pending())
                    .await
            }
            Err(ended) => ended,
        };
    connection.close(ended).await
}

/// A gateway's volumes, which clients reach through admission.
pub(super) struct Volumes {
    pub(super) admission: Admission,
    pub(super) on_resize: ReconnectOnResize,
}

impl Volumes {
    pub(super) async fn serve(
        &self,
        socket: ClientSocket,
        metrics: GatewayMetrics,
        stop: &CancellationToken,
    ) -> Ended {
        let client = self.admission.identify(socket.caller.clone(), &socket.duplicate).await;
        let Some(mut client) = client else { return Ended::Left };
        let mut session = Session::new(Arc::default(), Limits::default());
        session.resolve_on_demand();
        let channel = Channel::new(socket, session, metrics);
        let mut connection = Connection::new(channel, execute::<LocalVolume>);
        let mut target = None;
        let chosen = connection
            .negotiate(stop, async |lookup| look_up(&client, lookup, &mut target).await)
            .await;
        let admitted = chosen.and_then(|_| {
            let target = target.expect("the option that chooses an export has looked it up");
            Ok(client.connect(target)?)
        });
        let (ended, has_requested) = match admitted {
            Ok(Admitted::Export(export, open)) => {
                let before = export.counters.requests();
                let ended =
                    self.transmit(connection.channel, &client, &export, open, stop.clone()).await;
                (ended, export.counters.requests() != before)
            }
            Ok(Admitted::Stale) => {
                let ended =
                    connection.serve(Phase::Stale { has_requested: false }, stop, pending()).await;
                let has_requested = connection.has_failed_stale_request();
                (connection.close(ended).await, has_requested)
            }
            Err(ended) => (connection.close(ended).await, false),
        };
        client.disconnect(ended.is_by_client(stop.is_cancelled()), has_requested);
        ended
    }

    /// Serves the rest of the connection on the export's event loop. No request has started yet.
    async fn transmit(
        &self,
        mut channel: Channel,
        client: &Client<'_>,
        export: &Rc<ExportHandle>,
        open: OpenSession,
        stop: CancellationToken,
    ) -> Ended {
        let command = client.command_line().await;
        let _attributed = client.attribute(export, &command).await;
        let reconnects = match self.on_resize {
            ReconnectOnResize::Auto => command.reconnects_to(export.name()),
            ReconnectOnResize::Always => true,
            ReconnectOnResize::Never => false,
        };
        let (check, checking) = ReconnectCheck::new(self.admission.catalog.still_offers(export));
        let (resize, revoked) = (reconnects.then_some(check), client.revoked(export));
        let served = export.remote.call(move |export| async move {
            channel.offload = Arc::clone(export.device().offload());
            let mut connection = Connection::new(channel, execute);
            let ended = connection
                .serve(Phase::Transmission { export, open, resize }, &stop, revoked)
                .await;
            connection.close(ended).await
        });
        tokio::select! {
            ended = served => ended.unwrap_or(Ended::Stopping),
            never = checking => never,
        }
    }
}

/// Describes the exports that a handshake option refers to. A named export becomes the `target`.
async fn look_up(
    client: &Client<'_>,
    lookup: Lookup,
    target: &mut Option<Target>,
) -> Result<Vec<ExportInfo>, String> {
    let attached = |export: &Rc<ExportHandle>| ExportInfo {
        description: format!("Tidewater volume {}", export.config.volume),
        multi_conn: export.config.mode != Mode::Shared,
        sole: client.has_default,
        ..describe(export.name().to_owned(), export.info())
    };
    // A reconnecting QEMU assumes that neither the size nor the features shrink. A listing sends neither.
    let detached = |name, size_bytes| {
        describe(name, DeviceInfo { size_bytes, read_only: false, fast_zero: true })
    };
    match lookup {
        Lookup::All => {
            let (exports, names) = client.list().await?;
            Ok(exports
                .iter()
                .map(attached)
                .chain(names.into_iter().map(|name| detached(name, 0)))
                .collect())
        }
        Lookup::Named(name) => Ok(vec![match target.insert(client.find(name).await?) {
            Target::Export(export) => attached(export),
            Target::Stale { name, size_bytes } => detached(name.clone(), *size_bytes),
        }]),
    }
}

fn describe(name: String, device: DeviceInfo) -> ExportInfo {
    let (DeviceInfo { size_bytes, read_only, fast_zero }, description) = (device, String::new());
    ExportInfo {
        name,
        description,
        size_bytes,
        read_only,
        fast_zero,
        multi_conn: false,
        sole: false,
    }
}
