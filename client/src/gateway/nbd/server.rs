//! Accepts clients on TCP and unix sockets and serves the exports to them.

use std::rc::Rc;

use tidewater_proto::{socket, unix, users::Users};
use tokio::{
    net::{TcpListener, UnixListener},
    task::{JoinSet, spawn_local},
};
use tokio_util::sync::CancellationToken;

use super::{
    channel::{Channel, Origin},
    connection::Ended,
    handshake::{serve_devices, serve_volumes},
    refusal::reject,
};
use crate::{
    device::LocalBlockDevice,
    gateway::{
        admission::Admission,
        exports::Export,
        listeners::{Listeners, Unlink, accept_failed},
        metrics::GatewayMetrics,
    },
    session::LocalVolume,
    socket::Socket,
};

/// Maximum number of concurrent rejections with an error reply. Further connections are simply closed.
const SURPLUS_MAX: usize = 64;

/// An NBD server for a set of block devices. Must run in a tokio `LocalSet`.
pub struct Server<D> {
    exports: Exports<D>,
    max_connections: usize,
    metrics: GatewayMetrics,
    /// The reference count tracks how many over-limit connections are being rejected.
    surplus: Rc<()>,
}

enum Exports<D> {
    Devices(Vec<Rc<Export<D>>>),
    Volumes(Rc<Admission>),
}

impl Server<LocalVolume> {
    pub(crate) fn for_volumes(admission: Rc<Admission>, metrics: GatewayMetrics) -> Self {
        let max_connections = admission.settings.config.max_connections;
        let exports = Exports::Volumes(admission);
        Self { exports, max_connections, metrics, surplus: Rc::default() }
    }
}

impl<D: LocalBlockDevice> Server<D> {
    /// Creates a server for `exports`, which must have distinct names.
    pub fn new(exports: Vec<Export<D>>, max_connections: usize, metrics: GatewayMetrics) -> Self {
        for export in &exports {
            metrics.add(&export.volume, &export.program, &export.counters, None);
        }
        let exports = Exports::Devices(exports.into_iter().map(Rc::new).collect());
        Self { exports, max_connections, metrics, surplus: Rc::default() }
    }

