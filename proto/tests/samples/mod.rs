//! Sample frames of every kind. The cluster tests also send them to a chunkserver.

use bytes::BytesMut;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    frame::{self, Frame},
    geometry::Extent,
    header::{HEADER_BYTES, Header},
    ids::{
        CopyId, Epoch, OpId, Position, ReplicaId, SegmentId, Sequence, ServerId, SessionId, Token,
        VolumeId,
    },
    peer::{
        Action, AppliedSession, Envelope, FromPrimary, Past, PeerMessage, Refusal, RepairBody,
        RepairMessage, Reply, Request, Room, ToPrimary,
    },
    record::Route,
    rpc,
};

pub(crate) fn encode(frame: &Frame) -> Vec<u8> {
    let mut head = BytesMut::new();
    let payload = frame::encode(frame, &mut head);
    [&head[..], &payload.unwrap_or_default()[..]].concat()
}

/// The kind in a frame's header.
#[allow(dead_code, reason = "used by the cluster tests")]
pub(crate) fn kind(frame: &Frame) -> u8 {
    Header::parse(encode(frame)[..HEADER_BYTES].try_into().expect("a header")).expect("valid").kind
}

fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(7), index: 3 }
}

fn position(n: u64) -> Position {
    Position { epoch: Epoch(n), sequence: Sequence(n + 1) }
}

pub(crate) fn extent(offset: u64, sectors: u64) -> Extent {
    Extent::new(offset * 512, sectors * 512, 1 << 30).expect("an extent")
}

pub(crate) fn payload(extent: Extent) -> Payload {
    Payload::new(extent, vec![0xa5; extent.len() as usize].into())
}

fn entry(change: Change<Payload>) -> Entry<Payload> {
    let op = Some(OpId { session: SessionId(4), number: 5 });
    Entry { position: position(8), token: Token(2), op, lowest_open: 3, change }
}

fn peer(message: impl Into<PeerMessage<Payload>>) -> Frame {
    let from = ReplicaId(1);
    let to = ReplicaId(2);
    let message = message.into();
    Frame::Peer(Envelope { segment: segment(), from, to, epoch: Epoch(9), message })
}

pub(crate) fn request(action: Action<Payload>) -> Frame {
    let op = OpId { session: SessionId(4), number: 5 };
    let epoch = Epoch(6);
    let token = Token(2);
    let request = Request { segment: segment(), epoch, token, op, lowest_open: 5, action };
    Frame::Request { id: 11, request }
}

fn reply(reply: Reply) -> Frame {
    Frame::Reply { id: 11, reply }
}

