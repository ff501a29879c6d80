//! What the parts of the fragment service share: messaging, workers and their view of the shard.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::{Base, BaseId, Location, Scheme},
    frame::Frame,
    ids::{ReplicaId, RunId, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    rpc::{FragmentBody, fragment_body::Kind},
};
use tokio::sync::Notify;

use super::{
    FragmentCounters, FragmentEvent,
    work::{CodingBudget, Workers},
};
use crate::{
    budget::Work,
    fragment::{Layout, Piece},
    replica::Time,
    shard::{Lane, background::pace::Pace, capacity::Space, net::peers::Peers},
    store::FragmentStore,
};

/// Delay before an unanswered request is sent again.
const RESEND: Duration = Duration::from_secs(3);
/// Delay before a request is repeated that could not be sent or was answered with `Busy`.
pub(super) const RETRY: Duration = Duration::from_millis(50);

/// Maximum replies that wait for a link, and how long each waits.
const UNSENT_MAX: usize = 256;
const UNSENT_WAIT: Duration = Duration::from_secs(2);

/// The contents of a fragment frame.
#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) body: FragmentBody,
    pub(super) data: Bytes,
}

impl Message {
    /// A request to the fragment in `column` of a base.
    pub(super) fn request(
        kind: Kind,
        (segment, base): (SegmentId, BaseId),
        (column, fragment): (usize, ReplicaId),
    ) -> Self {
        let body = FragmentBody {
            kind: kind.into(),
            volume: segment.volume.0,
            index: segment.index,
            base: base.0,
            fragment: fragment.0,
            column: column as u32,
            ..FragmentBody::default()
        };
        Self { body, data: Bytes::new() }
    }

    /// A reply that repeats the request's id and address.
    pub(super) fn reply(&self, kind: Kind) -> Self {
        let body = FragmentBody {
            kind: kind.into(),
            sums: Bytes::new(),
            checks: Bytes::new(),
            chunks: Vec::new(),
            hashes: Vec::new(),
            ..self.body
        };
        Self { body, data: Bytes::new() }
    }

    pub(super) fn carrying(mut self, piece: Piece) -> Self {
        if piece.checks != piece.image.sums {
            self.body.checks = piece.checks;
        }
        self.body.sums = piece.image.sums;
        self.data = piece.image.data;
        self
    }

    /// The blocks in the message, if there are exactly `blocks` and they match their checksums.
    pub(super) fn piece(&self, blocks: usize) -> Option<Piece> {
        let mut piece =
            Piece::data(Payload { data: self.data.clone(), sums: self.body.sums.clone() });
        if !self.body.checks.is_empty() {
            piece.checks = self.body.checks.clone();
        }
        piece.is_intact(blocks).then_some(piece)
    }

    pub(super) fn segment(&self) -> SegmentId {
        SegmentId { volume: VolumeId(self.body.volume), index: self.body.index }
    }

    pub(super) fn fragment(&self) -> ReplicaId {
        ReplicaId(self.body.fragment)
    }
}

pub(super) fn layout(scheme: Scheme, chunks: u32) -> Layout {
    Layout { data: scheme.data.into(), parity: scheme.parity.into(), chunks: chunks as usize }
}

/// The state that outlives a [`Context`].
pub(super) struct Shared {
    /// Messages to this shard itself.
    pub(super) local: VecDeque<Message>,
    pub(super) events: Vec<FragmentEvent>,
    pub(super) workers: Workers,
    pub(super) budget: CodingBudget,
    /// `Busy` replies that wait for a link, each with its expiry.
    unsent: Vec<(ServerId, Message, Time)>,
    last_id: u64,
}

