//! Writes a new base: encodes the chunks that the primary supplies, stores and seals every fragment, and decodes
//! one piece from parity. Only then is the base reported as built (safety rule 2).

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::{Base, BaseId, BaseState, ChunkSet},
    geometry::{CHUNK_BLOCKS, CHUNK_BYTES},
    ids::SegmentId,
    peer::Refusal,
    rpc::fragment_body::Kind,
};

use super::{
    context::{Calls, Context, Message, layout},
    fetch::{Fetches, Purpose, Target},
    work::{BUILD_PIECES, Done, Permit},
};
use crate::{
    budget::Work,
    fragment::{Hash, Layout, Piece, codec, fragment_hash},
    replica::Time,
};

/// A build fails if no piece is stored for this long.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Why a build was given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum BuildError {
    #[error("the record no longer lists the base as building")]
    Abandoned,
    #[error("no progress for 30 s")]
    Stalled,
    #[error("the server of column {0} has no space, was restarted, or lost the fragment")]
    Refused(usize),
    #[error("a piece of column {0} was read back with different contents")]
    Mismatch(usize),
    #[error("the trial decode failed")]
    Trial,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Storing,
    Sealing,
    /// The trial decode starts at the next tick.
    TrialDue,
    Trial,
}

pub(super) struct Build {
    pub(super) segment: SegmentId,
    /// The base as it will be once it is built, without hashes.
    base: Base,
    layout: Layout,
    chunks: Vec<u32>,
    /// Number of chunks that the primary has been asked for.
    requested: usize,
    /// The data pieces of the stripes that are not yet complete.
    filling: BTreeMap<u32, Vec<Option<Piece>>>,
    /// Pieces not yet stored, for each stripe in memory.
    unstored: BTreeMap<u32, usize>,
    /// By column and stripe.
    digests: Vec<BTreeMap<u32, Hash>>,
    /// The checksums of the first chunk, which the trial decode must reproduce.
    first_sums: Bytes,
    calls: Calls,
    phase: Phase,
    progress_at: Time,
    _permit: Permit,
}

impl Build {
    /// Returns `None` if the record lists no such build, or the server is already building a base.
    pub(super) fn begin(
        context: &Context<'_>,
        (segment, base): (SegmentId, BaseId),
        chunks: ChunkSet,
    ) -> Option<Self> {
        let is_valid = |base: &&Base| base.state == BaseState::Building && !chunks.is_empty();
        let base = Base { chunks, ..context.base(segment, base).filter(is_valid)?.clone() };
        let layout = layout(base.scheme, chunks.len());
        Some(Self {
            _permit: context.shared.budget.builds.take()?,
            segment,
            base,
            layout,
            chunks: chunks.iter().collect(),
            requested: 0,
            filling: BTreeMap::new(),
            unstored: BTreeMap::new(),
            digests: vec![BTreeMap::new(); layout.columns()],
            first_sums: Bytes::new(),
            calls: Calls::default(),
            phase: Phase::Storing,
            progress_at: context.now,
        })
    }

    pub(super) fn id(&self) -> BaseId {
        self.base.id
    }

    pub(super) fn hashes(&self) -> Vec<Hash> {
        self.digests.iter().map(|column| fragment_hash(column.values())).collect()
    }

    pub(super) fn next_chunk(&mut self, context: &mut Context<'_>) -> Option<u32> {
        let chunk = *self.chunks.get(self.requested)?;
        let layout = self.layout;
        let (stripe, column) = self.base.scheme.locate(self.requested as u32);
        if column == 0 && self.unstored.len() >= BUILD_PIECES / layout.columns() {
            return None;
        }
        let primary = context.records.get(&self.segment)?.primary;
        if !context.admit(Work::Code, primary, chunk) {
            // Waiting for the budget is not a stall.
            self.progress_at = context.now;
            return None;
        }
        if column == 0 {
            let is_stored = |column: &usize| stripe < layout.pieces(*column);
            let padding = |column| (!is_stored(&column)).then(|| Piece::zeroes(CHUNK_BLOCKS));
            self.filling.insert(stripe, (0..layout.data).map(padding).collect());
            self.unstored.insert(stripe, (0..layout.columns()).filter(is_stored).count());
        }
        self.requested += 1;
        Some(chunk)
    }

