//! Requests that wait for their volume's turn.

use std::{rc::Rc, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::CHUNK_BYTES,
    ids::{Epoch, OpId, ReplicaId, SegmentId, ServerId, SessionId, Token, VolumeId},
    peer::{Action, Refusal, Reply, Request},
    record::{Member, SegmentRecord},
    rpc,
};

use super::net::{Net, SEGMENT, extent};
use crate::shard::{Client, Outlet as _, ShardCommand, SimOutlet};

const LARGE: u64 = 256 << 20;
/// A segment of another volume, whose only replica is on server 1.
pub(super) const NEIGHBOUR: SegmentId = SegmentId { volume: VolumeId(2), index: 0 };
/// More requests than a volume's credit and the window together.
const BURST: u64 = 1_500;

/// A connection to server 1.
pub(super) struct Session {
    segment: SegmentId,
    client: Client,
    outlet: SimOutlet,
}

impl Session {
    pub(super) fn connect(net: &mut Net, segment: SegmentId) -> Self {
        Self::connect_for(net, segment, 0)
    }

    /// Connects as the reader of an ancestor of the given clone.
    pub(super) fn connect_for(net: &mut Net, segment: SegmentId, for_clone: u64) -> Self {
        let volume = segment.volume.0;
        let outlet = SimOutlet::default();
        let session = segment.index.into();
        let hello = rpc::HelloClient { volume, session, for_clone, ..rpc::HelloClient::default() };
        let client = net.shard(1).client_connected(&hello, Rc::new(outlet.clone()));
        Self { segment, client, outlet }
    }

    pub(super) fn send(&self, net: &mut Net, number: u64, action: Action<Payload>) {
        let segment = self.segment;
        let op = OpId { session: SessionId(1), number };
        let request =
            Request { segment, epoch: Epoch(1), token: Token(1), op, lowest_open: 1, action };
        assert!(net.shard(1).client_frame(&self.client, Frame::Request { id: number, request }));
    }

    /// Sends operations 1 to [`BURST`], after which further writes wait.
    fn send_burst(&self, net: &mut Net) {
        (1..=BURST).for_each(|number| self.send(net, number, filler()));
    }

    pub(super) fn has_reply(&self) -> bool {
        self.outlet.queued_bytes() > 0
    }

    pub(super) fn replies(&self, net: &mut Net) -> Vec<Reply> {
        net.run_for(Duration::from_millis(500));
        let reply = |frame| match frame {
            Frame::Reply { reply, .. } => reply,
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| self.outlet.take()).map(reply).collect()
    }
}

/// A write without a payload, so that a burst does not exceed its replica's share of the journal.
fn filler() -> Action<Payload> {
    Action::Zero { extent: extent(4096, 512), discard: false }
}

pub(super) fn write(offset: u64, len: u64, byte: u8) -> Action<Payload> {
    let extent = extent(offset, len);
    Action::Write { extent, data: Payload::new(extent, vec![byte; len as usize].into()) }
}

/// Starts servers on which two volumes contend, and returns a session of each.
pub(super) fn contended(capacities: &[u64]) -> (Net, Session, Session) {
    let mut net = Net::new(capacities, 0);
    let primary = ReplicaId(101);
    let members = vec![Member { replica: primary, server: ServerId(1), fresh: true }];
    let segment = NEIGHBOUR;
    let active = None;
    let record =
        SegmentRecord { segment, primary, members, replicas: 1, active, ..net.record.clone() };
    net.shard(1).command(ShardCommand::Record(record));
    let [own, neighbour] = [SEGMENT, NEIGHBOUR].map(|segment| Session::connect(&mut net, segment));
    neighbour.send(&mut net, BURST + 1, Action::Read { extent: extent(0, 512) });
    assert!(matches!(neighbour.replies(&mut net)[..], [Reply::Data(_)]));
    (net, own, neighbour)
}

fn delayed(net: &mut Net) -> u64 {
    net.shard(1).local.counters.sharing.delayed.load(Relaxed)
}

