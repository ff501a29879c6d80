//! The contract of [`Dial`], for sockets and for connections in memory.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
    sync::Arc,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::Position,
    link::LinkError,
    peer::{Refusal, Reply},
    socket::{Bound, Listener, Socket},
};
use tokio::{task::LocalSet, time::timeout};

use crate::{
    offload::Offload,
    session::{
        dial::{Dial, FrameSink, FrameSource},
        sim::SimNet,
        sockets::Sockets,
    },
};

/// Returns a mix of small and maximum-size frames.
fn frames() -> Vec<Frame> {
    let data = |len: u64| {
        let extent = Extent::new(0, len, 1 << 20).expect("valid");
        Reply::Data(Payload::new(extent, vec![len as u8; len as usize].into()))
    };
    let kinds = |i: u64| match i % 4 {
        0 => data(512),
        1 => data(1 << 20),
        2 => Reply::Refused(Refusal::Busy),
        _ => Reply::Done(Position::default()),
    };
    (0..40).map(|id| Frame::Reply { id, reply: kinds(id) }).collect()
}

async fn receive(from: &mut impl FrameSource, count: usize) -> Vec<Frame> {
    let mut received = Vec::new();
    while received.len() < count {
        received.push(from.next().await.expect("whole frames").expect("not over"));
    }
    received
}

/// Returns whether the connection closes within ten seconds.
async fn is_over(from: &mut impl FrameSource) -> bool {
    let end = timeout(Duration::from_secs(10), from.next()).await;
    matches!(end, Ok(Ok(None) | Err(LinkError::Io(_))))
}

/// Checks the [`Dial`] contract. `accept` yields the server side of connections to `address`; `nobody`
/// has no listener.
async fn check<D: Dial, R: FrameSource, S: FrameSink>(
    dial: D,
    (address, nobody): (SocketAddr, SocketAddr),
    mut accept: impl AsyncFnMut() -> (R, S),
) {
    assert!(dial.dial(nobody).await.is_err(), "the address has no listener");
    let (near, far) = futures::join!(dial.dial(address), accept());
    let (mut near_reader, near) = near.expect("connects");
    let (mut far_reader, far) = far;
    let sent = frames();
    for frame in &sent {
        near.clone().send(frame);
        far.send(frame);
    }
    let (there, back) =
        futures::join!(receive(&mut far_reader, sent.len()), receive(&mut near_reader, sent.len()));
    assert!(there == sent && back == sent, "in order and whole, each way");

    near.end();
    assert!(is_over(&mut far_reader).await, "an end is seen by the other side");
    near.send(&sent[0]);
    drop((far_reader, far));
    assert!(is_over(&mut near_reader).await, "the peer's close is seen locally");

    let (near, far) = futures::join!(dial.dial(address), accept());
    let (near_reader, near) = near.expect("connects");
    let (mut far_reader, _far) = far;
    drop((near_reader, near));
    assert!(is_over(&mut far_reader).await, "a connection that is dropped is over");
}

/// The transport without and with I/O threads.
fn transports() -> [Sockets; 2] {
    [1, 3].map(|threads| Sockets(Arc::new(Offload::new(NonZeroUsize::new(threads)))))
}

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const NOBODY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

#[tokio::test]
async fn tcp_keeps_the_contract() {
    let listener = tokio::net::TcpListener::bind(ANY_PORT).await.expect("a port");
    let address = listener.local_addr().expect("bound");
    for sockets in transports() {
        let accept = async || {
            let (stream, _) = listener.accept().await.expect("accepts");
            sockets.frame(Socket::Tcp(stream)).await.expect("a socket")
        };
        LocalSet::new().run_until(check(sockets.clone(), (address, NOBODY), accept)).await;
    }
}

#[tokio::test]
async fn connections_within_the_host_keep_the_contract() {
    let bound = Bound::new(ANY_PORT).expect("a port");
    let address = bound.address();
    let listener = Listener::new(bound).expect("listens");
    for sockets in transports() {
        let accept = async || {
            sockets.frame(listener.accept().await.expect("accepts")).await.expect("a socket")
        };
        LocalSet::new().run_until(check(sockets.clone(), (address, NOBODY), accept)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn connections_in_memory_keep_the_contract() {
    let net = SimNet::default();
    let address = ([10, 0, 0, 1], 1).into();
    let nobody = ([10, 0, 0, 2], 1).into();
    let mut listener = net.listen(address);
    let accept = async || listener.recv().await.expect("a connection");
    check(net, (address, nobody), accept).await;
}
