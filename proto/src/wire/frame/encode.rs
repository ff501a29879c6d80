//! Frame encoding.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::{
    CHANGE_ACTIVATE, CHANGE_CODE, CHANGE_COPY, CHANGE_INHERIT, CHANGE_WRITE, CHANGE_ZERO,
    CHUNK_FOLLOWS, FLAG, Frame, LEASE_BYTES, kind,
};
use crate::{
    entry::{Change, Entry, Payload},
    geometry::Extent,
    header::{HEADER_BYTES, Header},
    ids::{CopyId, Position, SegmentId, Sequence},
    peer::{
        Action, FromPrimary, Past, PeerMessage, Refusal, RepairBody, RepairMessage, Reply, Request,
        ToPrimary, Wire,
    },
    rpc,
};

/// Appends the frame's header and body to `head`. Returns the payload, if any, which must be sent next.
pub fn encode(frame: &Frame, head: &mut BytesMut) -> Option<Bytes> {
    let mut out = Encoder::default();
    match frame {
        Frame::Hello(hello) => out.message(kind::HELLO, hello),
        Frame::Welcome(welcome) => out.message(kind::WELCOME, welcome),
        Frame::Request { id, request } => out.request(*id, request),
        Frame::Reply { id, reply } => out.reply(*id, reply),
        Frame::Peer(wire) => out.peer(wire),
        Frame::Leases(wires) => out.leases(wires),
        Frame::Stream(body) => out.message(kind::STREAM, body.as_ref()),
        Frame::Mend(block_repair) => out.block_repair(block_repair),
        Frame::Heat(body) => out.message(kind::HEAT, body.as_ref()),
        Frame::Fragment(body, data) => {
            out.message(kind::FRAGMENT, body.as_ref());
            out.payload = Some(data.clone());
        }
        Frame::Verify(body) => out.message(kind::VERIFY, body.as_ref()),
    }
    out.finish(head)
}

#[derive(Default)]
struct Encoder {
    header: Header,
    body: Bytes,
    /// Data sent after the body, kept separate to avoid copying it.
    payload: Option<Bytes>,
}

impl Encoder {
    fn message(&mut self, kind: u8, message: &impl prost::Message) {
        self.header.kind = kind;
        self.body = message.encode_to_vec().into();
    }

    fn segment(&mut self, segment: SegmentId) {
        self.header.volume = segment.volume.0.into();
        self.header.segment = segment.index.into();
    }

    fn extent(&mut self, extent: Extent) {
        self.header.offset = extent.packed_offset().into();
        self.header.len = (extent.len() as u32).into();
    }

    fn position(&mut self, at: Position) {
        self.header.position_epoch = at.epoch.0.into();
        self.header.position = at.sequence.0.into();
    }

    fn previous(&mut self, at: Position) {
        self.header.previous_epoch = at.epoch.0.into();
        self.header.previous = at.sequence.0.into();
    }

    fn data(&mut self, payload: &Payload) {
        self.body = payload.sums.clone();
        self.payload = Some(payload.data.clone());
    }

    fn request(&mut self, id: u64, request: &Request<Payload>) {
        self.header.request = id.into();
        self.segment(request.segment);
        self.header.epoch = request.epoch.0.into();
        self.header.token = request.token.0.into();
        self.header.session = request.op.session.0.into();
        self.header.number = request.op.number.into();
        self.header.lowest_open = request.lowest_open.into();
        self.header.kind = match &request.action {
            Action::Read { extent } => {
                self.extent(*extent);
                kind::READ
            }
            Action::Write { extent, data } => {
                self.extent(*extent);
                self.data(data);
                kind::WRITE
            }
            Action::Zero { extent, discard } => {
                self.extent(*extent);
                self.header.flags = u16::from(*discard).into();
                kind::ZERO
            }
            Action::Compare { extent, expect, data } => {
                self.extent(*extent);
                self.body = [&expect.sums[..], &data.sums[..]].concat().into();
                self.payload = Some([&expect.data[..], &data.data[..]].concat().into());
                kind::COMPARE
            }
            Action::Flush { acked } => {
                self.position(*acked);
                kind::FLUSH
            }
            Action::Extents { extent } => {
                self.extent(*extent);
                kind::EXTENTS
            }
            Action::ReadSnapshot { snapshot, extent } => {
                self.extent(*extent);
                self.header.position = (*snapshot).into();
                kind::READ_SNAPSHOT
            }
            Action::MapSnapshot { snapshot, since, extent } => {
                self.extent(*extent);
                self.header.position = (*snapshot).into();
                self.header.previous = since.unwrap_or(0).into();
                self.header.flags = u16::from(since.is_some()).into();
                kind::MAP_SNAPSHOT
            }
            Action::CopyUp { extent, data } => {
                self.extent(*extent);
                self.data(data);
                kind::COPY_UP
            }
            Action::Locate(body) => {
                self.body = body.encode_to_vec().into();
                kind::LOCATE
            }
            Action::Visits => kind::VISITS,
            // No frame has this kind, so the receiver rejects it.
            Action::Copy { .. } => 0,
        };
    }

