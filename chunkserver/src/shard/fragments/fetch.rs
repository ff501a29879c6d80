//! Reads blocks of a piece from its fragment, or decodes them from k others (safety rule 8).

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    erasure::{Base, BaseId, Fragment, Location},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, SegmentId, ServerId},
    peer::Refusal,
    rpc::fragment_body::Kind,
};

use super::{
    FragmentEvent,
    context::{Context, Message, layout},
    work::Done,
};
use crate::{
    fragment::{Gather, Layout, Next, Piece, Source, codec},
    replica::Time,
    sharing::{Holdings, SharedBudget},
};

/// How long a client read waits for a fragment before it turns to others: a fixed part, and a part per block.
const HEDGE: Duration = Duration::from_millis(50);
const HEDGE_PER_BLOCK: Duration = Duration::from_millis(1);
const BACKGROUND_HEDGE: Duration = Duration::from_secs(2);
/// Time after which a read fails as busy.
const DEADLINE: Duration = Duration::from_secs(4);
const BACKGROUND_DEADLINE: Duration = Duration::from_secs(10);
/// How long a slow server or a failed fragment is not waited for, unless it answers in time again.
const SUSPICION: Duration = Duration::from_secs(30);
/// Blocks that a shard fetches for clients at once. Further reads queue.
const FETCHING_BLOCKS: SharedBudget =
    SharedBudget { common: 8 * CHUNK_BLOCKS, reserve: 16 * CHUNK_BLOCKS, modest: 32 };
const QUEUED: SharedBudget = SharedBudget { common: 4_096, reserve: 1_024, modest: 8 };
/// Up to this many blocks are decoded on the shard's thread, which takes less time than waking a worker.
const INLINE_BLOCKS_MAX: usize = 4;

/// A read of coded data on behalf of a client or a thaw.
pub(super) struct ClientRead {
    pub(super) ticket: u64,
    pub(super) segment: SegmentId,
    pub(super) base: BaseId,
    pub(super) extent: Extent,
    pub(super) since: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Client {
        ticket: u64,
        extent: Extent,
    },
    /// The trial decode of a new base.
    Trial,
    Rebuild {
        stripe: u32,
    },
}

/// The piece to fetch.
pub(super) struct Target<'a> {
    pub(super) segment: SegmentId,
    pub(super) base: &'a Base,
    pub(super) stripe: u32,
    pub(super) column: usize,
    /// Columns that must not be read.
    pub(super) avoid: Range<usize>,
}

struct Fetch {
    purpose: Purpose,
    base: (SegmentId, BaseId),
    layout: Layout,
    fragments: Vec<Location>,
    stripe: u32,
    column: usize,
    blocks: Range<u32>,
    gather: Gather,
    /// A worker has the pieces.
    is_decoding: bool,
    hedge_at: Time,
    deadline: Time,
}

impl Fetch {
    fn is_background(&self) -> bool {
        !matches!(self.purpose, Purpose::Client { .. })
    }

    fn ask(&mut self, context: &mut Context<'_>, id: u64, column: usize) {
        let to = self.fragments[column];
        let blocks = self.blocks.len() as u32;
        let mut request = Message::request(Kind::Read, self.base, (column, to.id));
        let body = &mut request.body;
        body.id = id;
        body.stripe = self.stripe;
        body.background = self.is_background();
        body.first_block = self.blocks.start;
        body.blocks = blocks;
        let wait =
            if body.background { BACKGROUND_HEDGE } else { HEDGE + HEDGE_PER_BLOCK * blocks };
        self.hedge_at = context.now.after(wait);
        if !context.send(to.server, request) {
            self.gather.answer(column, Source::Unavailable);
        }
    }
}

#[derive(Default)]
pub(super) struct Fetches {
    open: BTreeMap<u64, Fetch>,
    queued: VecDeque<ClientRead>,
    queued_reads: Holdings,
    fetching_blocks: Holdings,
    /// Slow servers and failed fragments, each with the end of the suspicion.
    suspects: BTreeMap<(ServerId, Option<ReplicaId>), Time>,
    /// Results for the build and the rebuild.
    pub(super) done: VecDeque<(Purpose, Result<Piece, Refusal>)>,
}

