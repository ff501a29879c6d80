//! Attaches volumes in the background while the gateway serves its other exports.

use std::{collections::BTreeSet, error::Error, future::pending, rc::Rc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use tidewater_proto::{ids::VolumeId, meta_client::MetaCode, rpc};
use tokio::{sync::mpsc, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{Export, ExportConfig, Gateway, GatewayError, Server, TakeOver, close_all};
use crate::{
    cluster::Cluster,
    device::LocalBlockDevice as _,
    open::Mode,
    session::{LocalVolume, OpenError},
};

/// Pause before a volume that could not be attached is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long startup waits for all volumes. After this, serving begins as soon as one is attached.
const STARTUP_WAIT: Duration = Duration::from_secs(5);

type Opened = Result<Export<LocalVolume>, GatewayError>;

/// Exports whose volumes are still being attached.
pub(super) struct PendingExports<'a> {
    gateway: &'a Gateway,
    stop: &'a CancellationToken,
    under_way: FuturesUnordered<LocalBoxFuture<'a, (ExportConfig, Opened)>>,
    /// Names of all exports added so far.
    known: BTreeSet<String>,
    /// Exports attached during startup and not yet passed to the server.
    first: Vec<Export<LocalVolume>>,
    failed: Vec<ExportConfig>,
    /// The server that receives attached exports; `None` during startup.
    server: Option<Rc<Server<LocalVolume>>>,
}

impl<'a> PendingExports<'a> {
    /// Starts attaching the gateway's configured exports.
    pub(super) fn of(gateway: &'a Gateway, stop: &'a CancellationToken) -> Self {
        let (under_way, known, first, failed) = Default::default();
        let mut openings = Self { gateway, stop, under_way, known, first, failed, server: None };
        gateway.config.exports.iter().for_each(|export| openings.add(export.clone()));
        openings
    }

    /// Starts attaching an export unless its name is already known.
    fn add(&mut self, export: ExportConfig) {
        if self.known.insert(export.name().to_owned()) {
            self.open(export);
        }
    }

    fn open(&self, export: ExportConfig) {
        let (gateway, stop, server) = (self.gateway, self.stop, self.server.clone());
        let open = async move {
            let free = match &server {
                Some(server) => check_other(server, gateway, &export).await,
                None => Ok(()),
            };
            let opened = match free {
                Ok(()) => gateway.open(&export, stop).await,
                Err(error) => Err(error),
            };
            (export, opened)
        };
        self.under_way.push(open.boxed_local());
    }

    /// Returns the exports that attach during startup, in configuration order.
    ///
    /// # Errors
    ///
    /// Returns the first error if every export fails.
    pub(super) async fn first(&mut self) -> Result<Vec<Export<LocalVolume>>, GatewayError> {
        let (late, mut error) = (sleep(STARTUP_WAIT), None);
        tokio::pin!(late);
        loop {
            tokio::select! {
                done = self.under_way.next() => match done {
                    Some((_, Ok(export))) => self.first.push(export),
                    Some((export, Err(failure))) => {
                        log_failure(&export, &failure);
                        self.failed.push(retry_config(export, &failure));
                        error.get_or_insert(failure);
                    }
                    None => break,
                },
                () = &mut late, if !self.first.is_empty() => break,
            }
        }
        if let Some(error) = error.filter(|_| self.first.is_empty()) {
            return Err(error);
        }
        let all = &self.gateway.config.exports;
        self.first.sort_by_key(|export| all.iter().position(|e| e.name() == export.name()));
        Ok(std::mem::take(&mut self.first))
    }

    /// Until shutdown, passes newly attached exports to `server`, retries failures and accepts exports from
    /// `more`.
    pub(super) async fn run(
        &mut self,
        server: &Rc<Server<LocalVolume>>,
        mut more: Option<mpsc::Receiver<ExportConfig>>,
    ) {
        server.plan(self.gateway.config.exports.len());
        self.server = Some(Rc::clone(server));
        loop {
            // Check for shutdown first: an export added to a stopped server would never be closed.
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                Some((export, opened)) = self.under_way.next() => match opened {
                    Ok(opened) => server.add(opened),
                    Err(error) => {
                        tracing::debug!(export = export.name(), %error, "attach failed; will retry");
                        self.failed.push(retry_config(export, &error));
                    }
                },
                export = next(&mut more) => self.add(export),
                () = sleep(RETRY_DELAY), if !self.failed.is_empty() => {
                    for export in std::mem::take(&mut self.failed) {
                        self.open(export);
                    }
                }
            }
        }
    }

    /// Closes the volumes that were attached but never served.
    pub(super) async fn close(mut self) {
        while let Some((_, opened)) = self.under_way.next().await {
            self.first.extend(opened.ok());
        }
        let opened: Vec<_> = self.first.into_iter().map(Rc::new).collect();
        // These volumes have no writes to lose, so errors can be ignored.
        drop(close_all(&opened).await);
    }
}

fn log_failure(export: &ExportConfig, error: &GatewayError) {
    let error = error as &dyn Error;
    tracing::error!(export = export.name(), error, "cannot attach the volume; will retry");
}

/// Returns the configuration for a retry. Unless the cluster was unreachable, `take-over=any` becomes `own`,
/// so that the retry cannot fence a client that attached in the meantime.
fn retry_config(export: ExportConfig, error: &GatewayError) -> ExportConfig {
    let unheard = matches!(
        error,
        GatewayError::Open(OpenError::Meta { source, .. }) if source.code == MetaCode::Unreachable
    );
    let take_over = match export.take_over {
        TakeOver::Any if !unheard => TakeOver::Own,
        configured => configured,
    };
    ExportConfig { take_over, ..export }
}

/// Fails if the volume is already exported for writing, as after a rename. Attaching it again would fence the
/// gateway's own session.
async fn check_other(
    server: &Server<LocalVolume>,
    gateway: &Gateway,
    export: &ExportConfig,
) -> Result<(), GatewayError> {
    if export.mode == Mode::ReadOnly {
        return Ok(());
    }
    let failed = |source| OpenError::Meta { volume: export.volume.clone(), source };
    let cluster = Cluster::builder().endpoints(gateway.config.endpoints.iter());
    let cluster = cluster.build().map_err(failed)?;
    let request = rpc::GetVolumeRequest { name: export.volume.clone() };
    let id = VolumeId(cluster.get_volume(request).await.map_err(failed)?.id);
    let writes = |served: &Rc<Export<LocalVolume>>| {
        served.device().id() == id && !served.device().info().read_only
    };
    if server.exports().iter().any(writes) {
        return Err(GatewayError::SameVolume { name: export.name().to_owned() });
    }
    Ok(())
}

async fn next(more: &mut Option<mpsc::Receiver<ExportConfig>>) -> ExportConfig {
    if let Some(more) = more
        && let Some(export) = more.recv().await
    {
        return export;
    }
    pending().await
}
