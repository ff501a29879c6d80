//! Stores this shard's fragments and answers requests for them.
//!
//! A fragment is created only while the segment's record places it here, and is readable only once it is *sealed*:
//! every piece is durable, was read back, and contributed to the expected hash. Reads need no record and no lease.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::Ordering::Relaxed,
};

use tidewater_proto::{
    entry::Payload,
    erasure::{Base, BaseId, BaseState, ChunkSet, FragmentDescription},
    geometry::{CHUNK_BLOCKS, CHUNK_BYTES, Extent},
    ids::{ReplicaId, SegmentId, ServerId},
    peer::Room,
    rpc::fragment_body::Kind,
};

use super::{
    TAGS,
    context::{Context, Message, layout},
    work::{Done, Permit},
};
use crate::{
    budget::Class,
    fragment::{Hash, Piece, blocks_extent, fragment_hash},
    shard::background::pace::charge,
    sharing::{Holdings, SharedBudget},
    store::{Contents, ReadError, Recovered, Tier, device::ServiceState},
};

/// Blocks that a shard reads for clients at once.
const READING_BLOCKS: SharedBudget =
    SharedBudget { common: 32 * CHUNK_BLOCKS, reserve: 8 * CHUNK_BLOCKS, modest: 32 };
/// Number of deleted ids that are remembered, so that a late request cannot create their fragments again.
const DELETED_MAX: usize = 1_024;

/// The condition of a local fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// Not sealed, or never created.
    Incomplete,
    Intact,
    /// Sealed, but some piece is corrupt. The other pieces are still served.
    Damaged,
    /// The store has abandoned the fragment, or its description is unreadable.
    Lost,
}

struct Held {
    segment: SegmentId,
    /// `None` only if the fragment is lost.
    description: Option<FragmentDescription>,
    health: Health,
    /// Until the fragment is sealed: the digest of each piece that this process has stored and read back.
    digests: BTreeMap<u32, Hash>,
}

/// A request that waits for the store or a worker.
struct Pending {
    from: ServerId,
    /// The request without its data.
    request: Message,
    task: Task,
    /// The read has failed once, and is being repeated block by block.
    is_repeated: bool,
    _permit: Option<Permit>,
}

enum Task {
    Read,
    /// Writing a piece, reading it back and hashing it.
    Put,
    Seal(Box<FragmentDescription>),
}

#[derive(Default)]
pub(super) struct Holder {
    held: BTreeMap<ReplicaId, Held>,
    /// The fragments that wait for a device, each with the state of that device.
    outages: BTreeMap<ReplicaId, ServiceState>,
    pending: BTreeMap<u64, Pending>,
    last_tag: u64,
    reading_blocks: Holdings,
    deleted: VecDeque<ReplicaId>,
    /// Segments whose record may differ from the state of the local fragments.
    pub(super) changed: BTreeSet<SegmentId>,
}

