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

/// Data joins the first queue only while the queue holds fewer bytes than this.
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

/// The replica to which `frame` sends a log entry, or a probe for the entries before it.
fn log_receiver(frame: &Frame) -> Option<ReplicaId> {
    let Frame::Peer(wire) = frame else { return None };
    matches!(
        wire.message,
        PeerMessage::Primary(FromPrimary::Append { .. } | FromPrimary::Commit { .. })
    )
    .then_some(wire.to)
}

/// Where a frame waits in a [`Backlog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    flow: Flow,
    log_receiver: Option<ReplicaId>,
}

#[derive(Debug, Default)]
struct Account {
    /// The start tag of the flow's next frame.
    next: u64,
    bytes: usize,
}

/// Fair queuing of frames of type `T`, with virtual time in bytes. The frame that would finish first is sent first, so a
/// small frame passes the large ones that start at the same virtual time.
#[derive(Debug)]
pub struct Backlog<T> {
    /// The waiting frames, by finish tag and arrival number.
    frames: BTreeMap<(u64, u64), (Label, usize, T)>,
    /// The flows that have had frames since the backlog was last empty.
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
    /// Returns the label with which `frame` must wait, or `None` if it may join the first queue, which holds `ready_bytes`.
    #[inline]
    pub fn label_for(&self, frame: &Frame, ready_bytes: usize) -> Option<Label> {
        if self.frames.is_empty() && ready_bytes < READY_BYTES {
            return None;
        }
        Some(Label { flow: Flow::of(frame)?, log_receiver: log_receiver(frame) })
    }

    /// Adds a frame whose encoding has `bytes`, which must not be 0.
    pub fn push(&mut self, label: Label, bytes: usize, frame: T) {
        let account = self.flows.entry(label.flow).or_default();
        let start = account.next.max(self.clock.saturating_sub(CREDIT_BYTES));
        self.waiting += usize::from(account.bytes == 0);
        account.next = start + bytes as u64;
        account.bytes += bytes;
        self.bytes += bytes;
        self.arrivals += 1;
        self.frames.insert((account.next, self.arrivals), (label, bytes, frame));
    }

    /// Takes the next frame and its size, if the first queue, which holds `ready_bytes`, has room.
    #[inline]
    pub fn pop(&mut self, ready_bytes: usize) -> Option<(usize, T)> {
        if ready_bytes >= READY_BYTES {
            return None;
        }
        let ((finish, _), (label, bytes, frame)) = self.frames.pop_first()?;
        self.clock = self.clock.max(finish - bytes as u64);
        self.count_removed(label.flow, bytes);
        Some((bytes, frame))
    }

    /// Drops the entries and probes for `replica` that wait in `flow`.
    pub fn discard_log(&mut self, flow: Flow, replica: ReplicaId) {
        let unwanted = Label { flow, log_receiver: Some(replica) };
        let dropped = self.frames.extract_if(.., |_, (label, ..)| *label == unwanted);
        let bytes = dropped.map(|(_, (_, bytes, _))| bytes).sum();
        let Some(account) = self.flows.get_mut(&flow).filter(|_| bytes > 0) else { return };
        // The flow is not charged for the dropped frames, but its next frame must not pass those that remain.
        let last = self.frames.iter().rfind(|(_, (label, ..))| label.flow == flow);
        account.next =
            (account.next - bytes as u64).max(last.map_or(0, |((finish, _), _)| *finish));
        self.count_removed(flow, bytes);
    }

    fn count_removed(&mut self, flow: Flow, bytes: usize) {
        let account = self.flows.get_mut(&flow).expect("a waiting frame has an account");
        account.bytes -= bytes;
        self.waiting -= usize::from(account.bytes == 0);
        self.bytes -= bytes;
        if self.frames.is_empty() {
            self.flows.clear();
        }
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

    fn flow(volume: usize) -> Label {
        Label { flow: Flow::Volume(VolumeId(volume as u64)), log_receiver: None }
    }

    #[test]
    fn frames_of_a_light_volume_overtake_those_of_heavy_volumes() {
        let mut backlog = Backlog::default();
        for volume in (1..=6).cycle().take(60) {
            backlog.push(flow(volume), LARGE, volume);
        }
        for served in 0..50 {
            backlog.push(flow(0), 4096, 0);
            assert_eq!(backlog.pop(0), Some((4096, 0)), "after {served} frames");
            backlog.pop(0).expect("a heavy frame");
        }
    }

    proptest! {
        /// A step pushes a frame for one of two replicas of one of two volumes, pops a frame, or discards a log.
        #[test]
        fn discarding_a_log_keeps_the_other_frames_and_their_order(
            steps in prop::collection::vec((0..6_u8, 0..2_usize, 0..2_u64, 1..LARGE), 0..200),
        ) {
            let (mut backlog, mut model) = (Backlog::default(), Vec::new());
            for (number, (step, volume, replica, bytes)) in steps.into_iter().enumerate() {
                let label = Label { log_receiver: Some(ReplicaId(replica)), ..flow(volume) };
                if step < 4 {
                    backlog.push(label, bytes, (label.flow, number));
                    model.push((label, bytes, number));
                } else if step == 4 {
                    backlog.discard_log(label.flow, ReplicaId(replica));
                    model.retain(|(other, ..)| *other != label);
                } else if let Some((_, (flow, number))) = backlog.pop(0) {
                    let first = model.iter().position(|(label, ..)| label.flow == flow);
                    prop_assert_eq!(model.remove(first.expect("a waiting frame")).2, number);
                }
                prop_assert_eq!(backlog.bytes(), model.iter().map(|frame| frame.1).sum::<usize>());
                let waits = |&volume: &usize| model.iter().any(|frame| frame.0.flow == flow(volume).flow);
                prop_assert_eq!(backlog.waiting, (0..2).filter(waits).count());
            }
        }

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
