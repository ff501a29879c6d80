//! The frames that wait for a connection between servers, in an order that is fair to their volumes.
//!
//! A connection has two queues. The first is short and is written in order. Frames that carry no data join it at once,
//! so leases and acknowledgements pass the data that waits in the second, the [`Backlog`].
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use crate::{
    frame::Frame,
    ids::{ReplicaId, VolumeId},
    peer::{FromPrimary, PeerMessage, ToPrimary},
    rpc::stream_body::Kind,
};

/// Data joins the first queue only while that is shorter than this.
const READY_BYTES: usize = 128 << 10;
/// A flow that uses less than its share may send this much ahead of the others.
const CREDIT_BYTES: u64 = 256 << 10;

/// Frames that stay in order and have one share of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flow {
    /// A volume's log entries, and the probes that must not overtake them.
    Volume(VolumeId),
    /// The images and entries of a transfer to this learner.
    Transfer(ReplicaId),
    /// Fragments, repairs and verification.
    Background,
}

impl Flow {
    /// Returns `None` for a frame that passes the backlog.
    fn of(frame: &Frame) -> Option<Self> {
        match frame {
            Frame::Peer(wire) => match wire.message {
                _ if wire.message.fills_a_copy() => Some(Self::Transfer(wire.to)),
                PeerMessage::Primary(FromPrimary::Append { .. } | FromPrimary::Commit { .. })
                | PeerMessage::Answer(ToPrimary::Tail { .. }) => {
                    Some(Self::Volume(wire.segment.volume))
                }
                PeerMessage::Primary(_) | PeerMessage::Answer(_) => None,
            },
            Frame::Stream(body) => match body.kind() {
                Kind::Want | Kind::Staged | Kind::Refused => None,
                Kind::Offer | Kind::Data | Kind::Deliver | Kind::Sent => {
                    Some(Self::Transfer(ReplicaId(body.replica)))
                }
            },
            Frame::Mend(_) | Frame::Verify(_) | Frame::Heat(_) | Frame::Fragment(..) => {
                Some(Self::Background)
            }
            Frame::Hello(_)
            | Frame::Welcome(_)
            | Frame::Request { .. }
            | Frame::Reply { .. }
            | Frame::Leases(_) => None,
        }
    }
}

#[derive(Debug, Default)]
struct Account {
    /// The start tag of the flow's next frame.
    next: u64,
    bytes: usize,
}

/// Start-time fair queuing of frames of type `T`, with virtual time in bytes.
#[derive(Debug)]
pub struct Backlog<T> {
    /// By start tag and arrival number.
    frames: BTreeMap<(u64, u64), (Flow, usize, T)>,
    /// The flows since the backlog was last empty.
    flows: BTreeMap<Flow, Account>,
    /// The number of flows that have frames.
    waiting: usize,
    bytes: usize,
    /// The highest start tag that has been served.
    clock: u64,
    arrivals: u64,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        let (frames, flows) = Default::default();
        Self { frames, flows, waiting: 0, bytes: 0, clock: 0, arrivals: 0 }
    }
}

impl<T> Backlog<T> {
    /// The flow in which `frame` must wait, unless it may join a first queue of `ready_bytes`.
    #[inline]
    pub fn flow_for(&self, frame: &Frame, ready_bytes: usize) -> Option<Flow> {
        if self.frames.is_empty() && ready_bytes < READY_BYTES { None } else { Flow::of(frame) }
    }

    /// Adds a frame whose encoding has `bytes`, which must not be 0.
    pub fn push(&mut self, flow: Flow, bytes: usize, frame: T) {
        let account = self.flows.entry(flow).or_default();
        let start = account.next.max(self.clock.saturating_sub(CREDIT_BYTES));
        self.waiting += usize::from(account.bytes == 0);
        (account.next, account.bytes) = (start + bytes as u64, account.bytes + bytes);
        self.bytes += bytes;
        self.arrivals += 1;
        self.frames.insert((start, self.arrivals), (flow, bytes, frame));
    }

    /// Takes the next frame and its size, if a first queue of `ready_bytes` has room.
    #[inline]
    pub fn pop(&mut self, ready_bytes: usize) -> Option<(usize, T)> {
        if ready_bytes >= READY_BYTES {
            return None;
        }
        let ((start, _), (flow, bytes, frame)) = self.frames.pop_first()?;
        let account = self.flows.get_mut(&flow).expect("a waiting frame has an account");
        account.bytes -= bytes;
        self.waiting -= usize::from(account.bytes == 0);
        self.bytes -= bytes;
        self.clock = self.clock.max(start);
        if self.frames.is_empty() {
            self.flows.clear();
        }
        Some((bytes, frame))
    }

    /// The total size of the waiting frames.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that the connection carries before `volume`'s last frame has left, if the other flows stay busy.
    pub fn bytes_ahead(&self, volume: VolumeId) -> usize {
        self.flows.get(&Flow::Volume(volume)).map_or(0, |account| account.bytes * self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LARGE: usize = 1 << 20;

    fn flow(volume: usize) -> Flow {
        Flow::Volume(VolumeId(volume as u64))
    }

    #[test]
    fn a_light_volume_passes_all_heavy_ones() {
        let mut backlog = Backlog::default();
        for volume in (1..=6).cycle().take(60) {
            backlog.push(flow(volume), LARGE, volume);
        }
        for served in 0..50 {
            backlog.pop(0).expect("a heavy frame");
            // The first round starts at virtual time 0, before which there is no credit.
            if served >= 6 {
                backlog.push(flow(0), 4096, 0);
                assert_eq!(backlog.pop(0), Some((4096, 0)), "after {served} frames");
            }
        }
    }

    proptest! {
        #[test]
        fn busy_flows_keep_their_order_and_get_equal_bytes(
            flows in prop::collection::vec((4096..LARGE, 1..8_usize), 2..6),
        ) {
            let mut backlog = Backlog::default();
            let (mut pushed, mut popped) = (vec![0; flows.len()], vec![0; flows.len()]);
            for _ in 0..500 {
                for (volume, &(bytes, depth)) in flows.iter().enumerate() {
                    while pushed[volume] - popped[volume] < depth {
                        backlog.push(flow(volume), bytes, (volume, pushed[volume]));
                        pushed[volume] += 1;
                    }
                }
                let waiting = flows.iter().map(|(bytes, depth)| bytes * depth);
                prop_assert_eq!(backlog.bytes(), waiting.sum::<usize>());
                let ahead = flows[0].0 * flows[0].1 * flows.len();
                prop_assert_eq!(backlog.bytes_ahead(VolumeId(0)), ahead);
                let (_, (volume, number)) = backlog.pop(0).expect("all flows are busy");
                prop_assert_eq!(number, popped[volume]);
                popped[volume] += 1;
                let served = || flows.iter().zip(&popped).map(|((bytes, _), count)| bytes * count);
                prop_assert!(served().max() <= served().min().map(|least| least + LARGE));
            }
        }
    }
}
