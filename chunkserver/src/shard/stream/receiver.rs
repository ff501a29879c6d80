//! The learner's side of a stream.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    frame::{self, Frame},
    header::Header,
    ids::{ReplicaId, Sequence},
    peer::{FromPrimary, PeerMessage, Wire},
    rpc::{self, stream_body::Kind},
};

use super::{
    Context, Report, Streams,
    codec::{self, Hash},
    hub::Location,
};
use crate::{
    replica::Time,
    shard::{Local, PeerShard, Purpose, ReadJob},
    store::chunk_extent,
};

/// Images that a shard stages at a time.
const STAGED_MAX: usize = 128;
/// How long an image is kept for a sender that never delivers its message.
const STAGED_TIMEOUT: Duration = Duration::from_mins(2);

/// An image's sender and id.
pub(super) type Key = (PeerShard, u64);

/// A read of a local chunk that may equal an offered image.
pub(in crate::shard) struct Loan {
    /// The shard that received the offer.
    shard: u32,
    key: Key,
}

struct Staged {
    replica: ReplicaId,
    copy: u64,
    hash: Hash,
    /// Has `hash`. Absent while the image is being read, received or checked.
    image: Option<Payload>,
    /// A local image with another hash. The sender may omit the blocks that it has.
    reference: Option<Payload>,
    deadline: Time,
}

#[derive(Default)]
pub(super) struct Receiver(BTreeMap<Key, Staged>);

impl Receiver {
    pub(super) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.0.retain(|_, staged| now < staged.deadline);
    }

    /// Reserves room for an image, dropping those of the replica's earlier transfers.
    fn reserve(&mut self, key: Key, staged: Staged) -> bool {
        self.0.retain(|_, other| other.replica != staged.replica || other.copy >= staged.copy);
        let fits = self.0.len() < STAGED_MAX || self.0.contains_key(&key);
        if fits {
            self.0.entry(key).or_insert(staged);
        }
        fits
    }
}

/// Decodes the chunk message of a delivery and puts `staged` into it.
fn chunk_message(encoded: &[u8], staged: Payload) -> Option<Wire> {
    let (header, body) = encoded.split_first_chunk()?;
    let header = Header::parse(header).ok()?;
    let body = Bytes::copy_from_slice(body);
    let Ok(Frame::Peer(mut wire)) = frame::decode(&header, body, Bytes::new()) else { return None };
    let PeerMessage::Primary(FromPrimary::CopyChunk { image, .. }) = &mut wire.message else {
        return None;
    };
    *image = Some(staged);
    Some(wire)
}

/// Compares an image with the offered hash. Runs on a worker thread.
fn check(key: Key, hash: Hash, image: Option<Payload>, failure: Kind) -> Report {
    Report::Checked { key, image: image.filter(|image| codec::hash(image) == hash), failure }
}

/// The outcome of a stream frame.
#[allow(clippy::large_enum_variant)] // never stored
pub(in crate::shard) enum Received {
    Handled,
    /// A chunk message for a replica, complete with its staged image.
    Message(Wire),
    /// The connection must be closed, which restarts its transfers.
    Invalid,
}

impl Context<'_> {
    fn answer(&self, key: Key, kind: Kind) {
        self.answer_with(key, kind, Bytes::new());
    }

    fn answer_with(&self, (peer, id): Key, kind: Kind, sums: Bytes) {
        let body = rpc::StreamBody { kind: kind.into(), id, sums, ..Default::default() };
        self.peers.send_prompt(peer, &Frame::Stream(Box::new(body)));
    }
}

