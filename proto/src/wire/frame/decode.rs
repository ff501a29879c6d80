//! Frame decoding and validation.

use bytes::Bytes;

use super::{
    CHANGE_ACTIVATE, CHANGE_CODE, CHANGE_COPY, CHANGE_INHERIT, CHANGE_WRITE, CHANGE_ZERO,
    CHUNK_FOLLOWS, FLAG, Frame, FrameError, LEASE_BYTES, kind,
};
use crate::{
    coded::CodedMap,
    entry::{Change, Entry, Payload},
    erasure::ChunkSet,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent, SEGMENT_BYTES},
    header::Header,
    ids::{
        BaseId, CopyId, Epoch, OpId, Position, ReplicaId, SegmentId, Sequence, ServerId, SessionId,
        Token, VolumeId,
    },
    inherited::{BlockSet, InheritedMap},
    peer::{
        Action, AppliedSession, FromPrimary, Past, Refusal, RepairBody, RepairMessage, Reply,
        Request, Room, ToPrimary, Wire,
    },
    record::Route,
    rpc,
};

/// Decodes a frame from its parsed header, body and payload. The consumer of the payload must verify its
/// checksums.
///
/// # Errors
///
/// [`FrameError`] if body or fields are not what the kind demands.
pub fn decode(header: &Header, body: Bytes, payload: Bytes) -> Result<Frame, FrameError> {
    if header.body_sum.get() != crate::checksum::sum(&body) {
        return Err(FrameError::BodySum);
    }
    let decoder = Decoder { header, body, payload };
    match header.kind {
        kind::HELLO => Ok(Frame::Hello(decoder.message()?)),
        kind::WELCOME => Ok(Frame::Welcome(decoder.message()?)),
        kind::READ..=kind::LOCATE | kind::VISITS => decoder.request(),
        kind::DONE..=kind::VISIT_COUNTS => decoder.reply(),
        kind::APPEND..=kind::COPY_ENDED => decoder.peer(),
        kind::LEASES => decoder.leases(),
        kind::STREAM => Ok(Frame::Stream(Box::new(decoder.message()?))),
        kind::MEND_ASK..=kind::MEND_HOLE => decoder.block_repair(),
        kind::HEAT => Ok(Frame::Heat(Box::new(decoder.message()?))),
        kind::FRAGMENT => Ok(Frame::Fragment(Box::new(decoder.message()?), decoder.payload)),
        kind::VERIFY => Ok(Frame::Verify(Box::new(decoder.message()?))),
        kind => Err(FrameError::Kind { kind }),
    }
}

struct Decoder<'a> {
    header: &'a Header,
    body: Bytes,
    payload: Bytes,
}

