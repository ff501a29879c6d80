//! Carries TCP connections to the open gate.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tidewater_proto::numeric::Backoff;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::Route;
use crate::relay::{
    self, pump,
    wire::{ACCEPTED, Header, Kind},
};

const RETRY: Backoff<Duration> =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(320));

pub(super) struct Port {
    pub(super) name: String,
    pub(super) routes: watch::Receiver<Option<Route>>,
    pub(super) wait: Duration,
}

impl Port {
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener, permits: Arc<Semaphore>) {
        let mut connections = JoinSet::new();
        let mut was_full = false;
        loop {
            let (client, peer) = tokio::select! {
                accepted = relay::accept(&listener) => accepted,
                Some(_) = connections.join_next() => continue,
            };
            let prepared = pump::prepare(&client);
            let permit = Arc::clone(&permits).try_acquire_owned();
            if permit.is_err() && !was_full {
                tracing::warn!(port = self.name, "too many connections; resetting new ones");
            }
            was_full = permit.is_err();
            if let (Ok(()), Ok(permit)) = (prepared, permit) {
                let port = Arc::clone(&self);
                connections.spawn(async move {
                    if let Err(error) = port.carry(client, peer).await {
                        tracing::debug!(%peer, %error, "connection was reset");
                    }
                    drop(permit);
                });
            }
        }
    }

    async fn carry(&self, mut client: TcpStream, peer: SocketAddr) -> io::Result<()> {
        let connect = self.connect(peer, client.local_addr()?);
        let (mut gate, route) = Box::pin(timeout(self.wait, connect)).await?;
        tokio::select! {
            ended = pump::splice(&mut client, &mut gate, None) => ended,
            () = self.replaced(route) => Err(io::Error::other("the program has moved")),
        }
    }

    async fn replaced(&self, route: Route) {
        drop(self.routes.clone().wait_for(|current| *current != Some(route)).await);
    }

    /// Retries until a gate accepts. The client's bytes are not read before that, so none is sent twice.
    async fn connect(&self, client: SocketAddr, contacted: SocketAddr) -> (TcpStream, Route) {
        let mut routes = self.routes.clone();
        let mut pause = RETRY.nth(0);
        loop {
            let current = *routes.borrow_and_update();
            if let Some(route @ Route { generation, gate }) = current {
                let name = self.name.clone();
                let header =
                    Header { kind: Kind::Connect, generation, flow: 0, client, contacted, name };
                tokio::select! {
                    accepted = handshake(gate, &header) => match accepted {
                        Ok(stream) => return (stream, route),
                        Err(error) => tracing::trace!(%gate, %error, "gate refused a connection"),
                    },
                    () = self.replaced(route) => continue,
                }
            }
            tokio::select! {
                () = sleep(pause) => pause = RETRY.after(pause),
                Ok(()) = routes.changed() => {}
            }
        }
    }
}

async fn handshake(gate: SocketAddr, header: &Header) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(gate).await?;
    pump::prepare(&stream)?;
    stream.write_all(&header.encode()).await?;
    if stream.read_u8().await? == ACCEPTED {
        Ok(stream)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}
