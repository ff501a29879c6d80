//! Tasks that maintain two outgoing connections to each peer shard, one per [`Lane`].

use std::{
    cell::RefCell,
    io,
    net::SocketAddr,
    rc::{Rc, Weak},
    time::Duration,
};

use tidewater_proto::{
    frame::Frame,
    link::{self, FrameReader, FrameSender, LinkError},
    probe::PADDING_BYTES,
    rpc, tls, transport,
};
use tokio_util::task::AbortOnDropHandle;

use crate::shard::{Lane, PeerShard, Shard};

/// Timeout for connecting, and again for the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause after a connection failed.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Delay after a rejected handshake, such as when the address now belongs to another server or cluster.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// A connection that has completed its handshake.
struct Open {
    reader: FrameReader,
    sender: FrameSender,
    /// Aborted on drop, because the writer task would keep the socket open.
    _writing: AbortOnDropHandle<Result<(), LinkError>>,
}

/// Spawns a connection task for each newly needed peer.
pub(in crate::shard) fn connect(shard: &Rc<RefCell<Shard>>) {
    let wanted = shard.borrow_mut().wanted_links();
    for peer in wanted {
        tokio::task::spawn_local(keep_link(Rc::downgrade(shard), peer));
    }
}

/// Keeps a link to a peer shard up for as long as the shard lives and the peer's server is known.
async fn keep_link(weak: Weak<RefCell<Shard>>, peer: PeerShard) {
    loop {
        let Some(shard) = weak.upgrade() else { return };
        let address = shard.borrow().address_of(peer);
        let Some(address) = address else { return shard.borrow_mut().peers.forget_link(peer) };
        drop(shard);
        let ended = run_link(&weak, peer, address).await;
        let Some(shard) = weak.upgrade() else { return };
        let refused =
            matches!(&ended, Err(LinkError::Io(e)) if e.kind() == io::ErrorKind::ConnectionRefused);
        shard.borrow_mut().link_down(peer, refused);
        drop(shard);
        tokio::time::sleep(ended.unwrap_or(RECONNECT_PAUSE)).await;
    }
}

/// Runs a link until the peer closes it, rejects the handshake or proves to be a different server. Returns the pause
/// before the next attempt.
async fn run_link(
    weak: &Weak<RefCell<Shard>>,
    peer: PeerShard,
    address: SocketAddr,
) -> Result<Duration, LinkError> {
    let Some(link) = open(weak, peer, address, Lane::Prompt).await? else {
        return Ok(REFUSED_PAUSE);
    };
    let bulk = keep_bulk(weak.clone(), peer, address);
    let _bulk = AbortOnDropHandle::new(tokio::task::spawn_local(bulk));
    link.end().await.map(|()| RECONNECT_PAUSE)
}

/// Maintains the bulk connection while the prompt connection is up.
async fn keep_bulk(weak: Weak<RefCell<Shard>>, peer: PeerShard, address: SocketAddr) {
    loop {
        match open(&weak, peer, address, Lane::Bulk).await {
            Ok(Some(link)) => {
                let ended = link.end().await;
                tracing::debug!(?peer, ?ended, "bulk connection closed");
                let Some(shard) = weak.upgrade() else { return };
                shard.borrow_mut().bulk_down(peer);
            }
            // The peer does not support bulk connections, or is at its connection limit.
            Ok(None) => tokio::time::sleep(REFUSED_PAUSE).await,
            Err(error) => tracing::debug!(?peer, %error, "cannot open bulk connection"),
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

/// Connects and registers the link with the shard. Returns `None` if the handshake is rejected or a different
/// server answers.
async fn open(
    weak: &Weak<RefCell<Shard>>,
    peer: PeerShard,
    address: SocketAddr,
    lane: Lane,
) -> Result<Option<Open>, LinkError> {
    let timed_out = |_| LinkError::Io(io::ErrorKind::TimedOut.into());
    let credentials = tls::current().map_err(io::Error::other)?;
    let connect = transport::connect(address, credentials.as_ref());
    let (input, output) =
        tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(timed_out)??;
    let (mut reader, sender, writer) = link::over(input, output);
    let Some(shard) = weak.upgrade() else { return Ok(None) };
    let hello = shard.borrow().local.hello(peer.server, lane);
    // A bulk connection that carries only small packets would stall transfers while the peer seems to answer.
    sender.send(&Frame::Hello(if lane == Lane::Bulk {
        hello.padded(PADDING_BYTES)
    } else {
        hello
    }));
    drop(shard);
    let writing = AbortOnDropHandle::new(tokio::task::spawn_local(writer.run()));
    let welcome =
        tokio::time::timeout(CONNECT_TIMEOUT, reader.next()).await.map_err(timed_out)??;
    let is_peer = |w: &rpc::Welcome| w.refused.is_empty() && w.is_from(peer.server, peer.shard);
    match welcome {
        Some(Frame::Welcome(welcome)) if is_peer(&welcome) => {}
        Some(_) | None => return Ok(None),
    }
    if let Some(shard) = weak.upgrade() {
        shard.borrow_mut().link_up(peer, lane, Rc::new(sender.clone()));
    }
    Ok(Some(Open { reader, sender, _writing: writing }))
}

impl Open {
    /// Waits for the connection to close. The peer sends no frames in this direction.
    async fn end(mut self) -> Result<(), LinkError> {
        let end = self.reader.next().await;
        self.sender.close();
        end.map(|_| ())
    }
}