impl Decoder<'_> {
    fn malformed(&self) -> FrameError {
        FrameError::Malformed { kind: self.header.kind }
    }

    fn message<M: prost::Message + Default>(&self) -> Result<M, FrameError> {
        M::decode(&self.body[..]).map_err(|_| self.malformed())
    }

    fn segment(&self) -> SegmentId {
        SegmentId { volume: VolumeId(self.header.volume.get()), index: self.header.segment.get() }
    }

    fn extent(&self) -> Result<Extent, FrameError> {
        let offset = self.header.offset.get();
        let len = self.header.len.get();
        Extent::new(offset.into(), len.into(), SEGMENT_BYTES).map_err(|_| self.malformed())
    }

    /// An extent that replicas exchange, which may lie in the snapshot area.
    fn stored_extent(&self) -> Result<Extent, FrameError> {
        Extent::unpack(self.header.offset.get(), self.header.len.get())
            .map_err(|_| self.malformed())
    }

    fn position(&self) -> Position {
        Position {
            epoch: Epoch(self.header.position_epoch.get()),
            sequence: Sequence(self.header.position.get()),
        }
    }

    fn previous(&self) -> Position {
        Position {
            epoch: Epoch(self.header.previous_epoch.get()),
            sequence: Sequence(self.header.previous.get()),
        }
    }

    fn commit(&self) -> Sequence {
        Sequence(self.header.commit.get())
    }

    fn copy(&self) -> CopyId {
        CopyId(self.header.request.get())
    }

    fn flag(&self) -> bool {
        self.header.flags.get() & FLAG != 0
    }

    /// Returns the payload and its checksums after checking their lengths against `extent`.
    fn data(&self, extent: Extent) -> Result<Payload, FrameError> {
        let sums = extent.blocks().len() * 8;
        if self.payload.len() as u64 != extent.len() || self.body.len() != sums {
            return Err(self.malformed());
        }
        Ok(Payload { data: self.payload.clone(), sums: self.body.clone() })
    }

    fn op(&self) -> OpId {
        OpId { session: SessionId(self.header.session.get()), number: self.header.number.get() }
    }

    fn request(self) -> Result<Frame, FrameError> {
        let action = match self.header.kind {
            kind::READ => Action::Read { extent: self.extent()? },
            kind::WRITE => {
                let extent = self.extent()?;
                Action::Write { extent, data: self.data(extent)? }
            }
            kind::ZERO => Action::Zero { extent: self.extent()?, discard: self.flag() },
            kind::COMPARE => self.compare()?,
            kind::FLUSH => Action::Flush { acked: self.position() },
            kind::READ_SNAPSHOT => Action::ReadSnapshot {
                snapshot: self.header.position.get(),
                extent: self.extent()?,
            },
            kind::MAP_SNAPSHOT => Action::MapSnapshot {
                snapshot: self.header.position.get(),
                since: self.flag().then(|| self.header.previous.get()),
                extent: self.extent()?,
            },
            kind::COPY_UP => {
                let extent = self.extent()?;
                Action::CopyUp { extent, data: self.data(extent)? }
            }
            kind::LOCATE => Action::Locate(Box::new(self.message()?)),
            kind::VISITS => Action::Visits,
            _ => Action::Extents { extent: self.extent()? },
        };
        let request = Request {
            segment: self.segment(),
            epoch: Epoch(self.header.epoch.get()),
            token: Token(self.header.token.get()),
            op: self.op(),
            lowest_open: self.header.lowest_open.get(),
            action,
        };
        Ok(Frame::Request { id: self.header.request.get(), request })
    }

    fn compare(&self) -> Result<Action<Payload>, FrameError> {
        let extent = self.extent()?;
        let bytes = extent.len() as usize;
        let sums = extent.blocks().len() * 8;
        if extent.blocks().len() != 1
            || self.payload.len() != 2 * bytes
            || self.body.len() != 2 * sums
        {
            return Err(self.malformed());
        }
        let half = |first: bool| {
            let (data, sum) = if first { (0, 0) } else { (bytes, sums) };
            Payload {
                data: self.payload.slice(data..data + bytes),
                sums: self.body.slice(sum..sum + sums),
            }
        };
        Ok(Action::Compare { extent, expect: half(true), data: half(false) })
    }

    fn reply(self) -> Result<Frame, FrameError> {
        let reply = match self.header.kind {
            kind::DONE => Reply::Done(self.position()),
            kind::DATA => Reply::Data(Payload { data: self.payload, sums: self.body }),
            kind::DIFFERS => Reply::Differs,
            kind::INHERITED => Reply::Inherited,
            kind::INHERITED_EDGES => Reply::InheritedEdges,
            kind::PARTLY_INHERITED => {
                let inherited = self.body.first_chunk().ok_or_else(|| self.malformed())?;
                let own = Payload { data: self.payload, sums: self.body.slice(BlockSet::BYTES..) };
                Reply::PartlyInherited(Box::new((BlockSet::from_bytes(inherited), own)))
            }
            kind::LOCATED => Reply::Located(Box::new(self.message()?)),
            kind::VISIT_COUNTS => Reply::Visits(self.visit_counts()?),
            kind::RUNS => Reply::Extents(self.runs()?),
            _ => Reply::Refused(self.refusal()?),
        };
        Ok(Frame::Reply { id: self.header.request.get(), reply })
    }

    fn runs(&self) -> Result<Vec<(u32, bool)>, FrameError> {
        let (runs, []) = self.body.as_chunks::<5>() else {
            return Err(self.malformed());
        };
        let run = |r: &[u8; 5]| (u32::from_le_bytes([r[0], r[1], r[2], r[3]]), r[4] != 0);
        Ok(runs.iter().map(run).collect())
    }

    fn visit_counts(&self) -> Result<Vec<(u16, u16)>, FrameError> {
        let (counts, []) = self.body.as_chunks::<4>() else {
            return Err(self.malformed());
        };
        let count =
            |&[a, b, c, d]: &[u8; 4]| (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
        Ok(counts.iter().map(count).collect())
    }

    fn refusal(&self) -> Result<Refusal, FrameError> {
        Ok(match self.header.code.get() {
            1 => {
                let body: rpc::RouteBody = self.message()?;
                Refusal::WrongEpoch(Route {
                    segment: self.segment(),
                    epoch: Epoch(body.epoch),
                    primary: ServerId(body.primary),
                    servers: body.servers.into_iter().map(ServerId).collect(),
                })
            }
            2 => Refusal::NotPrimary,
            3 => Refusal::Fenced(Token(self.header.token.get())),
            4 => Refusal::Old,
            5 => Refusal::Busy,
            6 => Refusal::BadSum,
            7 => Refusal::Invalid,
            8 => Refusal::NoSpace,
            9 => Refusal::Corrupt,
            10 => Refusal::Lost,
            11 => Refusal::Failed,
            _ => return Err(self.malformed()),
        })
    }

    fn entry(&self) -> Result<Entry<Payload>, FrameError> {
        let change = match self.header.code.get() {
            CHANGE_ACTIVATE => Change::Activate,
            CHANGE_WRITE => {
                let extent = self.stored_extent()?;
                Change::Write { extent, data: self.data(extent)? }
            }
            CHANGE_ZERO => Change::Zero { extent: self.stored_extent()?, discard: self.flag() },
            CHANGE_CODE => match (self.extent()?, <[u8; 8]>::try_from(&self.body[..])) {
                (extent, Ok(base)) if extent.is_codable() => {
                    Change::Code { extent, base: BaseId(u64::from_le_bytes(base)) }
                }
                _ => return Err(self.malformed()),
            },
            CHANGE_INHERIT => {
                let chunks = ChunkSet::from_bytes(&self.body).ok_or_else(|| self.malformed())?;
                Change::Inherit { chunks: Box::new(chunks) }
            }
            CHANGE_COPY => {
                let from = <[u8; 4]>::try_from(&self.body[..]).map_err(|_| self.malformed())?;
                Change::copy(u32::from_le_bytes(from), self.stored_extent()?)
                    .ok_or_else(|| self.malformed())?
            }
            _ => return Err(self.malformed()),
        };
        Ok(Entry {
            position: self.position(),
            token: Token(self.header.token.get()),
            op: Some(self.op()).filter(|op| op.session.0 != 0),
            lowest_open: self.header.lowest_open.get(),
            change,
        })
    }

    fn block_repair(self) -> Result<Frame, FrameError> {
        let extent = self.stored_extent()?;
        let whole = extent.offset().is_multiple_of(BLOCK_BYTES)
            && extent.len().is_multiple_of(BLOCK_BYTES)
            && extent.chunks().len() == 1;
        if !whole {
            return Err(self.malformed());
        }
        let message = match self.header.kind {
            kind::MEND_ASK => RepairBody::Ask,
            kind::MEND_BLOCKS => RepairBody::Blocks {
                image: self.data(extent)?,
                changed: Some(self.commit()).filter(|changed| changed.0 != 0),
            },
            kind::MEND_HOLE => RepairBody::Hole { upto: self.commit() },
            _ => RepairBody::Nothing,
        };
        Ok(Frame::Mend(RepairMessage {
            segment: self.segment(),
            from: ReplicaId(self.header.from.get()),
            to: ReplicaId(self.header.to.get()),
            extent,
            message,
        }))
    }

    fn peer(self) -> Result<Frame, FrameError> {
        let message = match self.header.kind {
            kind::APPENDED
            | kind::MISMATCH
            | kind::ANSWER
            | kind::TAIL
            | kind::STALE
            | kind::LOST
            | kind::LEASE_GRANT
            | kind::COPY_ASK
            | kind::COPY_TAKEN
            | kind::COPY_ENDED => self.answer()?.into(),
            _ => self.primary()?.into(),
        };
        Ok(Frame::Peer(Wire {
            segment: self.segment(),
            from: ReplicaId(self.header.from.get()),
            to: ReplicaId(self.header.to.get()),
            epoch: Epoch(self.header.epoch.get()),
            message,
        }))
    }

    fn primary(&self) -> Result<FromPrimary<Payload>, FrameError> {
        let number = self.header.request.get();
        Ok(match self.header.kind {
            kind::APPEND => FromPrimary::Append {
                previous: self.previous(),
                entry: self.entry()?,
                commit: self.commit(),
                copy: self.copy(),
            },
            kind::COMMIT => FromPrimary::Commit {
                last: self.position(),
                commit: self.commit(),
                copy: self.copy(),
            },
            kind::QUERY => FromPrimary::Query,
            kind::FETCH => FromPrimary::Fetch { from: self.commit() },
            kind::LEASE_ASK => FromPrimary::LeaseAsk { number },
            kind::LEASE_RETURN => FromPrimary::LeaseReturn { number },
            kind::COPY_BEGIN => self.copy_begin()?,
            kind::COPY_CHUNK => self.copy_chunk()?,
            kind::COPY_END => FromPrimary::CopyEnd {
                copy: self.copy(),
                at: self.position(),
                applied: self.applied()?,
            },
            kind => return Err(FrameError::Kind { kind }),
        })
    }

    fn answer(&self) -> Result<ToPrimary<Payload>, FrameError> {
        Ok(match self.header.kind {
            kind::APPENDED => ToPrimary::Appended {
                received: Sequence(self.header.position.get()),
                durable: Sequence(self.header.previous.get()),
                room: Room(self.header.code.get().wrapping_sub(1)),
                filling: self.flag().then(|| self.commit()),
            },
            kind::MISMATCH => ToPrimary::Mismatch {
                last: self.position(),
                commit: self.commit(),
                copy: self.copy(),
            },
            kind::ANSWER => ToPrimary::Answer { last: self.position(), commit: self.commit() },
            kind::TAIL => ToPrimary::Tail { entry: self.entry()?, last: self.previous() },
            kind::STALE => ToPrimary::Stale,
            kind::LOST => ToPrimary::Lost { partly: self.flag() },
            kind::LEASE_GRANT => ToPrimary::LeaseGrant { number: self.header.request.get() },
            kind::COPY_ASK => ToPrimary::CopyAsk {
                have: self.commit(),
                lacks: self.ranges()?,
                copy: self.copy(),
                behind: self.flag().then(|| self.position()),
            },
            kind::COPY_TAKEN => {
                ToPrimary::CopyTaken { copy: self.copy(), chunk: self.header.code.get() }
            }
            kind::COPY_ENDED => ToPrimary::CopyEnded { copy: self.copy(), at: self.position() },
            kind => return Err(FrameError::Kind { kind }),
        })
    }

    fn copy_chunk(&self) -> Result<FromPrimary<Payload>, FrameError> {
        let chunk = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).map_err(|_| self.malformed())?;
        let image = if self.flag() { Some(self.data(chunk)?) } else { None };
        Ok(FromPrimary::CopyChunk {
            copy: self.copy(),
            chunk: self.header.code.get(),
            changed: Sequence(self.header.position.get()),
            at: self.commit(),
            image,
        })
    }

    /// Parses the body as little-endian `u32` values.
    fn words(&self) -> Result<Vec<u32>, FrameError> {
        let (words, []) = self.body.as_chunks::<4>() else { return Err(self.malformed()) };
        Ok(words.iter().map(|word| u32::from_le_bytes(*word)).collect())
    }

    fn ranges(&self) -> Result<Vec<(u32, u32)>, FrameError> {
        let words = self.words()?;
        let (pairs, []) = words.as_chunks::<2>() else { return Err(self.malformed()) };
        Ok(pairs.iter().map(|[first, last]| (*first, *last)).collect())
    }

    fn copy_begin(&self) -> Result<FromPrimary<Payload>, FrameError> {
        let words = self.words()?;
        let words = || words.iter().copied();
        Ok(FromPrimary::CopyBegin {
            copy: self.copy(),
            at: self.position(),
            have: self.commit(),
            live: words().map(|word| word & !CHUNK_FOLLOWS).collect(),
            follow: words()
                .filter_map(|w| Some(w ^ CHUNK_FOLLOWS).filter(|c| c < &CHUNK_FOLLOWS))
                .collect(),
        })
    }

    fn applied(&self) -> Result<Past, FrameError> {
        let body: rpc::AppliedBody = self.message()?;
        let session = |s: rpc::AppliedSessionBody| AppliedSession {
            session: SessionId(s.session),
            token: Token(s.token),
            lowest_open: s.lowest_open,
            applied: s.numbers.iter().copied().zip(positions(&s.epochs, &s.sequences)).collect(),
        };
        let epochs = positions(&body.epochs, &body.sequences).collect();
        let coded = CodedMap::decode(&body.coded).ok_or_else(|| self.malformed())?;
        let inherited = InheritedMap::decode(&body.inherited).ok_or_else(|| self.malformed())?;
        let sessions = body.sessions.into_iter().map(session).collect();
        Ok(Past { sessions, epochs, coded, inherited })
    }

    fn leases(self) -> Result<Frame, FrameError> {
        let (items, []) = self.body.as_chunks::<LEASE_BYTES>() else {
            return Err(self.malformed());
        };
        items.iter().map(|item| self.lease(item)).collect::<Result<_, _>>().map(Frame::Leases)
    }

    fn lease(&self, item: &[u8; LEASE_BYTES]) -> Result<Wire, FrameError> {
        let (words, []) = item.as_chunks::<8>() else { unreachable!("six words") };
        let word = |i: usize| u64::from_le_bytes(words[i]);
        let number = word(5);
        let message = match (word(1) >> 32) as u8 {
            kind::LEASE_ASK => FromPrimary::LeaseAsk { number }.into(),
            kind::LEASE_GRANT => ToPrimary::LeaseGrant { number }.into(),
            kind::LEASE_RETURN => FromPrimary::LeaseReturn { number }.into(),
            _ => return Err(self.malformed()),
        };
        Ok(Wire {
            segment: SegmentId { volume: VolumeId(word(0)), index: word(1) as u32 },
            from: ReplicaId(word(2)),
            to: ReplicaId(word(3)),
            epoch: Epoch(word(4)),
            message,
        })
    }
}

fn positions(epochs: &[u64], sequences: &[u64]) -> impl Iterator<Item = Position> {
    let position = |(&e, &s): (&u64, &u64)| Position { epoch: Epoch(e), sequence: Sequence(s) };
    epochs.iter().zip(sequences).map(position)
}
