//! Carries UDP flows to the open gate.

use std::{
    future::pending,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use socket2::SockRef;
use tokio::{net::UdpSocket, sync::watch, time::interval};

use super::Route;
use crate::relay::{
    self, BUFFER_BYTES,
    flows::Flows,
    security::Security,
    wire::{Header, Kind, canonical},
};

/// The socket to a gate, with the [target](Route::target) that it was created for.
type Upstream = ((u64, SocketAddr), UdpSocket);

pub(super) async fn serve(
    port: String,
    clients: UdpSocket,
    contacted: SocketAddr,
    security: Arc<Security>,
    routes: watch::Receiver<Option<Route>>,
    max_flows: usize,
) {
    let mut request = vec![0; BUFFER_BYTES];
    let mut reply = vec![0; BUFFER_BYTES];
    // Each flow has a random id, so a reply cannot be steered to an address that sent nothing.
    let mut flows = Flows::<SocketAddr, (u64, SocketAddr)>::new(max_flows);
    let mut upstream: Option<Upstream> = None;
    let mut sweep = interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            received = clients.recv_from(&mut request) => {
                let (Ok((len, peer)), Some(route)) = (received, routes.borrow().clone()) else { continue };
                if upstream.as_ref().is_none_or(|(bound, _)| *bound != route.target()) {
                    upstream = relay::connect_udp(route.gate).ok().map(|socket| (route.target(), socket));
                }
                let (client, now) = (canonical(peer), Instant::now());
                let flow = flows.touch(client, now).map(|&(flow, _)| flow).unwrap_or_else(|| {
                    let flow = rand::random();
                    flows.insert(client, (flow, peer), now);
                    flow
                });
                let (generation, name) = (route.generation, port.clone());
                let header = Header { kind: Kind::Datagram, generation, flow, client, contacted, name };
                let datagram = [&header.encode(), &request[..len]].concat();
                if let Some(((_, gate), sealed)) = upstream.as_ref().zip(seal(&security, &route, datagram)) {
                    drop(SockRef::from(gate).send(&sealed));
                }
            }
            received = receive(upstream.as_ref(), &mut reply) => {
                let (Ok(len), Some(route)) = (received, routes.borrow().clone()) else { continue };
                if let Some((header, payload)) = open(&security, &route, &mut reply[..len]).and_then(Header::decode)
                    && route.generation == header.generation
                    && let Some(&(_, peer)) = flows.peek(&header.client).filter(|known| known.0 == header.flow)
                {
                    drop(SockRef::from(&clients).send_to(payload, &peer.into()));
                }
            }
            _ = sweep.tick() => flows.expire(Instant::now()),
        }
    }
}

/// Returns `None` if the redirector may not send on this route.
fn seal(security: &Security, route: &Route, datagram: Vec<u8>) -> Option<Vec<u8>> {
    match &route.cipher {
        Some(cipher) => Some(cipher.upgrade()?.seal(&datagram)),
        None if security.requires_tls() => None,
        None => Some(datagram),
    }
}

fn open<'a>(security: &Security, route: &Route, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
    match &route.cipher {
        Some(cipher) => cipher.upgrade()?.open(datagram),
        None if security.requires_tls() => None,
        None => Some(datagram),
    }
}

async fn receive(upstream: Option<&Upstream>, buffer: &mut [u8]) -> io::Result<usize> {
    match upstream {
        Some((_, socket)) => socket.recv(buffer).await,
        None => pending().await,
    }
}