    fn reply(&mut self, id: u64, reply: &Reply) {
        self.header.request = id.into();
        self.header.kind = match reply {
            Reply::Done(at) => {
                self.position(*at);
                kind::DONE
            }
            Reply::Data(payload) => {
                self.data(payload);
                kind::DATA
            }
            Reply::Located(body) => {
                self.body = body.encode_to_vec().into();
                kind::LOCATED
            }
            Reply::Visits(counts) => {
                let fields = counts.iter().flat_map(|&(chunk, visits)| [chunk, visits]);
                self.body = fields.flat_map(u16::to_le_bytes).collect();
                kind::VISIT_COUNTS
            }
            Reply::Differs => kind::DIFFERS,
            Reply::Inherited => kind::INHERITED,
            Reply::InheritedEdges => kind::INHERITED_EDGES,
            Reply::PartlyInherited(partial) => {
                let (inherited, own) = &**partial;
                self.body = [&inherited.to_bytes()[..], &own.sums[..]].concat().into();
                self.payload = Some(own.data.clone());
                kind::PARTLY_INHERITED
            }
            Reply::Extents(runs) => {
                let mut body = BytesMut::with_capacity(runs.len() * 5);
                for &(bytes, data) in runs {
                    body.put_u32_le(bytes);
                    body.put_u8(data.into());
                }
                self.body = body.freeze();
                kind::RUNS
            }
            Reply::Refused(refusal) => {
                self.refusal(refusal);
                kind::REFUSED
            }
        };
    }

    fn refusal(&mut self, refusal: &Refusal) {
        self.header.code = match refusal {
            Refusal::WrongEpoch(route) => {
                self.segment(route.segment);
                let body = rpc::RouteBody {
                    servers: route.servers.iter().map(|s| s.0).collect(),
                    primary: route.primary.0,
                    epoch: route.epoch.0,
                };
                self.body = body.encode_to_vec().into();
                1
            }
            Refusal::NotPrimary => 2,
            Refusal::Fenced(token) => {
                self.header.token = token.0.into();
                3
            }
            Refusal::Old => 4,
            Refusal::Busy => 5,
            Refusal::BadSum => 6,
            Refusal::Invalid => 7,
            Refusal::NoSpace => 8,
            Refusal::Corrupt => 9,
            Refusal::Lost => 10,
            Refusal::Failed => 11,
        }
        .into();
    }

    fn entry(&mut self, entry: &Entry<Payload>) {
        self.position(entry.position);
        self.header.token = entry.token.0.into();
        if let Some(op) = entry.op {
            self.header.session = op.session.0.into();
            self.header.number = op.number.into();
        }
        self.header.lowest_open = entry.lowest_open.into();
        self.header.code = match &entry.change {
            Change::Activate => CHANGE_ACTIVATE,
            Change::Write { extent, data } => {
                self.extent(*extent);
                self.data(data);
                CHANGE_WRITE
            }
            Change::Zero { extent, discard } => {
                self.extent(*extent);
                self.header.flags = u16::from(*discard).into();
                CHANGE_ZERO
            }
            Change::Code { extent, base } => {
                self.extent(*extent);
                self.body = Bytes::copy_from_slice(&base.0.to_le_bytes());
                CHANGE_CODE
            }
            Change::Inherit { chunks } => {
                self.body = chunks.to_bytes().into();
                CHANGE_INHERIT
            }
            Change::Copy { from, .. } => {
                self.extent(entry.change.extent().expect("a copy changes its target"));
                self.body = Bytes::copy_from_slice(&from.to_le_bytes());
                CHANGE_COPY
            }
        }
        .into();
    }

