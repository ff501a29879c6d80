//! What every subcommand needs to run as a server: a runtime, a socket, probes and signals.

use std::{
    fs, future,
    net::SocketAddr,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, bail};
use axum::{
    Router,
    http::{StatusCode, header},
    routing::get,
};
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use tidewater_client::{Cluster, rpc};
use tokio::{
    net::{TcpListener, UnixSocket},
    signal::unix::{SignalKind, signal},
};
use tokio_stream::wrappers::UnixListenerStream;

use crate::metrics::METRICS;

/// Longer than one attempt of a call, so that a single dead meta node does not fail the probe.
const READY_TIMEOUT: Duration = Duration::from_secs(4);
/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// Runs `main`, and returns without waiting for tasks that may be blocked on a dead mount.
pub(crate) fn block_on(main: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let result = runtime.block_on(main);
    runtime.shutdown_background();
    result
}

/// Listens at `path` for root and this user, replacing the socket of an earlier run.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListenerStream> {
    let bind = || {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // No client can connect before `listen`, so the umask's permissions never apply.
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)
    };
    let listener = bind().with_context(|| format!("cannot listen at {}", path.display()))?;
    Ok(UnixListenerStream::new(listener))
}

/// Waits for SIGTERM or SIGINT.
pub(crate) async fn terminated() {
    let received = async |kind| match signal(kind) {
        Ok(mut signals) => signals.recv().await,
        // Without a handler, the signal's default action ends the process.
        Err(_) => future::pending().await,
    };
    tokio::select! {
        _ = received(SignalKind::terminate()) => {}
        _ = received(SignalKind::interrupt()) => {}
    }
}

/// Serves `/healthz`, `/readyz` and `/metrics` at `address`, if there is one. Returns only on an error.
///
/// Liveness does not depend on the cluster, because a restart would not end an outage.
pub(crate) async fn health(
    address: Option<SocketAddr>,
    cluster: Cluster,
    prerequisites: impl Fn() -> Result<(), String> + Clone + Send + Sync + 'static,
) -> anyhow::Result<()> {
    let Some(address) = address else { return future::pending().await };
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen for probes at {address}"))?;
    let routes = Router::new()
        .route(
            "/metrics",
            get(|| async { ([(header::CONTENT_TYPE, CONTENT_TYPE)], METRICS.encode()) }),
        )
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(move || readiness(cluster.clone(), prerequisites())));
    axum::serve(listener, routes).await.context("cannot serve probes")?;
    bail!("the probe server at {address} has stopped")
}

async fn readiness(cluster: Cluster, prerequisites: Result<(), String>) -> (StatusCode, String) {
    if let Err(problem) = prerequisites {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n"));
    }
    // A probe that hangs up must not cancel the call, which moves on to another meta node only after a timeout.
    let call = tokio::spawn(async move { cluster.status(rpc::StatusRequest {}).await });
    match tokio::time::timeout(READY_TIMEOUT, call).await {
        Ok(Ok(Ok(_))) => (StatusCode::OK, "ok\n".to_owned()),
        Ok(Ok(Err(error))) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "no meta node answers\n".to_owned()),
    }
}