    pub(super) fn feed(&mut self, context: &mut Context<'_>, chunk: u32, data: Option<Payload>) {
        let Some((stripe, column)) = self.base.locate(chunk) else { return };
        let Some(pieces) = self.filling.get_mut(&stripe) else { return };
        let piece = data.map_or_else(|| Piece::zeroes(CHUNK_BLOCKS), Piece::data);
        assert_eq!(piece.image.data.len() as u64, CHUNK_BYTES, "only whole chunks are coded");
        if (stripe, column) == (0, 0) {
            self.first_sums = piece.image.sums.clone();
        }
        pieces[column] = Some(piece);
        context.counters.encoded_bytes.fetch_add(CHUNK_BYTES, Relaxed);
        if let Some(data) = pieces.iter().cloned().collect::<Option<Vec<_>>>() {
            self.filling.remove(&stripe);
            let base = self.base.id;
            let layout = self.layout;
            context.shared.workers.give(true, move || {
                let parity = codec::encode(layout, &data);
                let with_digest = |piece: Piece| (piece.clone(), piece.digest());
                let pieces = data.into_iter().chain(parity).map(with_digest).collect();
                Done::Encoded { base, stripe, pieces }
            });
            context.turn.notify_one();
        }
    }

    pub(super) fn encoded(
        &mut self,
        context: &mut Context<'_>,
        stripe: u32,
        pieces: Vec<(Piece, Hash)>,
    ) {
        for (column, (piece, digest)) in pieces.into_iter().enumerate() {
            if stripe < self.layout.pieces(column) {
                self.digests[column].insert(stripe, digest);
                let mut put = self.request(Kind::Put, column).carrying(piece);
                put.body.stripe = stripe;
                self.calls.start(context, self.base.fragments[column].server, put);
            }
        }
    }

    fn request(&self, kind: Kind, column: usize) -> Message {
        let fragment = self.base.fragments[column].id;
        Message::request(kind, (self.segment, self.base.id), (column, fragment))
    }

    pub(super) fn answer(
        &mut self,
        context: &mut Context<'_>,
        fetches: &mut Fetches,
        reply: &Message,
    ) -> Result<(), BuildError> {
        let Some(request) = self.calls.settle(context.now, reply) else { return Ok(()) };
        let column = request.column as usize;
        let stripe = request.stripe;
        self.progress_at = context.now;
        match (request.kind(), reply.body.kind()) {
            (Kind::Put, Kind::Stored) => {
                let expected = self.digests[column].get(&stripe).map(|digest| &digest[..]);
                if reply.body.hashes.first().map(|digest| &digest[..]) != expected {
                    return Err(BuildError::Mismatch(column));
                }
                self.unstored.entry(stripe).and_modify(|left| *left -= 1);
                self.unstored.retain(|_, left| *left > 0);
                context.turn.notify_one();
                if self.unstored.is_empty() && self.requested == self.chunks.len() {
                    self.seal(context);
                }
            }
            (Kind::Seal, Kind::Sealed) if self.calls.is_empty() => {
                self.try_decode(context, fetches);
            }
            (Kind::Seal, Kind::Sealed) => {}
            _ => return Err(BuildError::Refused(column)),
        }
        Ok(())
    }

    fn seal(&mut self, context: &mut Context<'_>) {
        self.phase = Phase::Sealing;
        let hashes: Vec<Bytes> = self.hashes().iter().map(|hash| hash.to_vec().into()).collect();
        for column in 0..self.layout.columns() {
            let mut seal = self.request(Kind::Seal, column);
            (seal.body.chunks, seal.body.hashes) = (self.chunks.clone(), hashes.clone());
            self.calls.start(context, self.base.fragments[column].server, seal);
        }
    }

    /// Decodes the first chunk with as many parity columns as possible.
    fn try_decode(&mut self, context: &mut Context<'_>, fetches: &mut Fetches) {
        self.phase = Phase::Trial;
        let avoid = 0..self.layout.parity.min(self.layout.data);
        let target =
            Target { segment: self.segment, base: &self.base, stripe: 0, column: 0, avoid };
        fetches.piece(context, Purpose::Trial, &target);
    }

    /// Handles the result of the trial decode. Returns whether the base is built.
    pub(super) fn tried(&mut self, result: Result<Piece, Refusal>) -> Result<bool, BuildError> {
        match result {
            Ok(piece) if piece.image.sums == self.first_sums => Ok(true),
            Err(Refusal::Busy) => {
                self.phase = Phase::TrialDue;
                Ok(false)
            }
            Ok(_) | Err(_) => Err(BuildError::Trial),
        }
    }

    pub(super) fn tick(
        &mut self,
        context: &mut Context<'_>,
        fetches: &mut Fetches,
    ) -> Result<(), BuildError> {
        let base = context.base(self.segment, self.base.id);
        if base.is_none_or(|base| base.state != BaseState::Building) {
            return Err(BuildError::Abandoned);
        }
        if context.now.since(self.progress_at) > STALL_MAX {
            return Err(BuildError::Stalled);
        }
        self.calls.resend_due(context);
        if self.phase == Phase::TrialDue {
            self.try_decode(context, fetches);
        }
        Ok(())
    }
}
