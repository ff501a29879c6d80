//! The sending side of a connection. The driver delivers incoming frames, so a shard needs no other network
//! interface.

use std::{cell::RefCell, collections::VecDeque, rc::Rc};

use bytes::BytesMut;
use tidewater_proto::{
    frame::{self, Frame},
    ids::{ReplicaId, VolumeId},
    link::FrameSender,
    net::backlog::{Backlog, Flow},
};

/// The sending end of a connection. Frames arrive complete or not at all. They stay in order, except that a frame
/// between servers may overtake waiting data of another volume or kind.
pub trait Outlet {
    /// Queues a frame. It is dropped if the connection has ended.
    fn send(&self, frame: &Frame);

    /// Bytes queued but not yet sent.
    fn queued_bytes(&self) -> usize;

    /// Bytes sent so far. A connection that does not count them never appears to make progress.
    fn sent_bytes(&self) -> u64 {
        0
    }

    /// Estimates the bytes that the connection must carry before `volume` has no more waiting entries.
    fn bytes_ahead_of(&self, _volume: VolumeId) -> usize {
        0
    }

    /// Drops the entries and probes for `replica` that wait in `flow`, except those that are next to be written.
    fn discard_log(&self, _flow: Flow, _replica: ReplicaId) {}

    /// Closes the connection after sending the queued frames.
    fn close(&self);
}

impl Outlet for FrameSender {
    fn send(&self, frame: &Frame) {
        FrameSender::send(self, frame);
    }

    fn queued_bytes(&self) -> usize {
        FrameSender::queued_bytes(self)
    }

    fn sent_bytes(&self) -> u64 {
        FrameSender::sent_bytes(self)
    }

    fn bytes_ahead_of(&self, volume: VolumeId) -> usize {
        FrameSender::bytes_ahead_of(self, volume)
    }

    fn discard_log(&self, flow: Flow, replica: ReplicaId) {
        FrameSender::discard_log(self, flow, replica);
    }

    fn close(&self) {
        FrameSender::close(self);
    }
}

/// An in-memory connection. The simulator takes each frame and delivers or drops it. Clones share one queue.
#[derive(Clone, Debug, Default)]
pub struct SimOutlet(Rc<RefCell<SimQueue>>);

#[derive(Debug, Default)]
struct SimQueue {
    /// Each frame with the unsent part of its encoded size.
    frames: VecDeque<(Frame, usize)>,
    bytes: usize,
    backlog: Backlog<Frame>,
    sent_bytes: u64,
    closed: bool,
}

impl SimOutlet {
    /// Removes and returns the next frame.
    pub fn take(&self) -> Option<Frame> {
        self.transmit(usize::MAX).1
    }

    /// Sends at most `bytes_max` of the next frame. Returns the bytes sent, and the frame if that completed it.
    pub fn transmit(&self, bytes_max: usize) -> (usize, Option<Frame>) {
        let queue = &mut *self.0.borrow_mut();
        while let Some((bytes, frame)) = queue.backlog.pop(queue.bytes) {
            queue.bytes += bytes;
            queue.frames.push_back((frame, bytes));
        }
        let Some((_, unsent)) = queue.frames.front_mut() else { return (0, None) };
        let sent = bytes_max.min(*unsent);
        *unsent -= sent;
        queue.bytes -= sent;
        queue.sent_bytes += sent as u64;
        (sent, queue.frames.pop_front_if(|(_, unsent)| *unsent == 0).map(|(frame, _)| frame))
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.0.borrow().closed
    }
}

impl Outlet for SimOutlet {
    fn send(&self, frame: &Frame) {
        let mut queue = self.0.borrow_mut();
        if queue.closed {
            return;
        }
        let mut head = BytesMut::new();
        let payload = frame::encode(frame, &mut head);
        let bytes = head.len() + payload.map_or(0, |payload| payload.len());
        if let Some(label) = queue.backlog.label_for(frame, queue.bytes) {
            return queue.backlog.push(label, bytes, frame.clone());
        }
        queue.bytes += bytes;
        queue.frames.push_back((frame.clone(), bytes));
    }

    fn queued_bytes(&self) -> usize {
        let queue = self.0.borrow();
        queue.bytes + queue.backlog.bytes()
    }

    fn sent_bytes(&self) -> u64 {
        self.0.borrow().sent_bytes
    }

    fn bytes_ahead_of(&self, volume: VolumeId) -> usize {
        self.0.borrow().backlog.bytes_ahead(volume)
    }

    fn discard_log(&self, flow: Flow, replica: ReplicaId) {
        self.0.borrow_mut().backlog.discard_log(flow, replica);
    }

