//! Keeps a meta node reachable when it has run out of file descriptors, so that `health` can report the cause.
//!
//! The node holds spare descriptors and frees them when `accept` fails. Until it can take them back, it closes each new
//! connection after a short time, so that waiting clients take turns.

use std::{fs::File, io, net::SocketAddr, os::fd::AsFd as _, sync::Mutex, time::Duration};

use rustix::net::{Shutdown, shutdown};
use tidewater_proto::resources::{is_out_of_files, open_files, record_out_of_files};
use tokio::net::{TcpListener, TcpStream};

use crate::sync::lock;

const SPARES_MAX: u64 = 32;
/// Long enough for a health check.
const TURN: Duration = Duration::from_secs(2);

/// The spare descriptors, or `None` during a shortage.
pub(super) struct FileReserve(Mutex<Option<Vec<File>>>);

/// Returns `None` unless some descriptors would remain for new connections.
fn take_spares() -> Option<Vec<File>> {
    let (open, limit) = open_files();
    let count = SPARES_MAX.min(limit / 8);
    (open + count * 3 / 2 < limit)
        .then(|| (0..count).flat_map(|_| File::open("/dev/null")).collect())
}

impl FileReserve {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Some(take_spares().unwrap_or_default())))
    }

    pub(super) async fn accept(
        &self,
        listener: &TcpListener,
    ) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, peer) = listener.accept().await.inspect_err(|error| {
            if is_out_of_files(error) {
                record_out_of_files();
                *lock(&self.0) = None;
            }
        })?;
        let mut spares = lock(&self.0);
        *spares = spares.take().or_else(take_spares);
        if spares.is_none() {
            record_out_of_files();
            let duplicate = socket.as_fd().try_clone_to_owned()?;
            tokio::spawn(async move {
                tokio::time::sleep(TURN).await;
                shutdown(duplicate, Shutdown::Both)
            });
        }
        Ok((socket, peer))
    }
}
