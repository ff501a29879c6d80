//! Carries TCP connections to the open gate.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tidewater_proto::numeric::Backoff;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::Route;
use crate::relay::{
    self, pump,
    security::{Channel, Security},
    wire::{ACCEPTED, Header, Kind},
};

const RETRY: Backoff<Duration> =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(320));

pub(super) struct Port {
    pub(super) name: String,
    pub(super) security: Arc<Security>,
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
            () = self.replaced(&route) => Err(io::Error::other("the program has moved")),
        }
    }

    async fn replaced(&self, route: &Route) {
        let is_other =
            |current: &Option<Route>| current.as_ref().map(Route::target) != Some(route.target());
        drop(self.routes.clone().wait_for(is_other).await);
    }

    /// Retries until a gate accepts. The client's bytes are not read before that, so none is sent twice.
    async fn connect(&self, client: SocketAddr, contacted: SocketAddr) -> (Channel, Route) {
        let mut routes = self.routes.clone();
        let mut pause = RETRY.nth(0);
        loop {
            let current = routes.borrow_and_update().clone();
            if let Some(route) = current {
                let (generation, gate) = route.target();
                let name = self.name.clone();
                let header =
                    Header { kind: Kind::Connect, generation, flow: 0, client, contacted, name };
                tokio::select! {
                    accepted = self.handshake(&route, &header) => match accepted {
                        Ok(channel) => return (channel, route.clone()),
                        Err(error) => tracing::trace!(%gate, %error, "gate refused a connection"),
                    },
                    () = self.replaced(&route) => continue,
                }
            }
            tokio::select! {
                () = sleep(pause) => pause = RETRY.after(pause),
                Ok(()) = routes.changed() => {}
            }
        }
    }

    async fn handshake(&self, route: &Route, header: &Header) -> io::Result<Channel> {
        let socket = TcpStream::connect(route.gate).await?;
        pump::prepare(&socket)?;
        let mut channel = match route.cipher {
            Some(_) => self.security.connect(socket).await?,
            None => self.security.plaintext_to_gate(socket)?,
        };
        channel.send(&header.encode()).await?;
        if channel.stream.read_u8().await? == ACCEPTED {
            Ok(channel)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}