    fn peer(&mut self, wire: &Wire) {
        self.segment(wire.segment);
        self.header.from = wire.from.0.into();
        self.header.to = wire.to.0.into();
        self.header.epoch = wire.epoch.0.into();
        self.header.kind = match &wire.message {
            PeerMessage::Primary(message) => self.primary(message),
            PeerMessage::Answer(message) => self.answer(message),
        };
    }

    fn primary(&mut self, message: &FromPrimary<Payload>) -> u8 {
        match message {
            FromPrimary::Append { previous, entry, commit, copy } => {
                self.entry(entry);
                self.copy(*copy);
                self.previous(*previous);
                self.header.commit = commit.0.into();
                kind::APPEND
            }
            FromPrimary::Commit { last, commit, copy } => {
                self.copy(*copy);
                self.at(*last, *commit, kind::COMMIT)
            }
            FromPrimary::Query => kind::QUERY,
            FromPrimary::Fetch { from } => self.at(Position::default(), *from, kind::FETCH),
            FromPrimary::LeaseAsk { number } => self.lease(*number, kind::LEASE_ASK),
            FromPrimary::LeaseReturn { number } => self.lease(*number, kind::LEASE_RETURN),
            FromPrimary::CopyBegin { copy, at, have, live, follow } => {
                self.copy(*copy);
                let follow: BTreeSet<_> = follow.iter().collect();
                let mut body = BytesMut::with_capacity(live.len() * 4);
                for chunk in live {
                    let mark = if follow.contains(chunk) { CHUNK_FOLLOWS } else { 0 };
                    body.put_u32_le(*chunk | mark);
                }
                self.body = body.freeze();
                self.at(*at, *have, kind::COPY_BEGIN)
            }
            FromPrimary::CopyChunk { copy, chunk, changed, at, image } => {
                self.copy(*copy);
                self.header.code = (*chunk).into();
                self.header.position = changed.0.into();
                self.header.commit = at.0.into();
                if let Some(image) = image {
                    self.header.flags = FLAG.into();
                    self.data(image);
                }
                kind::COPY_CHUNK
            }
            FromPrimary::CopyEnd { copy, at, applied } => {
                self.copy(*copy);
                self.body = applied_body(applied).encode_to_vec().into();
                self.at(*at, Sequence(0), kind::COPY_END)
            }
        }
    }

    fn answer(&mut self, message: &ToPrimary<Payload>) -> u8 {
        match message {
            ToPrimary::Appended { received, durable, room, filling } => {
                // Adding 1 wraps `Room::ANY` to 0, so an unset field means no limit.
                self.header.code = room.0.wrapping_add(1).into();
                self.header.position = received.0.into();
                self.header.previous = durable.0.into();
                if let Some(have) = filling {
                    self.header.flags = FLAG.into();
                    self.header.commit = have.0.into();
                }
                kind::APPENDED
            }
            ToPrimary::Mismatch { last, commit, copy } => {
                self.copy(*copy);
                self.at(*last, *commit, kind::MISMATCH)
            }
            ToPrimary::Answer { last, commit } => self.at(*last, *commit, kind::ANSWER),
            ToPrimary::Tail { entry, last } => {
                self.entry(entry);
                self.previous(*last);
                kind::TAIL
            }
            ToPrimary::Stale => kind::STALE,
            ToPrimary::Lost { partly } => {
                self.header.flags = if *partly { FLAG } else { 0 }.into();
                kind::LOST
            }
            ToPrimary::LeaseGrant { number } => self.lease(*number, kind::LEASE_GRANT),
            ToPrimary::CopyAsk { have, lacks, copy, behind } => {
                self.copy(*copy);
                let mut body = BytesMut::with_capacity(lacks.len() * 8);
                for (first, last) in lacks {
                    body.put_u32_le(*first);
                    body.put_u32_le(*last);
                }
                self.body = body.freeze();
                self.header.flags = if behind.is_some() { FLAG } else { 0 }.into();
                self.at(behind.unwrap_or_default(), *have, kind::COPY_ASK)
            }
            ToPrimary::CopyTaken { copy, chunk } => {
                self.copy(*copy);
                self.header.code = (*chunk).into();
                kind::COPY_TAKEN
            }
            ToPrimary::CopyEnded { copy, at } => {
                self.copy(*copy);
                self.at(*at, Sequence(0), kind::COPY_ENDED)
            }
        }
    }

