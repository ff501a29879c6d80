//! Carries UDP flows to the open gate.

use std::{
    future::pending,
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use socket2::SockRef;
use tokio::{net::UdpSocket, sync::watch, time::interval};

use super::Route;
use crate::relay::{
    self, BUFFER_BYTES,
    flows::Flows,
    wire::{Header, Kind, canonical},
};

pub(super) async fn serve(
    port: String,
    clients: UdpSocket,
    contacted: SocketAddr,
    routes: watch::Receiver<Option<Route>>,
    max_flows: usize,
) {
    let mut request = vec![0; BUFFER_BYTES];
    let mut reply = vec![0; BUFFER_BYTES];
    // Each flow has a random id, so a reply cannot be steered to an address that sent nothing.
    let mut flows = Flows::<SocketAddr, (u64, SocketAddr)>::new(max_flows);
    let mut upstream: Option<(Route, UdpSocket)> = None;
    let mut sweep = interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            received = clients.recv_from(&mut request) => {
                let (Ok((len, peer)), Some(route)) = (received, *routes.borrow()) else { continue };
                if upstream.as_ref().is_none_or(|(bound, _)| *bound != route) {
                    upstream = relay::connect_udp(route.gate).ok().map(|socket| (route, socket));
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
                drop(upstream.as_ref().map(|(_, gate)| SockRef::from(gate).send(&datagram)));
            }
            received = receive(upstream.as_ref(), &mut reply) => {
                let decoded = received.ok().and_then(|len| Header::decode(&reply[..len]));
                if let Some((header, payload)) = decoded
                    && routes.borrow().is_some_and(|route| route.generation == header.generation)
                    && let Some(&(_, peer)) = flows.peek(&header.client).filter(|known| known.0 == header.flow)
                {
                    drop(SockRef::from(&clients).send_to(payload, &peer.into()));
                }
            }
            _ = sweep.tick() => flows.expire(Instant::now()),
        }
    }
}

async fn receive(upstream: Option<&(Route, UdpSocket)>, buffer: &mut [u8]) -> io::Result<usize> {
    match upstream {
        Some((_, socket)) => socket.recv(buffer).await,
        None => pending().await,
    }
}