impl Shared {
    pub(super) fn new(run: RunId) -> Self {
        Self {
            local: VecDeque::new(),
            events: Vec::new(),
            workers: Workers::inline(),
            budget: CodingBudget::default(),
            unsent: Vec::new(),
            // A reply to an earlier run of the process must not match a request of this one.
            last_id: run.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 1,
        }
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// The parts of the shard that the fragment service borrows for one event.
pub(super) struct Context<'a> {
    pub(super) now: Time,
    pub(super) server: ServerId,
    pub(super) shared: &'a mut Shared,
    pub(super) store: FragmentStore<'a>,
    pub(super) space: &'a mut Space,
    pub(super) pace: &'a mut Pace,
    pub(super) records: &'a BTreeMap<SegmentId, SegmentRecord>,
    pub(super) peers: &'a Peers,
    pub(super) counters: &'a FragmentCounters,
    pub(super) turn: &'a Notify,
}

impl<'a> Context<'a> {
    pub(super) fn base(&self, segment: SegmentId, base: BaseId) -> Option<&'a Base> {
        self.records.get(&segment)?.coding.base(base)
    }

    pub(super) fn here(&self, id: ReplicaId) -> Location {
        Location { id, server: self.server }
    }

    /// Charges `work` on a chunk of a replica, or on a piece of a fragment, if it may start now.
    pub(super) fn admit(&mut self, work: Work, id: ReplicaId, chunk: u32) -> bool {
        self.pace.admit(self.store.contents.device_for(id, chunk), self.now, work)
    }

    /// Sends a message. Returns false if the link is down or congested.
    pub(super) fn send(&mut self, to: ServerId, message: Message) -> bool {
        if to == self.server {
            self.shared.local.push_back(message);
            self.turn.notify_one();
            return true;
        }
        let is_bulk = message.body.background && !message.data.is_empty();
        let segment = message.segment();
        let lane = if is_bulk { Lane::Bulk } else { Lane::Prompt };
        let frame = Frame::Fragment(Box::new(message.body), message.data);
        self.peers.send_to_server(to, segment, lane, &frame)
    }

    /// Sends a reply. The first request from a server can arrive before the link back to it is up; it is then
    /// answered with `Busy` as soon as possible, which spares the sender a timeout.
    pub(super) fn reply(&mut self, to: ServerId, reply: Message) {
        let busy = reply.reply(Kind::Busy);
        if !self.send(to, reply) && self.shared.unsent.len() < UNSENT_MAX {
            self.shared.unsent.push((to, busy, self.now.after(UNSENT_WAIT)));
        }
    }

    pub(super) fn send_unsent(&mut self) {
        let mut unsent = std::mem::take(&mut self.shared.unsent);
        unsent.retain(|(to, busy, until)| self.now < *until && !self.send(*to, busy.clone()));
        self.shared.unsent = unsent;
    }

    pub(super) fn emit(&mut self, event: FragmentEvent) {
        self.shared.events.push(event);
        self.turn.notify_one();
    }
}

/// Requests that are repeated until they are answered. Receivers must treat them as idempotent.
#[derive(Default)]
pub(super) struct Calls(BTreeMap<u64, Call>);

struct Call {
    to: ServerId,
    message: Message,
    due: Time,
}

impl Call {
    fn send(&mut self, context: &mut Context<'_>) {
        let is_sent = context.send(self.to, self.message.clone());
        self.due = context.now.after(if is_sent { RESEND } else { RETRY });
    }
}

impl Calls {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn start(&mut self, context: &mut Context<'_>, to: ServerId, mut message: Message) {
        let id = context.shared.next_id();
        message.body.id = id;
        message.body.background = true;
        self.0.entry(id).or_insert(Call { to, message, due: context.now }).send(context);
    }

    pub(super) fn resend_due(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        for call in self.0.values_mut().filter(|call| call.due <= now) {
            call.send(context);
        }
    }

    /// Returns the request that `reply` settles, if any. A `Busy` reply only schedules a retry.
    pub(super) fn settle(&mut self, now: Time, reply: &Message) -> Option<FragmentBody> {
        if reply.body.kind() == Kind::Busy {
            self.0.get_mut(&reply.body.id)?.due = now.after(RETRY);
            return None;
        }
        self.0.remove(&reply.body.id).map(|call| call.message.body)
    }
}