impl Holder {
    pub(super) fn recover(&mut self, contents: &Contents, found: &Recovered) {
        let id = found.replica;
        let segment = found.segment;
        let description = contents.fragment_description(id);
        let health = match description.as_ref().filter(|_| !found.damaged) {
            None => Health::Lost,
            Some(FragmentDescription { hash: None, .. }) => Health::Incomplete,
            Some(sealed) if contents.chunk_count(id) == u64::from(pieces(sealed)) => Health::Intact,
            Some(_) => Health::Damaged,
        };
        contents.set_home_tier(id, Some(Tier::Hdd));
        self.held.insert(id, Held { segment, description, health, digests: BTreeMap::new() });
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = ReplicaId> {
        self.held.keys().copied()
    }

    pub(super) fn descriptions(&self) -> impl Iterator<Item = &FragmentDescription> {
        self.held.values().filter_map(|held| held.description.as_ref())
    }

    pub(super) fn health(&self, id: ReplicaId) -> Health {
        if self.outages.get(&id) == Some(&ServiceState::Failed) {
            return Health::Lost;
        }
        self.held.get(&id).map_or(Health::Incomplete, |held| held.health)
    }

    /// Whether this process has stored a piece of an incomplete fragment.
    pub(super) fn has_piece(&self, id: ReplicaId, stripe: u32) -> bool {
        self.held.get(&id).is_some_and(|held| held.digests.contains_key(&stripe))
    }

    /// Whether exactly one request is open, and a client waits for it.
    pub(super) fn has_lone_read(&self) -> bool {
        self.pending.len() == 1 && self.reading_blocks.total() > 0
    }

    /// Forgets an id that is being deleted, whether or not it is a local fragment.
    pub(super) fn delete(&mut self, id: ReplicaId) {
        self.held.remove(&id);
        self.outages.remove(&id);
        if self.deleted.len() == DELETED_MAX {
            self.deleted.pop_front();
        }
        self.deleted.push_back(id);
    }

    /// Lets a restored record place a deleted id here again.
    pub(super) fn forget_deletions(&mut self) {
        self.deleted.clear();
    }

    /// Records the device state of a fragment that is out of service. Returns false if `id` is not a local fragment.
    pub(super) fn set_outage(&mut self, id: ReplicaId, state: Option<ServiceState>) -> bool {
        let Some(held) = self.held.get(&id) else { return false };
        let state = state.unwrap_or(ServiceState::Failed);
        if self.outages.insert(id, state) != Some(state) && state == ServiceState::Failed {
            tracing::error!(fragment = %id, segment = %held.segment, "fragment is on a failed device");
            self.changed.insert(held.segment);
        }
        true
    }

    /// Puts a fragment back in service after its device has returned.
    pub(super) fn resume(&mut self, contents: &Contents, found: &Recovered) {
        self.outages.remove(&found.replica);
        self.changed.insert(found.segment);
        contents.set_home_tier(found.replica, Some(Tier::Hdd));
    }

    /// Records that a piece is corrupt. Does nothing unless `id` is a local fragment.
    pub(super) fn damage(&mut self, context: &Context<'_>, id: ReplicaId, stripe: u32) {
        let Some(held) = self.held.get_mut(&id) else { return };
        held.digests.remove(&stripe);
        if held.health == Health::Intact {
            tracing::error!(fragment = %id, segment = %held.segment, stripe, "fragment has a corrupt piece");
            context.counters.damaged.fetch_add(1, Relaxed);
            held.health = Health::Damaged;
            self.changed.insert(held.segment);
        }
    }

    /// Checks the catalog row of a parity piece whose blocks the scrub has verified.
    pub(super) fn scrubbed(&self, context: &mut Context<'_>, id: ReplicaId, stripe: u32) {
        if self.is_parity(id) {
            let checks = context.store.contents.checks_reader(id, stripe);
            let check = move || Done::ParityScrubbed { id, stripe, has_checks: checks().is_some() };
            context.shared.workers.give(true, check);
            context.turn.notify_one();
        }
    }

    fn is_parity(&self, id: ReplicaId) -> bool {
        let description = self.held.get(&id).and_then(|held| held.description.as_ref());
        description.is_some_and(|d| d.column >= d.scheme.data)
    }

    /// Returns the fragment that a request names, unless it is of another segment, base or column.
    fn addressed(&self, request: &Message) -> Option<(&Held, &FragmentDescription)> {
        let held = self.held.get(&request.fragment())?;
        let d = held.description.as_ref()?;
        let named = (request.segment(), request.body.base, request.body.column);
        (named == (d.segment, d.base.0, d.column.into())).then_some((held, d))
    }

    pub(super) fn serve(&mut self, context: &mut Context<'_>, from: ServerId, request: &Message) {
        let outage = self.outages.get(&request.fragment());
        let reply = match request.body.kind() {
            Kind::Put | Kind::Seal if outage == Some(&ServiceState::Failed) => {
                Some(request.reply(Kind::Failed))
            }
            // Even a failed device may return, so its fragments are unavailable rather than lost.
            _ if outage.is_some() => Some(request.reply(Kind::Busy)),
            Kind::Put => self.put(context, from, request),
            Kind::Seal => self.seal(context, from, request),
            _ => self.read(context, from, request),
        };
        if let Some(reply) = reply {
            context.reply(from, reply);
        }
    }

    fn begin(
        &mut self,
        context: &Context<'_>,
        (from, request): (ServerId, &Message),
        task: Task,
        permit: Option<Permit>,
    ) -> u64 {
        self.last_tag += 1;
        let tag = TAGS + self.last_tag;
        let request = request.reply(request.body.kind());
        self.pending
            .insert(tag, Pending { from, request, task, is_repeated: false, _permit: permit });
        context.turn.notify_one();
        tag
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        from: ServerId,
        request: &Message,
    ) -> Option<Message> {
        let id = request.fragment();
        let body = &request.body;
        let is_sealed = |held: &Held| matches!(held.health, Health::Intact | Health::Damaged);
        if !self.addressed(request).is_some_and(|(held, _)| is_sealed(held)) {
            // Unless the record places the fragment here, it may have moved and the reader's record is stale.
            let is_lost = placement(context, request).is_some_and(Base::is_built);
            return Some(request.reply(if is_lost { Kind::Failed } else { Kind::Busy }));
        }
        let blocks = body.first_block..body.first_block.saturating_add(body.blocks);
        // The store would read an absent piece as zeroes.
        let extent = blocks_extent(body.stripe, blocks)
            .filter(|_| context.store.contents.holds(id, body.stripe));
        let Some(extent) = extent else { return Some(request.reply(Kind::Failed)) };
        let permit = if body.background { context.shared.budget.pieces.take() } else { None };
        let volume = request.segment().volume;
        let fits = READING_BLOCKS.admits(&self.reading_blocks, volume, body.blocks as usize);
        if permit.is_none() && (body.background || !fits) {
            return Some(request.reply(Kind::Busy));
        }
        if body.background {
            let base = context.base(request.segment(), BaseId(body.base));
            let is_repair =
                base.is_some_and(|b| b.fragments.iter().any(|f| f.replacement.is_some()));
            let class = if is_repair { Class::Repair } else { Class::Coding };
            charge(context.store.contents, context.now, class, (id, body.stripe));
        } else {
            self.reading_blocks.take(volume, body.blocks as usize);
            context.pace.serve(context.now);
        }
        let tag = self.begin(context, (from, request), Task::Read, permit);
        let aside = body.background && context.pace.has_clients(context.now);
        if let Some(found) = context.store.reader().read(id, extent, aside, tag) {
            self.read_done(context, tag, Ok(found));
        }
        None
    }

    fn put(
        &mut self,
        context: &mut Context<'_>,
        from: ServerId,
        request: &Message,
    ) -> Option<Message> {
        let id = request.fragment();
        let stripe = request.body.stripe;
        if let Err(kind) = self.open(context, request) {
            return Some(request.reply(kind));
        }
        if self.held[&id].health != Health::Incomplete || stripe >= ChunkSet::CAPACITY {
            return Some(request.reply(Kind::Failed));
        }
        if let Some(digest) = self.held[&id].digests.get(&stripe) {
            return Some(stored(request, digest));
        }
        let is_in_progress = self.pending.values().any(|other| {
            other.request.fragment() == id
                && (other.request.body.stripe == stripe || matches!(other.task, Task::Seal(_)))
        });
        let permit = context.shared.budget.pieces.take().filter(|_| !is_in_progress);
        let Some(piece) = permit.as_ref().and_then(|_| request.piece(CHUNK_BLOCKS)) else {
            return Some(request.reply(Kind::Busy));
        };
        if !context.store.contents.holds(id, stripe) {
            if context.space.room() == Room::NONE {
                return Some(request.reply(Kind::Failed));
            }
            context.space.claim(id, stripe);
        }
        // Only a new base is charged here. A rebuild has already charged its pieces to the budget before fetching them.
        if placement(context, request).is_some_and(|base| base.state == BaseState::Building) {
            charge(context.store.contents, context.now, Class::Coding, (id, stripe));
        }
        let tag = self.begin(context, (from, request), Task::Put, permit);
        let checks = self.is_parity(id).then_some(piece.checks);
        let aside = context.pace.has_clients(context.now);
        context.store.put_piece((id, stripe), (piece.image, checks), aside, tag);
        None
    }

    /// Creates the fragment that a `Put` or `Seal` names, unless it exists.
    fn open(&mut self, context: &mut Context<'_>, request: &Message) -> Result<(), Kind> {
        let id = request.fragment();
        let segment = request.segment();
        if self.held.contains_key(&id) {
            return self.addressed(request).map(drop).ok_or(Kind::Failed);
        }
        if self.deleted.contains(&id) || context.store.damaged.has_given_up(id) {
            return Err(Kind::Failed);
        }
        let column = request.body.column as usize;
        let is_wanted =
            |base: &&Base| base.state == BaseState::Building || base.fragments[column].id != id;
        // The record may still be on its way.
        let base = placement(context, request).filter(is_wanted).ok_or(Kind::Busy)?;
        let description = FragmentDescription {
            segment,
            id,
            base: base.id,
            scheme: base.scheme,
            epoch: base.epoch,
            column: column as u8,
            chunks: base.chunks,
            hash: None,
        };
        context.store.create_fragment(&description);
        let description = Some(description);
        let health = Health::Incomplete;
        self.held.insert(id, Held { segment, description, health, digests: BTreeMap::new() });
        Ok(())
    }

    fn seal(
        &mut self,
        context: &mut Context<'_>,
        from: ServerId,
        request: &Message,
    ) -> Option<Message> {
        let id = request.fragment();
        let body = &request.body;
        if let Err(kind) = self.open(context, request) {
            return Some(request.reply(kind));
        }
        if self.pending.values().any(|other| other.request.fragment() == id) {
            return Some(request.reply(Kind::Busy));
        }
        let held = self.held.get_mut(&id)?;
        let description = held.description.as_ref()?;
        let chunks =
            body.chunks.iter().copied().filter(|chunk| *chunk < ChunkSet::CAPACITY).collect();
        let mut sealed = FragmentDescription { chunks, ..description.clone() };
        if held.health == Health::Incomplete && held.digests.keys().copied().eq(0..pieces(&sealed))
        {
            sealed.hash = Some(fragment_hash(held.digests.values()));
        }
        // The expected hash is empty for a column that a metadata restore could not describe.
        let expected = body.hashes.get(body.column as usize);
        let matches = |hash: Hash| expected.is_some_and(|e| e.is_empty() || e[..] == hash);
        match held.health {
            _ if !sealed.hash.is_some_and(matches) => {}
            Health::Incomplete => {
                let task = Task::Seal(Box::new(sealed.clone()));
                let tag = self.begin(context, (from, request), task, None);
                context.store.destaging.describe_fragment(&sealed, tag);
                return None;
            }
            Health::Intact if sealed == *description => return Some(request.reply(Kind::Sealed)),
            Health::Intact | Health::Damaged | Health::Lost => {}
        }
        held.digests.clear();
        Some(request.reply(Kind::Failed))
    }

    /// Continues after a piece or a description has become durable.
    pub(super) fn written(&mut self, context: &mut Context<'_>, tag: u64) {
        let Some(Pending { request, task, .. }) = self.pending.get(&tag) else { return };
        let id = request.fragment();
        let stripe = request.body.stripe;
        // The store skips writes to a fragment whose device is out of service, so the sender must retry.
        if self.outages.contains_key(&id) {
            return self.finish(context, tag, |request| request.reply(Kind::Busy));
        }
        let held = self.held.get_mut(&id).filter(|held| held.health == Health::Incomplete);
        let Some(held) = held else { return self.finish(context, tag, |r| r.reply(Kind::Failed)) };
        if let Task::Seal(sealed) = task {
            held.description = Some((**sealed).clone());
            held.health = Health::Intact;
            held.digests.clear();
            self.changed.insert(held.segment);
            return self.finish(context, tag, |request| request.reply(Kind::Sealed));
        }
        let extent = blocks_extent(stripe, 0..CHUNK_BLOCKS as u32).expect("checked on arrival");
        let aside = context.pace.has_clients(context.now);
        context.turn.notify_one();
        if let Some(found) = context.store.reader().read(id, extent, aside, tag) {
            self.read_done(context, tag, Ok(found));
        }
    }

    pub(super) fn read_done(
        &mut self,
        context: &mut Context<'_>,
        tag: u64,
        result: Result<Payload, ReadError>,
    ) {
        let Some(Pending { request, task, is_repeated, .. }) = self.pending.get(&tag) else {
            return;
        };
        let id = request.fragment();
        let stripe = request.body.stripe;
        let is_put = matches!(task, Task::Put);
        let first = if is_put { 0 } else { request.body.first_block as usize * 8 };
        let blocks =
            request.body.first_block..request.body.first_block.saturating_add(request.body.blocks);
        match result {
            Ok(image) if *is_repeated && (0..blocks.len()).any(|block| image.is_lost(block)) => {
                self.piece_read(context, tag, None);
            }
            Ok(image) if self.is_parity(id) => {
                let wanted = first..first + image.sums.len();
                let checks = context.store.contents.checks_reader(id, stripe);
                context.shared.workers.give(is_put || request.body.background, move || {
                    let checks = checks().filter(|all| all.len() >= wanted.end);
                    let piece = checks.map(|all| Piece { image, checks: all.slice(wanted) });
                    Done::ParityRead { tag, piece }
                });
                context.turn.notify_one();
            }
            Ok(image) => self.piece_read(context, tag, Some(Piece::data(image))),
            Err(ReadError::Corrupt) => self.piece_read(context, tag, None),
            Err(error) if error.is_of_these_bytes() && is_put => {
                self.piece_read(context, tag, None);
            }
            // Retry with a lossy read, which marks bad blocks. It fails only if the whole device is unreadable, which
            // may be temporary.
            Err(error)
                if error.is_of_these_bytes() && !is_repeated && !self.outages.contains_key(&id) =>
            {
                let extent = blocks_extent(stripe, blocks).expect("checked on arrival");
                self.repeat_read(context, tag, id, extent);
            }
            Err(_) => self.finish(context, tag, |request| request.reply(Kind::Busy)),
        }
    }

    fn repeat_read(&mut self, context: &mut Context<'_>, tag: u64, id: ReplicaId, extent: Extent) {
        self.pending.entry(tag).and_modify(|pending| pending.is_repeated = true);
        context.turn.notify_one();
        if let Some(found) = context.store.reader().read_lossy(id, extent, tag) {
            self.read_done(context, tag, Ok(found));
        }
    }

    /// Continues a request with the blocks that it has read, or with `None` if they are corrupt.
    pub(super) fn piece_read(&mut self, context: &mut Context<'_>, tag: u64, piece: Option<Piece>) {
        let Some(Pending { request, task, .. }) = self.pending.get(&tag) else { return };
        let id = request.fragment();
        let stripe = request.body.stripe;
        let is_put = matches!(task, Task::Put);
        match piece {
            _ if !self.held.contains_key(&id) => {
                self.finish(context, tag, |request| request.reply(Kind::Busy));
            }
            Some(piece) if is_put => {
                let digest = move || Done::Digested { tag, digest: piece.digest() };
                context.shared.workers.give(true, digest);
                context.turn.notify_one();
            }
            Some(piece) => {
                self.finish(context, tag, |request| request.reply(Kind::Blocks).carrying(piece));
            }
            None => {
                self.damage(context, id, stripe);
                self.finish(context, tag, |request| request.reply(Kind::Failed));
            }
        }
    }

    pub(super) fn digested(&mut self, context: &mut Context<'_>, tag: u64, digest: &Hash) {
        let Some(Pending { request, .. }) = self.pending.get(&tag) else { return };
        if let Some(held) = self.held.get_mut(&request.fragment()) {
            held.digests.insert(request.body.stripe, *digest);
            context.counters.stored_bytes.fetch_add(CHUNK_BYTES, Relaxed);
        }
        self.finish(context, tag, |request| stored(request, digest));
    }

    fn finish(
        &mut self,
        context: &mut Context<'_>,
        tag: u64,
        reply: impl FnOnce(&Message) -> Message,
    ) {
        let Some(Pending { from, request, task, .. }) = self.pending.remove(&tag) else { return };
        if matches!(task, Task::Read) && !request.body.background {
            self.reading_blocks.release(request.segment().volume, request.body.blocks as usize);
        }
        context.reply(from, reply(&request));
    }
}

/// The base whose record places the requested fragment, or replacement, on this server and in that column.
fn placement<'a>(context: &Context<'a>, request: &Message) -> Option<&'a Base> {
    let base = context.base(request.segment(), BaseId(request.body.base))?;
    let fragment = base.fragments.get(request.body.column as usize)?;
    let here = context.here(request.fragment());
    (fragment.location() == here || fragment.replacement == Some(here)).then_some(base)
}

fn pieces(description: &FragmentDescription) -> u32 {
    layout(description.scheme, description.chunks.len()).pieces(description.column.into())
}

fn stored(request: &Message, digest: &Hash) -> Message {
    let mut reply = request.reply(Kind::Stored);
    reply.body.hashes.push(digest.to_vec().into());
    reply
}
