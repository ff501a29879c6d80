//! Serves gRPC on a Unix socket that someone may delete, as the kubelet and cleaning scripts do.

use std::{os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use anyhow::Context as _;
use tonic::transport::server::Router;

use crate::serve;

const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Creates the socket, and accepts connections until it has been deleted or replaced.
pub(super) async fn serve_while_present(path: &Path, routes: Router) -> anyhow::Result<()> {
    let connections = serve::listen(path)?;
    let inode = || path.metadata().ok().map(|file| file.ino());
    let own = inode();
    let gone = async {
        loop {
            tokio::time::sleep(CHECK_PERIOD).await;
            if own.is_none() || inode() != own {
                break tracing::warn!(socket = %path.display(), "the socket was deleted; creating it again");
            }
        }
    };
    tokio::select! {
        ended = routes.serve_with_incoming(connections) => {
            ended.with_context(|| format!("cannot serve on {}", path.display()))
        }
        () = gone => Ok(()),
    }
}

/// Serves at `path`, and returns only an error.
pub(super) async fn serve_always(path: &Path, routes: impl Fn() -> Router) -> anyhow::Result<()> {
    loop {
        serve_while_present(path, routes()).await?;
    }
}