    fn copy(&mut self, copy: CopyId) {
        self.header.request = copy.0.into();
    }

    fn at(&mut self, at: Position, commit: Sequence, kind: u8) -> u8 {
        self.position(at);
        self.header.commit = commit.0.into();
        kind
    }

    fn lease(&mut self, number: u64, kind: u8) -> u8 {
        self.header.request = number.into();
        kind
    }

    fn leases(&mut self, wires: &[Wire]) {
        let mut body = BytesMut::with_capacity(wires.len() * LEASE_BYTES);
        for wire in wires {
            let (kind, number) = match wire.message {
                PeerMessage::Primary(FromPrimary::LeaseAsk { number }) => (kind::LEASE_ASK, number),
                PeerMessage::Answer(ToPrimary::LeaseGrant { number }) => {
                    (kind::LEASE_GRANT, number)
                }
                PeerMessage::Primary(FromPrimary::LeaseReturn { number }) => {
                    (kind::LEASE_RETURN, number)
                }
                ref other => unreachable!("{other:?} is not a lease message"),
            };
            body.put_u64_le(wire.segment.volume.0);
            body.put_u32_le(wire.segment.index);
            body.put_u32_le(kind.into());
            for word in [wire.from.0, wire.to.0, wire.epoch.0, number] {
                body.put_u64_le(word);
            }
        }
        self.header.kind = kind::LEASES;
        self.body = body.freeze();
    }

    fn block_repair(&mut self, block_repair: &RepairMessage) {
        self.segment(block_repair.segment);
        self.header.from = block_repair.from.0.into();
        self.header.to = block_repair.to.0.into();
        self.extent(block_repair.extent);
        self.header.kind = match &block_repair.message {
            RepairBody::Ask => kind::MEND_ASK,
            RepairBody::Blocks { image, changed } => {
                self.data(image);
                self.header.commit = changed.map_or(0, |changed| changed.0).into();
                kind::MEND_BLOCKS
            }
            RepairBody::Hole { upto } => {
                self.header.commit = upto.0.into();
                kind::MEND_HOLE
            }
            RepairBody::Nothing => kind::MEND_NOTHING,
        };
    }

    fn finish(mut self, head: &mut BytesMut) -> Option<Bytes> {
        self.header.body_len = (self.body.len() as u32).into();
        self.header.payload_len = self.payload.as_ref().map_or(0, |p| p.len() as u32).into();
        self.header.body_sum = crate::checksum::sum(&self.body).into();
        head.reserve(HEADER_BYTES + self.body.len());
        head.extend_from_slice(&self.header.seal());
        head.extend_from_slice(&self.body);
        self.payload.filter(|p| !p.is_empty())
    }
}

fn applied_body(applied: &Past) -> rpc::AppliedBody {
    let sessions = applied
        .sessions
        .iter()
        .map(|s| rpc::AppliedSessionBody {
            session: s.session.0,
            token: s.token.0,
            lowest_open: s.lowest_open,
            numbers: s.applied.iter().map(|(n, _)| *n).collect(),
            epochs: s.applied.iter().map(|(_, p)| p.epoch.0).collect(),
            sequences: s.applied.iter().map(|(_, p)| p.sequence.0).collect(),
        })
        .collect();
    rpc::AppliedBody {
        sessions,
        epochs: applied.epochs.iter().map(|first| first.epoch.0).collect(),
        sequences: applied.epochs.iter().map(|first| first.sequence.0).collect(),
        coded: applied.coded.encode().into(),
        inherited: applied.inherited.encode().into(),
    }
}