    /// Serves clients until `stop` is cancelled, then waits for in-flight requests.
    ///
    /// If the process has [TLS](crate::tls) credentials, TCP clients must use STARTTLS. On Unix sockets it is optional.
    /// A client without a certificate must be among the listener's [`Users`].
    pub async fn serve(self: &Rc<Self>, listeners: Listeners, stop: CancellationToken) {
        let mut accepting = JoinSet::new();
        for listener in listeners.tcp {
            accepting.spawn_local(Rc::clone(self).accept_tcp(listener, stop.clone()));
        }
        for (file, listener, users) in listeners.unix {
            accepting.spawn_local(Rc::clone(self).accept_unix(file, listener, users, stop.clone()));
        }
        while let Some(result) = accepting.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "a listener stopped");
            }
        }
        self.metrics.idle().await;
    }

    async fn accept_tcp(self: Rc<Self>, listener: TcpListener, stop: CancellationToken) {
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((socket, peer)) => {
                    if let Err(error) = socket::tune(&socket) {
                        tracing::debug!(%peer, %error, "cannot configure the client socket");
                        continue;
                    }
                    self.spawn(socket, Origin::Tcp, &stop);
                }
                Err(error) => accept_failed(&error).await,
            }
        }
    }

    async fn accept_unix(
        self: Rc<Self>,
        file: Option<Unlink>,
        listener: UnixListener,
        users: Users,
        stop: CancellationToken,
    ) {
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            // With the default buffer, a large reply takes several round trips through the scheduler.
            let widened = accepted.map(|(socket, _)| socket).inspect(socket::widen);
            match widened.and_then(unix::Stream::new) {
                Ok(socket) => self.spawn(socket, Origin::Unix(users), &stop),
                Err(error) => accept_failed(&error).await,
            }
        }
        drop(file);
        drop(listener);
    }

    fn spawn(self: &Rc<Self>, socket: impl Socket, origin: Origin, stop: &CancellationToken) {
        let Some(open) = self.metrics.connection_opened(self.max_connections) else {
            tracing::warn!(
                limit = self.max_connections,
                "too many connections; rejecting a client"
            );
            // The count includes the server's own reference.
            if Rc::strong_count(&self.surplus) <= SURPLUS_MAX {
                let counted = Rc::clone(&self.surplus);
                spawn_local(async move {
                    reject(socket, "too many connections").await;
                    drop(counted);
                });
            }
            return;
        };
        let server = Rc::clone(self);
        let stop = stop.clone();
        spawn_local(async move {
            let ended = match Channel::open(socket, origin, server.metrics.clone(), stop).await {
                Ok(Some((channel, caller))) => match &server.exports {
                    Exports::Devices(exports) => serve_devices(channel, caller, exports).await,
                    Exports::Volumes(admission) => serve_volumes(channel, caller, admission).await,
                },
                Ok(None) => Ended::Stopping,
                Err(error) => Ended::Io(error),
            };
            tracing::debug!(%ended, "connection ended");
            drop(open);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, sync::Arc};

    use bytes::BufMut as _;
    use tidewater_proto::rpc;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
        task::LocalSet,
    };

    use super::*;
    use crate::{
        device::{DeviceInfo, Io, IoDone},
        error::{BlockError, Kind},
        gateway::nbd::command::execute,
        nbd::Request,
        open::Open,
        throttle::Throttle,
    };

    fn state_bytes<D, F>(_: fn(Rc<Export<D>>, Request) -> F) -> usize {
        size_of::<F>()
    }

    /// A request's future is copied at each level of nesting when it is created, so its size affects
    /// throughput.
    #[test]
    fn the_state_of_a_request_is_small() {
        let bytes = state_bytes(execute::<LocalVolume>);
        println!("{bytes} bytes");
        assert!(bytes <= 2 << 10, "{bytes} bytes");
    }

    /// Admits one write at once, and the next after more than an hour.
    #[derive(Clone)]
    struct Limited {
        throttle: Rc<Throttle>,
        written: Rc<Cell<u64>>,
    }

    impl LocalBlockDevice for Limited {
        fn info(&self) -> DeviceInfo {
            DeviceInfo { size_bytes: 1 << 20, read_only: false, fast_zero: true }
        }

        fn submit(&self, _: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
            let Self { throttle, written } = self.clone();
            async move {
                if !throttle.wait(4096).await {
                    return Err(BlockError::refused(Kind::Closed, 0, 0));
                }
                written.set(written.get() + 1);
                Ok(IoDone::Done)
            }
        }
    }

    /// Sends four writes and the `last` command, and hangs up. Returns the number of writes that are executed.
    async fn written_after_hang_up(last: Option<u32>) -> u64 {
        let limits = rpc::VolumeLimits { bytes_per_second: Some(1), ..Default::default() };
        let volume = rpc::Volume { limits: Some(limits), ..Default::default() };
        let throttle = Throttle::new(&volume, &Open::exclusive(), Arc::default(), Arc::default());
        let device = Limited { throttle: Rc::new(throttle), written: Rc::default() };
        let export = Export::new("disk", "", device.clone());
        let metrics = GatewayMetrics::default();
        let server = Rc::new(Server::new(vec![export], 1, metrics.clone()));
        let listeners = Listeners::bind(&[([127, 0, 0, 1], 0).into()], &[]).await.expect("a port");
        let mut client = TcpStream::connect(listeners.addresses()[0]).await.expect("connects");
        spawn_local(async move { server.serve(listeners, CancellationToken::new()).await });

        let mut input = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x04disk".to_vec();
        let commands = [(1, 512); 4].into_iter().chain(last.map(|command| (command, 0)));
        for (cookie, (command, len)) in (0..).zip(commands) {
            input.put_u32(0x2560_9513);
            input.put_u32(command);
            input.put_u64(cookie);
            // Two writes wait for the range lock before they reach the throttle.
            input.put_u64(cookie % 2 * 512);
            input.put_u32(len);
            input.put_bytes(7, len as usize);
        }
        client.write_all(&input).await.expect("sent");
        // The greeting, the export's description and the first reply.
        client.read_exact(&mut [0; 18 + 10 + 16]).await.expect("answered");
        client.shutdown().await.expect("closed");
        tokio::time::pause();
        client.read_to_end(&mut Vec::new()).await.expect("the gateway closes too");
        device.throttle.lift();
        metrics.idle().await;
        device.written.get()
    }

    #[tokio::test]
    async fn throttled_requests_of_a_dead_client_are_dropped() {
        assert_eq!(LocalSet::new().run_until(written_after_hang_up(None)).await, 1);
    }

    #[tokio::test]
    async fn throttled_requests_before_a_clean_disconnect_are_executed() {
        const DISCONNECT: u32 = 2;
        assert_eq!(LocalSet::new().run_until(written_after_hang_up(Some(DISCONNECT))).await, 4);
    }
}
