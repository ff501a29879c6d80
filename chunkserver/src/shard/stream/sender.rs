//! The primary's side of a stream.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tidewater_proto::{
    entry::{Change, Payload},
    frame::{self, Frame},
    geometry::CHUNK_BYTES,
    header::HEADER_BYTES,
    ids::{ReplicaId, RunId},
    peer::{FromPrimary, PeerMessage, Wire},
    rpc::{self, stream_body::Kind},
};

use super::{
    Report, Workers,
    codec::{self, Survey},
};
use crate::{replica::Time, shard::Outlet};

/// How long to wait for the receiver's reply about a chunk, once the send queue is empty. After that, the chunk is sent
/// uncompressed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// An image is also sent uncompressed once this many messages wait behind it.
const HELD_MESSAGES_MAX: usize = 1 << 16;
/// Maximum number of learners for which transfer totals are kept. The oldest replica is evicted first.
const TOTALS_MAX: usize = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// A worker is hashing or packing the image.
    Working,
    Offered,
    /// The packed image is on its way.
    Packed,
    /// The receiver has staged the image from its own store.
    Found,
    /// The receiver has staged the packed image.
    Unpacked,
    /// The image is to be sent without compression or deduplication.
    Plain,
}

/// A chunk image whose message is held back.
struct Image {
    outlet: Rc<dyn Outlet>,
    payload: Payload,
    /// The fields common to all frames about this image.
    body: rpc::StreamBody,
    source: ReplicaId,
    survey: Option<Survey>,
    stage: Stage,
    /// Length of the packed blocks.
    packed_bytes: u64,
    /// Length of the data that the receiver takes from its own version of the chunk.
    reused_bytes: u64,
    deadline: Time,
}

impl Image {
    fn frame(&self, kind: Kind) -> rpc::StreamBody {
        rpc::StreamBody { kind: kind.into(), ..self.body.clone() }
    }

    fn pack(&mut self, workers: &mut Workers, reference: Option<Bytes>, compressible: bool) {
        self.stage = Stage::Working;
        let id = self.body.id;
        let image = self.payload.clone();
        workers.give(move || Report::Packed {
            id,
            packed: codec::pack(&image, reference.as_deref(), compressible),
        });
    }
}

/// The held messages of one transfer, each with the id of its image, if any.
struct Queue {
    outlet: Rc<dyn Outlet>,
    messages: VecDeque<(Wire, Option<u64>)>,
}

/// The traffic to learners.
#[derive(Default)]
struct Totals {
    /// Each learner's totals, and whether they have been reported. A later transfer resets reported totals.
    learners: BTreeMap<ReplicaId, (rpc::StreamTotals, bool)>,
    /// The sum over all learners since the shard started.
    sent_bytes: u64,
}

impl Totals {
    fn of(&mut self, learner: ReplicaId) -> &mut rpc::StreamTotals {
        if self.learners.len() >= TOTALS_MAX && !self.learners.contains_key(&learner) {
            self.learners.pop_first();
        }
        let (totals, reported) = self.learners.entry(learner).or_default();
        if std::mem::take(reported) {
            *totals = rpc::StreamTotals::default();
        }
        totals
    }

    fn send(&mut self, outlet: &dyn Outlet, learner: ReplicaId, frame: &Frame) {
        let before = outlet.queued_bytes();
        outlet.send(frame);
        self.count(learner, outlet.queued_bytes().saturating_sub(before));
    }

    fn count(&mut self, learner: ReplicaId, bytes: usize) {
        self.of(learner).sent_bytes += bytes as u64;
        self.sent_bytes += bytes as u64;
    }

    fn send_body(&mut self, image: &Image, body: rpc::StreamBody) {
        self.send(&*image.outlet, ReplicaId(body.replica), &Frame::Stream(Box::new(body)));
    }
}

#[derive(Default)]
pub(in crate::shard) struct Sender {
    queues: BTreeMap<ReplicaId, Queue>,
    images: BTreeMap<u64, Image>,
    last_id: u64,
    totals: Totals,
}