#[test]
fn a_volume_without_neighbours_never_waits() {
    let mut net = Net::new(&[LARGE], 0);
    let own = Session::connect(&mut net, SEGMENT);
    own.send_burst(&mut net);
    assert_eq!(own.replies(&mut net).len() as u64, BURST);
    assert_eq!(delayed(&mut net), 0);
}

#[test]
fn writes_are_never_charged_to_a_clone() {
    let (mut net, _, _) = contended(&[LARGE]);
    let own = Session::connect_for(&mut net, SEGMENT, NEIGHBOUR.volume.0);
    own.send_burst(&mut net);
    own.replies(&mut net);
    assert!(delayed(&mut net) > 0);
}

#[test]
fn waiting_writes_keep_their_order_and_a_retry_is_applied_once() {
    let (mut net, own, _) = contended(&[LARGE]);
    own.send_burst(&mut net);
    for (number, byte) in [(BURST + 1, 1), (BURST + 2, 2), (BURST + 1, 1)] {
        own.send(&mut net, number, write(0, 512, byte));
    }
    let replies = own.replies(&mut net);
    assert!(delayed(&mut net) > 3);
    assert_eq!(replies.iter().filter(|r| matches!(r, Reply::Done(_))).count() as u64, BURST + 3);
    assert_eq!(net.content(1, extent(0, 512)), [2; 512]);
}

#[test]
fn a_write_that_waits_while_its_token_is_raised_is_fenced() {
    let (mut net, own, _) = contended(&[LARGE]);
    own.send_burst(&mut net);
    own.send(&mut net, BURST + 1, write(0, 512, 1));
    let mut record = net.record.clone();
    record.revision.0 += 1;
    record.token = Token(2);
    net.shard(1).command(ShardCommand::Record(record));
    assert_eq!(own.replies(&mut net).last(), Some(&Reply::Refused(Refusal::Fenced(Token(2)))));
    assert_eq!(net.content(1, extent(0, 512)), [0; 512]);
}

#[test]
fn waiting_writes_of_a_closed_connection_are_dropped() {
    let (mut net, own, _) = contended(&[LARGE]);
    own.send_burst(&mut net);
    own.send(&mut net, BURST + 1, write(0, 512, 1));
    net.shard(1).client_gone(&own.client);
    let next = Session::connect(&mut net, SEGMENT);
    next.send(&mut net, BURST + 2, write(512, 512, 2));
    assert!(matches!(next.replies(&mut net)[..], [Reply::Done(_)]));
    assert_eq!(net.content(1, extent(0, 1024)), [[0; 512], [2; 512]].concat());
}

#[test]
fn writes_that_cannot_commit_do_not_hold_up_a_neighbour() {
    let (mut net, own, neighbour) = contended(&[LARGE, LARGE]);
    net.cut_off(ServerId(2));
    own.send_burst(&mut net);
    neighbour.send_burst(&mut net);
    let replies = neighbour.replies(&mut net);
    assert_eq!(replies.iter().find(|reply| !matches!(reply, Reply::Done(_))), None);
    assert_eq!(replies.len() as u64, BURST);
    assert!(!own.replies(&mut net).iter().any(|reply| matches!(reply, Reply::Done(_))));
}

#[test]
fn a_full_queue_refuses_the_volume_that_filled_it() {
    let (mut net, own, neighbour) = contended(&[LARGE]);
    own.send_burst(&mut net);
    (1..=BURST - 100).for_each(|number| neighbour.send(&mut net, number, filler()));
    let large = write(0, CHUNK_BYTES, 1);
    (1..=64).for_each(|number| own.send(&mut net, BURST + number, large.clone()));
    assert!(matches!(
        own.outlet.take(),
        Some(Frame::Reply { reply: Reply::Refused(Refusal::Busy), .. })
    ));
    neighbour.send(&mut net, BURST + 1, write(0, CHUNK_BYTES, 1));
    assert_eq!(neighbour.outlet.take(), None, "the write waits");
}
