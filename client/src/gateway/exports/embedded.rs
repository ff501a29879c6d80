//! Lets the server of another protocol use an [`Export`] on its volume's thread, so that no request changes threads.

use futures::{FutureExt as _, future::LocalBoxFuture};

use super::Export;
use crate::{
    Volume,
    device::{DeviceInfo, Io, IoDone, LocalBlockDevice},
    error::BlockError,
    session::LocalVolume,
};

/// A volume, on the thread of its session.
pub struct SessionDevice(LocalVolume);

impl LocalBlockDevice for SessionDevice {
    fn info(&self) -> DeviceInfo {
        self.0.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        self.submit_boxed(io)
    }
}

impl SessionDevice {
    /// Keeps the session's request path from being compiled again in the server's crate.
    #[inline(never)]
    fn submit_boxed(&self, io: Io) -> LocalBoxFuture<'static, Result<IoDone, BlockError>> {
        self.0.submit(io).boxed_local()
    }
}

impl Volume {
    /// Spawns `serve` on the volume's thread. It must drive each of its operations to completion, and end by itself.
    ///
    /// # Errors
    ///
    /// Fails if the volume is closed.
    #[doc(hidden)]
    pub async fn spawn_with_export<F: Future<Output = ()> + 'static>(
        &self,
        serve: impl FnOnce(Export<SessionDevice>) -> F + Send + 'static,
    ) -> Result<(), BlockError> {
        self.in_session(|volume| {
            tokio::task::spawn_local(serve(Export::new("", "", SessionDevice(volume))));
            std::future::ready(Ok(()))
        })
        .await
    }
}