    fn close(&self) {
        self.0.borrow_mut().closed = true;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tidewater_proto::{
        entry::{Change, Entry, Payload},
        geometry::{CHUNK_BYTES, Extent},
        header::HEADER_BYTES,
        ids::{CopyId, Epoch, Position, SegmentId, Sequence, Token},
        link,
        peer::{FromPrimary, PeerMessage, Refusal, Reply, ToPrimary, Wire},
        socket::Socket,
    };
    use tokio::{
        net::{TcpListener, TcpStream},
        task::LocalSet,
    };

    use super::*;

    fn frames() -> Vec<Frame> {
        let extent = Extent::new(0, 8192, 8192).expect("valid");
        let data = Payload::new(extent, vec![7; 8192].into());
        let replies = [Reply::Differs, Reply::Data(data), Reply::Refused(Refusal::Busy)];
        (1..).zip(replies).map(|(id, reply)| Frame::Reply { id, reply }).collect()
    }

    fn peer_frame(volume: u64, message: impl Into<PeerMessage<Payload>>) -> Frame {
        let segment = SegmentId { volume: VolumeId(volume), index: 0 };
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let message = message.into();
        Frame::Peer(Wire { segment, from, to, epoch: Epoch(1), message })
    }

    fn append(volume: u64, sequence: u64, len: u64) -> Frame {
        let at = |sequence| Position { epoch: Epoch(1), sequence: Sequence(sequence) };
        let extent = Extent::new(0, len, CHUNK_BYTES).expect("valid");
        let change =
            Change::Write { extent, data: Payload::new(extent, vec![7; len as usize].into()) };
        let entry =
            Entry { position: at(sequence), token: Token(1), op: None, lowest_open: 0, change };
        let previous = at(sequence - 1);
        let commit = Sequence(0);
        let copy = CopyId::NONE;
        peer_frame(volume, FromPrimary::Append { previous, entry, commit, copy })
    }

    /// Checks the [`Outlet`] contract. `next` returns the next received frame, or `None` after the connection
    /// closes.
    async fn contract(outlet: &dyn Outlet, mut next: impl AsyncFnMut() -> Option<Frame>) {
        assert_eq!(outlet.queued_bytes(), 0);
        for frame in frames() {
            outlet.send(&frame);
        }
        assert_eq!(outlet.queued_bytes(), 3 * HEADER_BYTES + 16 + 8192, "counted until taken");
        for frame in frames() {
            assert_eq!(next().await, Some(frame), "whole and in order");
        }
        assert_eq!(outlet.queued_bytes(), 0, "all is on its way");
        assert_eq!(outlet.sent_bytes(), (3 * HEADER_BYTES + 16 + 8192) as u64);
        let commit = Sequence(0);
        let copy = CopyId::NONE;
        let queued = [
            append(1, 1, CHUNK_BYTES),
            append(1, 2, CHUNK_BYTES),
            append(1, 3, CHUNK_BYTES),
            peer_frame(1, FromPrimary::Commit { last: Position::default(), commit, copy }),
            append(2, 1, 4096),
            peer_frame(1, ToPrimary::Stale),
        ];
        for frame in &queued {
            outlet.send(frame);
        }
        outlet.send(&append(3, 1, 4096));
        outlet.discard_log(Flow::Volume(VolumeId(3)), ReplicaId(2));
        assert!(outlet.bytes_ahead_of(VolumeId(1)) > 4 << 20, "two chunks, at half of the link");
        for index in [0, 5, 4, 1, 2, 3] {
            assert!(next().await.as_ref() == Some(&queued[index]), "frame {index} is next");
        }
        let last = frames().remove(0);
        outlet.send(&last);
        outlet.close();
        outlet.send(&last);
        assert_eq!(next().await, Some(last), "what was queued is sent");
        assert_eq!(next().await, None, "nothing is after the end");
        outlet.send(&frames().remove(0));
        assert_eq!(outlet.queued_bytes(), 0, "nothing is queued after the end");
    }

    #[tokio::test]
    async fn a_simulated_outlet_keeps_the_contract() {
        let outlet = SimOutlet::default();
        let far = outlet.clone();
        contract(&outlet, async || far.take()).await;
        assert!(outlet.is_closed());
    }

    #[tokio::test]
    async fn a_socket_keeps_the_contract_of_outlets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("an address");
        let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let near = near.expect("connected");
        let (far, _) = far.expect("accepted");
        let (_near_reader, outlet, writer) = link::split(Socket::Tcp(near)).expect("split");
        let (mut reader, _far_sender, _far_writer) = link::split(Socket::Tcp(far)).expect("split");
        let local = LocalSet::new();
        local.spawn_local(async move { writer.run().await });
        let next = async || {
            let frame = tokio::time::timeout(Duration::from_secs(30), reader.next()).await;
            frame.expect("in time").expect("no garbage")
        };
        local.run_until(contract(&outlet, next)).await;
    }
}