/// Returns sample frames of every kind except the handshake.
pub(crate) fn one_of_each(x: Extent) -> Vec<Frame> {
    let block = Extent::new(4096, 4096, 1 << 30).expect("a block");
    let chunk = Extent::new(0, 1 << 20, 1 << 30).expect("a chunk");
    let write = Change::Write { extent: x, data: payload(x) };
    let applied = vec![AppliedSession {
        session: SessionId(1),
        token: Token(2),
        lowest_open: 3,
        applied: vec![(4, position(5)), (6, position(7))],
    }];
    let route = Route {
        segment: segment(),
        epoch: Epoch(5),
        primary: ServerId(1),
        servers: vec![ServerId(1), ServerId(2)],
    };
    let copy = CopyId::NONE;
    let lease = |number| FromPrimary::LeaseAsk { number };
    let mut frames = vec![
        request(Action::Read { extent: x }),
        request(Action::Write { extent: x, data: payload(x) }),
        request(Action::Zero { extent: x, discard: true }),
        request(Action::Compare { extent: block, expect: payload(block), data: payload(block) }),
        request(Action::Flush { acked: position(3) }),
        request(Action::Extents { extent: x }),
        reply(Reply::Done(position(1))),
        reply(Reply::Data(payload(x))),
        reply(Reply::Differs),
        reply(Reply::Extents(vec![(4096, true), (8192, false)])),
        reply(Reply::Refused(Refusal::WrongEpoch(route))),
        reply(Reply::Refused(Refusal::Fenced(Token(8)))),
        peer(FromPrimary::Append {
            previous: position(7),
            entry: entry(write),
            commit: Sequence(6),
            copy,
        }),
        peer(ToPrimary::Appended {
            received: Sequence(4),
            durable: Sequence(3),
            room: Room::ANY,
            filling: None,
        }),
        peer(ToPrimary::Mismatch { last: position(1), commit: Sequence(1), copy }),
        peer(FromPrimary::Commit { last: position(1), commit: Sequence(1), copy }),
        peer(FromPrimary::Query),
        peer(ToPrimary::Answer { last: position(2), commit: Sequence(1) }),
        peer(FromPrimary::Fetch { from: Sequence(5) }),
        peer(ToPrimary::Tail { entry: entry(Change::Activate), last: position(9) }),
        peer(ToPrimary::Stale),
        peer(ToPrimary::Lost { partly: false }),
        peer(lease(1)),
        peer(ToPrimary::LeaseGrant { number: 2 }),
        peer(FromPrimary::LeaseReturn { number: 3 }),
        peer(ToPrimary::CopyAsk { have: Sequence(2), lacks: vec![], copy, behind: None }),
        peer(FromPrimary::CopyBegin {
            copy,
            at: position(4),
            have: Sequence(2),
            live: vec![1, 5],
            follow: Vec::new(),
        }),
        peer(FromPrimary::CopyChunk {
            copy,
            chunk: 5,
            changed: Sequence(3),
            at: Sequence(4),
            image: Some(payload(chunk)),
        }),
        peer(FromPrimary::CopyChunk {
            copy,
            chunk: 6,
            changed: Sequence(3),
            at: Sequence(4),
            image: None,
        }),
        peer(ToPrimary::CopyTaken { copy, chunk: 5 }),
        peer(FromPrimary::CopyEnd {
            copy,
            at: position(4),
            applied: Past { sessions: applied, ..Past::default() },
        }),
        peer(ToPrimary::CopyEnded { copy, at: position(4) }),
    ];
    let leases = [1, 2].map(|number| Envelope {
        segment: segment(),
        from: ReplicaId(1),
        to: ReplicaId(2),
        epoch: Epoch(3),
        message: lease(number).into(),
    });
    frames.push(Frame::Leases(leases.to_vec()));
    let refusals = [
        Refusal::NotPrimary,
        Refusal::Old,
        Refusal::Busy,
        Refusal::BadSum,
        Refusal::Invalid,
        Refusal::NoSpace,
        Refusal::Corrupt,
        Refusal::Lost,
        Refusal::Failed,
    ];
    frames.extend(refusals.map(|r| reply(Reply::Refused(r))));
    let received = Sequence(4);
    let durable = Sequence(3);
    let rooms = [Room::NONE, Room(7)];
    let appended = |room, filling| peer(ToPrimary::Appended { received, durable, room, filling });
    frames.extend(rooms.map(|room| appended(room, None)));
    let at = position(4);
    let have = Sequence(2);
    let live = vec![1, 5, 6];
    let follow = vec![1, 6];
    frames.push(peer(FromPrimary::CopyBegin { copy, at, have, live, follow }));
    frames.push(appended(Room::ANY, Some(Sequence(2))));
    let blocks = |changed| RepairBody::Blocks { image: payload(block), changed };
    let messages = [RepairBody::Ask, blocks(None), blocks(Some(Sequence(5))), RepairBody::Nothing];
    let repair = |message| {
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        Frame::Mend(RepairMessage { segment: segment(), from, to, extent: block, message })
    };
    frames.extend(messages.map(repair));
    frames.extend(of_a_copy());
    frames.push(repair(RepairBody::Hole { upto: Sequence(6) }));
    frames.push(peer(ToPrimary::Lost { partly: true }));
    let lacks = vec![(0, 3), (5, u32::MAX)];
    frames.push(peer(ToPrimary::CopyAsk { have, lacks, copy, behind: None }));
    // Append new samples here: the pinned checksums cover prefixes of this list.
    frames.extend([
        request(Action::ReadSnapshot { snapshot: 9, extent: x }),
        request(Action::MapSnapshot { snapshot: 9, since: None, extent: x }),
        request(Action::MapSnapshot { snapshot: 0, since: Some(7), extent: x }),
        request(Action::CopyUp { extent: x, data: payload(x) }),
        reply(Reply::Inherited),
        reply(Reply::InheritedEdges),
        reply(Reply::PartlyInherited(Box::new(([1, 255].into_iter().collect(), payload(x))))),
    ]);
    let inherit = Change::Inherit { chunks: Box::new([0, 1, 1_023].into_iter().collect()) };
    let mut applied = Past::default();
    for change in [&inherit, &Change::Zero { extent: x, discard: true }] {
        applied.inherited.apply(change);
    }
    frames.push(peer(ToPrimary::Tail { entry: entry(inherit), last: position(9) }));
    frames.push(peer(FromPrimary::CopyEnd { copy, at: position(3), applied }));
    frames.push(copy_entry(1_023, 65_535));
    let locate = rpc::LocateRequest { snapshot: 9, chunks: vec![0], ..Default::default() };
    frames.push(request(Action::Locate(Box::new(locate))));
    let chunks =
        vec![rpc::ChunkLocation { slot: 7, sums: vec![1; 16].into(), ..Default::default() }];
    frames.push(reply(Reply::Located(Box::new(rpc::LocateReply { chunks, ..Default::default() }))));
    frames.extend([request(Action::Visits), reply(Reply::Visits(vec![(0, 16), (1_023, 65_535)]))]);
    frames
}

pub(crate) fn copy_entry(from: u32, to: u32) -> Frame {
    peer(ToPrimary::Tail { entry: entry(Change::Copy { from, to }), last: position(9) })
}

/// Returns a frame of each kind used in a transfer to a learner.
fn of_a_copy() -> Vec<Frame> {
    let copy = CopyId(9);
    let at = position(3);
    let have = Sequence(2);
    let entry = entry(Change::Activate);
    vec![
        peer(FromPrimary::Append { previous: position(2), entry, commit: have, copy }),
        peer(FromPrimary::Commit { last: at, commit: have, copy }),
        peer(FromPrimary::CopyBegin { copy, at, have, live: vec![1], follow: vec![1] }),
        peer(FromPrimary::CopyChunk { copy, chunk: 1, changed: have, at: have, image: None }),
        peer(FromPrimary::CopyEnd { copy, at, applied: Past::default() }),
        peer(ToPrimary::Mismatch { last: at, commit: have, copy }),
        peer(ToPrimary::CopyAsk { have, lacks: vec![], copy, behind: None }),
        peer(ToPrimary::CopyTaken { copy, chunk: 1 }),
        peer(ToPrimary::CopyEnded { copy, at }),
        peer(ToPrimary::CopyAsk { have, lacks: vec![], copy, behind: Some(at) }),
        peer(FromPrimary::CopyEnd {
            copy,
            at,
            applied: Past { epochs: vec![position(1), at], ..Past::default() },
        }),
    ]
}