impl Streams {
    /// Handles a stream frame.
    pub(in crate::shard) fn receive(
        &mut self,
        cx: &Context<'_>,
        peer: PeerShard,
        body: rpc::StreamBody,
    ) -> Received {
        cx.local.wake();
        if let Kind::Want | Kind::Staged | Kind::Refused = body.kind() {
            self.sender.answered(&mut self.workers, body);
            return Received::Handled;
        }
        let Ok(hash) = Hash::try_from(&body.hash[..]) else { return Received::Invalid };
        let key = (peer, body.id);
        let replica = ReplicaId(body.replica);
        let kind = body.kind();
        if let Kind::Deliver | Kind::Sent = kind {
            let staged = self.receiver.0.remove(&key).filter(|staged| staged.hash == hash);
            self.workers.remember(&hash, replica, body.chunk);
            if kind == Kind::Sent {
                return Received::Handled;
            }
            let wire = staged.and_then(|staged| chunk_message(&body.message, staged.image?));
            return wire.map_or(Received::Invalid, Received::Message);
        }
        let deadline = cx.local.now().after(STAGED_TIMEOUT);
        let staged =
            Staged { replica, copy: body.copy, hash, image: None, reference: None, deadline };
        if self.workers.is_full() || !self.receiver.reserve(key, staged) {
            cx.answer(key, Kind::Refused);
        } else if let Some(packed) = body.packed {
            let reference =
                self.receiver.0.get_mut(&key).and_then(|staged| staged.reference.take());
            let unpack = move || codec::unpack(&packed, reference.as_ref());
            self.workers.give(move || check(key, hash, unpack(), Kind::Refused));
        } else if let Some(location) = self.locate(cx, &hash, &body) {
            let workers = &self.workers;
            let loan = Loan { shard: workers.shard, key };
            workers.inbox(location.shard).push(Report::Borrow { loan, location });
        } else {
            cx.answer(key, Kind::Want);
        }
        Received::Handled
    }

    /// Finds a local chunk that probably equals an offered image, or else the learner's older version of it. An
    /// interrupted transfer may have stored the image itself, and the index does not survive a restart.
    fn locate(&self, cx: &Context<'_>, hash: &Hash, body: &rpc::StreamBody) -> Option<Location> {
        let workers = &self.workers;
        let replica = ReplicaId(body.replica);
        let chunk = body.chunk;
        let own = Location { shard: workers.shard, chunk, replica };
        let own = cx.contents.holds(replica, chunk).then_some(own);
        let is_current = cx.contents.last_change(replica, chunk) == Some(Sequence(body.changed));
        own.filter(|_| is_current).or_else(|| workers.hub.find(hash)).or(own)
    }

    pub(super) fn read_for_loan(&mut self, cx: &mut Context<'_>, loan: Loan, at: Location) {
        let Location { replica, chunk, .. } = at;
        let is_stored = cx.replicas.has(replica) && cx.contents.holds(replica, chunk);
        match chunk_extent(chunk, cx.local.segment_bytes) {
            // A corrupt chunk is not worth a repair here, because the sender has the data.
            Ok(extent) if is_stored => {
                cx.events.read(ReadJob::new(replica, extent, Purpose::Stream(loan)).once());
            }
            Ok(_) | Err(_) => self.lend(cx.local, &loan, None),
        }
    }

    /// Passes the result of a loan's read to the shard that asked for it.
    pub(in crate::shard) fn lend(&self, local: &Local, loan: &Loan, image: Option<Payload>) {
        self.workers.inbox(loan.shard).push(Report::Lent { key: loan.key, image });
        local.wake();
    }

    pub(super) fn check_local(&mut self, cx: &Context<'_>, key: Key, image: Option<Payload>) {
        let Some(staged) = self.receiver.0.get_mut(&key) else {
            return cx.answer(key, Kind::Refused);
        };
        staged.reference.clone_from(&image);
        let hash = staged.hash;
        match image {
            Some(image) => self.workers.give(move || check(key, hash, Some(image), Kind::Want)),
            None => cx.answer(key, Kind::Want),
        }
    }

    pub(super) fn stage(
        &mut self,
        cx: &Context<'_>,
        key: Key,
        image: Option<Payload>,
        failure: Kind,
    ) {
        match (self.receiver.0.get_mut(&key), image) {
            (Some(staged), Some(image)) => {
                staged.image = Some(image);
                staged.reference = None;
                cx.answer(key, Kind::Staged);
            }
            (Some(staged), None) => {
                let sums = staged.reference.as_ref().map(|reference| reference.sums.clone());
                cx.answer_with(key, failure, sums.unwrap_or_default());
            }
            (None, _) => cx.answer(key, Kind::Refused),
        }
    }
}