impl Fetches {
    pub(super) fn read(&mut self, context: &mut Context<'_>, read: ClientRead) {
        if !QUEUED.admits(&self.queued_reads, read.segment.volume, 1) {
            return refuse(context, read.ticket, Refusal::Busy);
        }
        self.queued_reads.take(read.segment.volume, 1);
        self.queued.push_back(read);
        self.start_queued(context);
    }

    /// Takes the oldest read whose volume may fetch.
    fn dequeue(&mut self) -> Option<ClientRead> {
        let has_room = |read: &ClientRead| {
            FETCHING_BLOCKS.room(&self.fetching_blocks, read.segment.volume) > 0
        };
        let read = self.queued.remove(self.queued.iter().position(has_room)?)?;
        self.queued_reads.release(read.segment.volume, 1);
        Some(read)
    }

    pub(super) fn start_queued(&mut self, context: &mut Context<'_>) {
        while let Some(ClientRead { ticket, segment, base, extent, since }) = self.dequeue() {
            let chunk = extent.chunks().start;
            let deadline = since.after(DEADLINE);
            let base = context.base(segment, base).filter(|_| context.now < deadline);
            let Some((base, (stripe, column))) = base.and_then(|b| Some((b, b.locate(chunk)?)))
            else {
                refuse(context, ticket, Refusal::Busy);
                continue;
            };
            if extent.chunks().len() != 1 {
                refuse(context, ticket, Refusal::Invalid);
                continue;
            }
            let first = chunk * CHUNK_BLOCKS as u32;
            let blocks = extent.blocks().start - first..extent.blocks().end - first;
            self.fetching_blocks.take(segment.volume, blocks.len());
            let target = Target { segment, base, stripe, column, avoid: 0..0 };
            self.start(context, Purpose::Client { ticket, extent }, &target, blocks, deadline);
        }
    }

    /// Fetches a whole piece at background priority. The result appears in `done`.
    pub(super) fn piece(
        &mut self,
        context: &mut Context<'_>,
        purpose: Purpose,
        target: &Target<'_>,
    ) {
        let deadline = context.now.after(BACKGROUND_DEADLINE);
        self.start(context, purpose, target, 0..CHUNK_BLOCKS as u32, deadline);
    }

    /// Drops background fetches and their results.
    pub(super) fn cancel(&mut self, is_cancelled: impl Fn(Purpose) -> bool) {
        self.open.retain(|_, fetch| !is_cancelled(fetch.purpose));
        self.done.retain(|(purpose, _)| !is_cancelled(*purpose));
    }

    fn start(
        &mut self,
        context: &mut Context<'_>,
        purpose: Purpose,
        target: &Target<'_>,
        blocks: Range<u32>,
        deadline: Time,
    ) {
        let &Target { segment, base, stripe, column, ref avoid } = target;
        let layout = layout(base.scheme, base.chunks.len());
        let initial = |column: usize| {
            let fragment = &base.fragments[column];
            let is_suspect = |id| self.suspects.contains_key(&(fragment.server, id));
            let is_gone = fragment.damaged && !context.peers.knows(fragment.server);
            if avoid.contains(&column) || is_gone {
                Source::Failed
            } else if fragment.damaged || is_suspect(None) || is_suspect(Some(fragment.id)) {
                Source::Suspect
            } else {
                Source::Untried
            }
        };
        let fetch = Fetch {
            purpose,
            base: (segment, base.id),
            layout,
            fragments: base.fragments.iter().map(Fragment::location).collect(),
            stripe,
            column,
            gather: Gather::new(layout, (stripe, column), blocks.len(), initial),
            blocks,
            is_decoding: false,
            hedge_at: context.now,
            deadline,
        };
        let id = context.shared.next_id();
        self.open.insert(id, fetch);
        self.drive(context, id);
    }

    fn drive(&mut self, context: &mut Context<'_>, id: u64) {
        let Some(fetch) = self.open.get_mut(&id).filter(|fetch| !fetch.is_decoding) else { return };
        let result = loop {
            match fetch.gather.next() {
                Next::Ask(column) => fetch.ask(context, id, column),
                Next::Wait => return,
                Next::Found(piece) => break Ok(piece),
                Next::Unavailable => break Err(Refusal::Busy),
                Next::Lost => break Err(Refusal::Corrupt),
                Next::Decode(from) => {
                    let layout = fetch.layout;
                    let column = fetch.column;
                    fetch.is_decoding = true;
                    if fetch.blocks.len() <= INLINE_BLOCKS_MAX {
                        return self.decoded(context, id, codec::decode(layout, column, &from));
                    }
                    context.shared.workers.give(fetch.is_background(), move || Done::Decoded {
                        fetch: id,
                        piece: codec::decode(layout, column, &from),
                    });
                    return context.turn.notify_one();
                }
            }
        };
        self.finish(context, id, result);
    }

