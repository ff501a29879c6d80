//! Builds the replacement of a fragment on this server. Each piece is copied from the old fragment if that is
//! readable, and decoded otherwise. The replacement is sealed only if it has the recorded hash (safety rule 11).

use std::{collections::VecDeque, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use tidewater_proto::{
    erasure::{Base, BaseId, Fragment},
    geometry::CHUNK_BYTES,
    ids::{ReplicaId, SegmentId},
    peer::Refusal,
    rpc::fragment_body::Kind,
};

use super::{
    context::{Calls, Context, Message, RETRY, layout},
    fetch::{Fetches, Purpose, Target},
    holder::Holder,
    work::{Permit, REBUILD_PIECES},
};
use crate::{budget::Work, fragment::Piece, replica::Time};

/// If pieces are unavailable for this long, the rebuild gives way to others.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(3);

/// A replacement that the record asks this server to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) segment: SegmentId,
    pub(super) base: BaseId,
    pub(super) column: usize,
    pub(super) id: ReplicaId,
    /// An earlier attempt did not produce the recorded hash, so the old fragment is not trusted.
    pub(super) decode_only: bool,
}

impl Order {
    /// The base, if the order still stands.
    pub(super) fn base<'a>(&self, context: &Context<'a>) -> Option<&'a Base> {
        let base = context.base(self.segment, self.base)?;
        let replacement = base.fragments.get(self.column)?.replacement;
        (base.is_built() && replacement == Some(context.here(self.id))).then_some(base)
    }
}

/// How a rebuild ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Sealed,
    Cancelled,
    /// Too few fragments are readable.
    Unreadable,
    /// This server has no space for the fragment, or has lost it.
    Unwritable,
    Mismatch,
}

pub(super) struct Rebuild {
    pub(super) order: Order,
    /// Stripes that have yet to be fetched.
    missing: VecDeque<u32>,
    fetching: usize,
    calls: Calls,
    is_sealing: bool,
    paused_until: Time,
    /// When a piece was first unavailable, if none has been fetched since.
    unavailable_since: Option<Time>,
    _permit: Permit,
}

impl Rebuild {
    /// Starts a rebuild, or resumes it after the pieces that an earlier attempt of this process stored.
    pub(super) fn begin(order: Order, base: &Base, holder: &Holder, permit: Permit) -> Self {
        let pieces = layout(base.scheme, base.chunks.len()).pieces(order.column);
        Self {
            order,
            missing: (0..pieces).filter(|stripe| !holder.has_piece(order.id, *stripe)).collect(),
            fetching: 0,
            calls: Calls::default(),
            is_sealing: false,
            paused_until: Time::default(),
            unavailable_since: None,
            _permit: permit,
        }
    }

    /// Starts as many fetches as memory and the budget allow, and seals the fragment after the last.
    pub(super) fn advance(
        &mut self,
        context: &mut Context<'_>,
        fetches: &mut Fetches,
    ) -> Option<End> {
        let Order { segment, column, decode_only, .. } = self.order;
        let Some(base) = self.order.base(context) else { return Some(End::Cancelled) };
        self.calls.resend_due(context);
        // A fetch may hold k pieces, the old piece and the result.
        let cost = usize::from(base.scheme.data) + 2;
        while let Some(&stripe) = self.missing.front()
            && self.paused_until <= context.now
            && (self.fetching + 1) * cost + self.calls.len() <= REBUILD_PIECES
            && context.admit(Work::Repair, self.order.id, stripe)
        {
            self.missing.pop_front();
            self.fetching += 1;
            let avoid = column..column + usize::from(decode_only);
            let target = Target { segment, base, stripe, column, avoid };
            fetches.piece(context, Purpose::Rebuild { stripe }, &target);
        }
        let is_stored = self.missing.is_empty() && self.fetching == 0 && self.calls.is_empty();
        if is_stored && !std::mem::replace(&mut self.is_sealing, true) {
            let hash = |f: &Fragment| f.hash.map_or_else(Bytes::new, |hash| hash.to_vec().into());
            let mut seal = self.request(Kind::Seal);
            seal.body.chunks = base.chunks.iter().collect();
            seal.body.hashes = base.fragments.iter().map(hash).collect();
            let here = context.server;
            self.calls.start(context, here, seal);
        }
        None
    }

    fn request(&self, kind: Kind) -> Message {
        let Order { segment, base, column, id, .. } = self.order;
        Message::request(kind, (segment, base), (column, id))
    }

    pub(super) fn fetched(
        &mut self,
        context: &mut Context<'_>,
        stripe: u32,
        result: Result<Piece, Refusal>,
    ) -> Option<End> {
        self.fetching -= 1;
        match result {
            Ok(piece) => {
                self.unavailable_since = None;
                let mut put = self.request(Kind::Put).carrying(piece);
                let here = context.server;
                put.body.stripe = stripe;
                self.calls.start(context, here, put);
                None
            }
            Err(refusal) => {
                self.missing.push_back(stripe);
                self.paused_until = context.now.after(RETRY);
                let waited = context.now.since(*self.unavailable_since.get_or_insert(context.now));
                (refusal != Refusal::Busy || waited > UNAVAILABLE_MAX).then_some(End::Unreadable)
            }
        }
    }

    pub(super) fn answer(&mut self, context: &Context<'_>, reply: &Message) -> Option<End> {
        let request = self.calls.settle(context.now, reply)?;
        match (request.kind(), reply.body.kind()) {
            (Kind::Put, Kind::Stored) => {
                context.counters.rebuilt_bytes.fetch_add(CHUNK_BYTES, Relaxed);
                None
            }
            (Kind::Put, _) => Some(End::Unwritable),
            (_, Kind::Sealed) => Some(End::Sealed),
            _ => Some(End::Mismatch),
        }
    }
}