impl Sender {
    /// Ids start from the random `run`, so that a reply meant for an earlier process matches no image.
    pub(super) fn new(run: RunId) -> Self {
        Self { last_id: run.0.rotate_left(32), ..Self::default() }
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.totals.sent_bytes
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    /// The size of the images that are yet to be queued on `outlet`, before compression.
    pub(in crate::shard) fn held_bytes(&self, outlet: &Rc<dyn Outlet>) -> u64 {
        let is_held =
            |image: &&Image| image.stage != Stage::Packed && Rc::ptr_eq(&image.outlet, outlet);
        self.images.values().filter(is_held).count() as u64 * CHUNK_BYTES
    }

    /// Sums the traffic that was sent to the learners in `replicas`, and marks their totals as reported.
    pub(in crate::shard) fn report(&mut self, replicas: &[u64]) -> rpc::StreamTotals {
        let mut sum = rpc::StreamTotals::default();
        for &replica in replicas {
            let Some((totals, reported)) = self.totals.learners.get_mut(&ReplicaId(replica)) else {
                continue;
            };
            *reported = true;
            sum.sent_bytes += totals.sent_bytes;
            sum.zero_bytes += totals.zero_bytes;
            sum.deduplicated_bytes += totals.deduplicated_bytes;
            sum.compressed_bytes += totals.compressed_bytes;
        }
        sum
    }

    /// Counts the data that a message carries to a learner outside a stream.
    pub(in crate::shard) fn count(&mut self, wire: &Wire) {
        let payload = match &wire.message {
            PeerMessage::Primary(FromPrimary::CopyChunk { image, .. }) => image.as_ref(),
            PeerMessage::Primary(FromPrimary::Append { entry, .. }) => match &entry.change {
                Change::Write { data, .. } => Some(data),
                _ => None,
            },
            _ => return,
        };
        let bytes = HEADER_BYTES + payload.map_or(0, |p| p.data.len() + p.sums.len());
        self.totals.count(wire.to, bytes);
    }

    /// Drops the held messages of a transfer that was superseded or has lost its connection.
    pub(in crate::shard) fn abandon(&mut self, learner: ReplicaId) {
        let held = self.queues.remove(&learner).into_iter().flat_map(|queue| queue.messages);
        for id in held.filter_map(|(_, id)| id) {
            self.images.remove(&id);
        }
    }

    /// Takes the image out of a chunk message and starts hashing it.
    fn take_image(
        &mut self,
        workers: &mut Workers,
        outlet: &Rc<dyn Outlet>,
        wire: &mut Wire,
    ) -> Option<u64> {
        let PeerMessage::Primary(FromPrimary::CopyChunk { copy, chunk, changed, image, .. }) =
            &mut wire.message
        else {
            return None;
        };
        let payload =
            image.take_if(|p| p.data.len() as u64 == CHUNK_BYTES && !workers.is_full())?;
        self.last_id = self.last_id.wrapping_add(1);
        let id = self.last_id;
        let surveyed = payload.clone();
        workers.give(move || Report::Surveyed { id, survey: codec::survey(&surveyed) });
        let body = rpc::StreamBody {
            id,
            replica: wire.to.0,
            copy: copy.0,
            chunk: *chunk,
            changed: changed.0,
            ..Default::default()
        };
        let image = Image {
            outlet: Rc::clone(outlet),
            payload,
            body,
            source: wire.from,
            survey: None,
            stage: Stage::Working,
            packed_bytes: 0,
            reused_bytes: 0,
            deadline: Time::default(),
        };
        self.images.insert(id, image);
        Some(id)
    }

    pub(super) fn surveyed(&mut self, workers: &mut Workers, now: Time, id: u64, survey: Survey) {
        let Some(image) = self.images.get_mut(&id) else { return };
        image.survey = Some(survey);
        image.body.hash = survey.hash.to_vec().into();
        if survey.zero_bytes == CHUNK_BYTES {
            return image.pack(workers, None, false);
        }
        workers.remember(&survey.hash, image.source, image.body.chunk);
        image.stage = Stage::Offered;
        image.deadline = now.after(REPLY_TIMEOUT);
        self.totals.send_body(image, image.frame(Kind::Offer));
    }

    pub(super) fn packed(&mut self, now: Time, id: u64, packed: rpc::PackedImage) {
        let Some(image) = self.images.get_mut(&id) else { return };
        image.packed_bytes = packed.data.len() as u64;
        image.stage = Stage::Packed;
        image.deadline = now.after(REPLY_TIMEOUT);
        let body = rpc::StreamBody { packed: Some(packed), ..image.frame(Kind::Data) };
        self.totals.send_body(image, body);
    }

    pub(super) fn answered(&mut self, workers: &mut Workers, answer: rpc::StreamBody) {
        let Some(image) = self.images.get_mut(&answer.id) else { return };
        let Some(Survey { compressible, zero_bytes, .. }) = image.survey else { return };
        let differing_bytes = codec::differing_bytes(&image.payload, &answer.sums);
        image.stage = match (image.stage, answer.kind()) {
            (Stage::Offered, Kind::Want) if differing_bytes < CHUNK_BYTES - zero_bytes => {
                image.reused_bytes = CHUNK_BYTES - zero_bytes - differing_bytes;
                return image.pack(workers, Some(answer.sums), compressible);
            }
            (Stage::Offered, Kind::Want) if compressible || zero_bytes > 0 => {
                return image.pack(workers, None, compressible);
            }
            (Stage::Offered, Kind::Staged) => Stage::Found,
            (Stage::Packed, Kind::Staged) => Stage::Unpacked,
            (Stage::Offered, _) | (Stage::Packed, Kind::Refused) => Stage::Plain,
            (stage, _) => stage,
        };
    }

    /// Sends the held messages that no longer wait for an image.
    pub(super) fn release(&mut self, now: Time) {
        let Self { queues, images, totals, .. } = self;
        for image in images.values_mut() {
            if image.outlet.queued_bytes() > 0 {
                image.deadline = now.after(REPLY_TIMEOUT);
            } else if matches!(image.stage, Stage::Offered | Stage::Packed) && now >= image.deadline
            {
                image.stage = Stage::Plain;
            }
        }
        queues.retain(|&learner, Queue { outlet, messages }| {
            while let Some((_, id)) = messages.front() {
                let stage = id.map(|id| images[&id].stage);
                let waits = matches!(stage, Some(Stage::Working | Stage::Offered | Stage::Packed));
                if waits && messages.len() < HELD_MESSAGES_MAX {
                    return true;
                }
                let (wire, id) = messages.pop_front().expect("checked above");
                match id.and_then(|id| images.remove(&id)) {
                    Some(image) => deliver(totals, &image, wire),
                    None => totals.send(&**outlet, learner, &Frame::Peer(wire)),
                }
            }
            false
        });
    }
}

/// Sends a chunk message, with its image unless the receiver has staged it.
fn deliver(totals: &mut Totals, image: &Image, mut wire: Wire) {
    let learner = wire.to;
    let staged = image.survey.filter(|_| matches!(image.stage, Stage::Found | Stage::Unpacked));
    let Some(Survey { zero_bytes, .. }) = staged else {
        if let PeerMessage::Primary(FromPrimary::CopyChunk { image: slot, .. }) = &mut wire.message
        {
            *slot = Some(image.payload.clone());
        }
        totals.send(&*image.outlet, learner, &Frame::Peer(wire));
        if image.survey.is_some() {
            totals.send_body(image, image.frame(Kind::Sent));
        }
        return;
    };
    let mut message = BytesMut::new();
    frame::encode(&Frame::Peer(wire), &mut message);
    let body = rpc::StreamBody { message: message.freeze(), ..image.frame(Kind::Deliver) };
    totals.send_body(image, body);
    let saved = totals.of(learner);
    let data_bytes = CHUNK_BYTES - zero_bytes;
    saved.zero_bytes += zero_bytes;
    if image.stage == Stage::Found {
        saved.deduplicated_bytes += data_bytes;
    } else {
        saved.deduplicated_bytes += image.reused_bytes;
        saved.compressed_bytes += data_bytes - image.reused_bytes - image.packed_bytes;
    }
}

impl super::Streams {
    /// Takes over a transfer's message, or returns it if the caller can send it now.
    pub(in crate::shard) fn hold(
        &mut self,
        outlet: &Rc<dyn Outlet>,
        mut wire: Wire,
    ) -> Option<Wire> {
        let Self { workers, sender, .. } = self;
        if matches!(wire.message, PeerMessage::Primary(FromPrimary::CopyBegin { .. })) {
            sender.abandon(wire.to);
        }
        let id = sender.take_image(workers, outlet, &mut wire);
        if id.is_none() && !sender.queues.contains_key(&wire.to) {
            return Some(wire);
        }
        let queue = || Queue { outlet: Rc::clone(outlet), messages: VecDeque::new() };
        sender.queues.entry(wire.to).or_insert_with(queue).messages.push_back((wire, id));
        None
    }
}
