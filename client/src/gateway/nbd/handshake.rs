//! Takes a connection from its handshake to the export that its client has chosen.

use std::{future::pending, rc::Rc, sync::Arc};

use tidewater_proto::{grants::Right, tls::Caller};

use super::{
    channel::Channel,
    command::execute,
    connection::{Connection, Ended, Phase},
};
use crate::{
    device::{DeviceInfo, LocalBlockDevice},
    gateway::{
        admission::{Access, Admission, Admitted, Client, Target},
        config::ReconnectOnResize,
        exports::{Export, ExportHandle},
        metrics::OpenSession,
    },
    nbd::{ExportInfo, Lookup},
    session::LocalVolume,
};

/// Serves one NBD connection to a fixed set of devices. Only the client's certificate restricts access.
pub(super) async fn serve_devices<D: LocalBlockDevice>(
    channel: Channel,
    caller: Caller,
    exports: &[Rc<Export<D>>],
) -> Ended {
    let access = Access::of(caller, None).await;
    let allowed: Vec<_> =
        exports.iter().filter(|export| access.matches(&export.volume, Right::Write)).collect();
    let infos = allowed.iter().map(|export| ExportInfo {
        description: export.description.clone(),
        multi_conn: !export.shared,
        sole: exports.len() == 1,
        ..describe(export.name().to_owned(), export.device().info())
    });
    let infos: Vec<_> = infos.collect();
    let mut connection = Connection::new(channel, execute);
    let ended = match connection.negotiate(async |_| Ok(infos.clone())).await {
        Ok(index) => {
            let export = Rc::clone(allowed[index]);
            let open = OpenSession::new(&export.counters);
            connection.serve(Phase::Transmission { export, open, resize: None }, pending()).await
        }
        Err(ended) => ended,
    };
    connection.close(ended).await
}

/// Serves one NBD connection to a gateway. `admission` decides which exports the client may use.
pub(super) async fn serve_volumes(
    channel: Channel,
    caller: Caller,
    admission: &Admission,
) -> Ended {
    let client = admission.identify(caller, &channel.duplicate).await;
    let Some(mut client) = client else { return Ended::Left };
    let stop = channel.stop.clone();
    let mut target = None;
    let mut connection = Connection::new(channel, execute::<LocalVolume>);
    let chosen = connection.negotiate(async |of| look_up(&client, of, &mut target).await).await;
    let admitted = chosen.and_then(|_| {
        let target = target.expect("the option that chooses an export has looked it up");
        Ok(client.connect(target)?)
    });
    let (ended, has_requested) = match admitted {
        Ok(Admitted::Export(open, export)) => {
            let before = export.counters.requests();
            let ended = transmit(connection.channel, &client, &export, open).await;
            (ended, export.counters.requests() != before)
        }
        Ok(Admitted::Stale) => {
            let phase = Phase::Stale { why: client.stale_reason.clone(), has_requested: false };
            let ended = connection.serve(phase, pending()).await;
            let has_requested = connection.has_failed_stale_request();
            (connection.close(ended).await, has_requested)
        }
        Err(ended) => (connection.close(ended).await, false),
    };
    client.was_reset = ended.is_reset();
    client.disconnect(ended.is_by_client(stop.is_cancelled()), has_requested);
    ended
}

/// Serves the rest of the connection on the export's event loop. No request has started yet.
async fn transmit(
    mut channel: Channel,
    client: &Client<'_>,
    export: &Rc<ExportHandle>,
    open: OpenSession,
) -> Ended {
    let command = client.command_line().await;
    let _attributed = client.attribute(export, &command).await;
    let reconnects = match client.admission.settings.on_resize {
        ReconnectOnResize::Auto => command.reconnects_to(export.name()),
        ReconnectOnResize::Always => true,
        ReconnectOnResize::Never => false,
    };
    let resize = reconnects.then(|| client.admission.catalog.still_offers(export));
    let revoked = client.revoked(export);
    let served = export.remote.call(move |export| async move {
        channel.offload = Arc::clone(export.device().offload());
        let mut connection = Connection::new(channel, execute);
        let ended = connection.serve(Phase::Transmission { export, open, resize }, revoked).await;
        connection.close(ended).await
    });
    served.await.unwrap_or(Ended::Stopping)
}

/// Describes the exports that a handshake option refers to. A named export becomes the `target`.
async fn look_up(
    client: &Client<'_>,
    lookup: Lookup,
    target: &mut Option<Target>,
) -> Result<Vec<ExportInfo>, String> {
    let attached = |export: &Rc<ExportHandle>| ExportInfo {
        description: format!("Tidewater volume {}", export.config.volume),
        multi_conn: client.may_add_connections(export),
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
            let names = names.into_iter().map(|name| detached(name, 0));
            Ok(exports.iter().map(attached).chain(names).collect())
        }
        Lookup::Named(name) => Ok(vec![match target.insert(client.find(name).await?) {
            Target::Export(export) => attached(export),
            Target::Stale(name, size_bytes) => {
                client.refuse_alternately(name)?;
                detached(name.clone(), *size_bytes)
            }
        }]),
    }
}

fn describe(name: String, device: DeviceInfo) -> ExportInfo {
    let DeviceInfo { size_bytes, read_only, fast_zero } = device;
    let (description, multi_conn, sole) = Default::default();
    ExportInfo { name, description, size_bytes, read_only, fast_zero, multi_conn, sole }
}