    /// Handles a reply. Returns false if it belongs to no fetch.
    pub(super) fn answer(&mut self, context: &mut Context<'_>, reply: &Message) -> bool {
        let id = reply.body.id;
        let column = reply.body.column as usize;
        let Some(fetch) = self.open.get_mut(&id) else { return false };
        let from = fetch.fragments.get(column).filter(|from| from.id == reply.fragment());
        let is_same =
            (reply.body.stripe, reply.body.first_block) == (fetch.stripe, fetch.blocks.start);
        let Some(&from) = from.filter(|_| is_same) else { return true };
        let outcome = match reply.body.kind() {
            Kind::Blocks => {
                reply.piece(fetch.blocks.len()).map_or(Source::Unavailable, Source::Got)
            }
            Kind::Failed => Source::Failed,
            _ => Source::Unavailable,
        };
        self.suspects.remove(&(from.server, None));
        if outcome == Source::Failed {
            self.suspects.insert((from.server, Some(from.id)), context.now.after(SUSPICION));
        } else {
            self.suspects.remove(&(from.server, Some(from.id)));
        }
        if fetch.gather.answer(column, outcome) {
            self.drive(context, id);
        }
        true
    }

    pub(super) fn decoded(&mut self, context: &mut Context<'_>, id: u64, piece: Option<Piece>) {
        let Some(fetch) = self.open.get(&id) else { return };
        if piece.is_none() {
            let (segment, base) = fetch.base;
            let stripe = fetch.stripe;
            tracing::error!(%segment, %base, stripe, "decoded blocks do not match their original checksums");
        }
        let refusal =
            if fetch.gather.has_target_failed() { Refusal::Corrupt } else { Refusal::Busy };
        self.finish(context, id, piece.ok_or(refusal));
    }

    pub(super) fn tick(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        self.suspects.retain(|_, until| now < *until);
        let is_due = |fetch: &Fetch| !fetch.is_decoding && fetch.hedge_at <= now;
        let due: Vec<u64> =
            self.open.iter().filter(|(_, f)| is_due(f)).map(|(id, _)| *id).collect();
        for id in due {
            let Some(fetch) = self.open.get_mut(&id) else { continue };
            if fetch.deadline <= now {
                self.finish(context, id, Err(Refusal::Busy));
                continue;
            }
            for column in fetch.gather.give_up_waiting() {
                self.suspects.insert((fetch.fragments[column].server, None), now.after(SUSPICION));
            }
            self.drive(context, id);
        }
    }

    fn finish(&mut self, context: &mut Context<'_>, id: u64, result: Result<Piece, Refusal>) {
        let Some(fetch) = self.open.remove(&id) else { return };
        let Purpose::Client { ticket, extent } = fetch.purpose else {
            self.done.push_back((fetch.purpose, result));
            return context.turn.notify_one();
        };
        self.fetching_blocks.release(fetch.base.0.volume, fetch.blocks.len());
        let counter = match result {
            Ok(_) if fetch.is_decoding => &context.counters.decoded_reads,
            Ok(_) => &context.counters.direct_reads,
            Err(_) => &context.counters.failed_reads,
        };
        counter.fetch_add(1, Relaxed);
        let result = result.map(|piece| cut(piece.image, extent));
        context.emit(FragmentEvent::Fetched { ticket, result });
    }
}

fn refuse(context: &mut Context<'_>, ticket: u64, refusal: Refusal) {
    context.counters.failed_reads.fetch_add(1, Relaxed);
    context.emit(FragmentEvent::Fetched { ticket, result: Err(refusal) });
}

/// Narrows verified blocks to the sectors of `extent`.
fn cut(blocks: Payload, extent: Extent) -> Payload {
    if blocks.data.len() as u64 == extent.len() {
        return blocks;
    }
    let start = (extent.offset() % BLOCK_BYTES) as usize;
    Payload::new(extent, blocks.data.slice(start..start + extent.len() as usize))
}
