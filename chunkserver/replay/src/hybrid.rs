//! Drives the production policy with pieces, as a server with default memory does, and stands in for the store that holds them.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidewater_chunkserver::tiering::{
    CHUNK_PIECES, PIECE_SLOTS_DEFAULT, PieceCache, PieceId, Run, Source,
};

use super::{Contender, FastTier, Production, Request, Served};

/// The store's record of a piece, against which the policy's decisions are checked.
struct Stored {
    /// The time from which the piece serves hits.
    ready: Duration,
    is_unused: bool,
}

pub(super) struct Hybrid<'a> {
    production: Production<'a>,
    stored: BTreeMap<PieceId, Stored>,
    /// Loads in flight, with the times at which they end.
    loading: VecDeque<(Duration, Run)>,
    /// Pieces that were dropped before any read.
    wasted: u64,
}

impl<'a> Hybrid<'a> {
    pub(super) fn new(mut production: Production<'a>, capacity: usize) -> Self {
        production.policy.enable_pieces(PIECE_SLOTS_DEFAULT.min(capacity as u64));
        Self { production, stored: BTreeMap::new(), loading: VecDeque::new(), wasted: 0 }
    }

    fn pieces(&mut self) -> &mut PieceCache {
        self.production.policy.pieces.as_mut().expect("pieces are enabled")
    }

    fn store(&mut self, run: &Run, ready: Duration) {
        for id in run.ids() {
            let stored = self.stored.entry(id).or_insert(Stored { ready, is_unused: true });
            stored.ready = stored.ready.min(ready);
        }
    }

    /// Reports the pieces of a run that are ready. The others have been dropped since the run began.
    fn report(&mut self, run: &Run, now: Duration) {
        for id in run.ids() {
            if self.stored.get(&id).is_some_and(|stored| stored.ready <= now) {
                self.pieces().loaded(id);
            }
        }
    }

    fn read(&mut self, run: &Run, now: Duration) {
        for id in run.ids() {
            let stored = self.stored.get_mut(&id).filter(|stored| stored.ready <= now);
            stored.expect("the policy reads only pieces that are ready").is_unused = false;
        }
    }

    fn free_dropped(&mut self, tier: &mut FastTier<'_>) {
        for id in self.pieces().take_dropped() {
            if self.stored.remove(&id).is_some_and(|stored| stored.is_unused) {
                self.wasted += 1;
                // The score counts chunks.
                tier.wasted += u64::from(self.wasted.is_multiple_of(CHUNK_PIECES.into()));
            }
        }
        assert!(
            self.stored.len() <= tier.free * CHUNK_PIECES as usize,
            "pieces overfilled the fast tier"
        );
    }
}

impl Contender for Hybrid<'_> {
    fn serve(&mut self, request: &Request, chunks: &[usize], tier: &mut FastTier<'_>) -> Served {
        let now = request.time();
        while let Some((_, run)) = self.loading.pop_front_if(|(end, _)| *end <= now) {
            self.report(&run, now);
        }
        let mut routes = Vec::with_capacity(chunks.len());
        self.production.record(request, tier, |access, id, source| {
            routes.push((Run::of_access(access, id), source));
        });
        assert_eq!(routes.len(), chunks.len(), "the policy skipped a chunk");
        let mut served = Served { parts: chunks.len(), fast: 0, done: now };
        for ((&chunk, part), (touched, source)) in chunks.iter().zip(request.parts()).zip(&routes) {
            match source {
                Source::Chunk => tier.serve_part(request, chunk, part, &mut served),
                Source::Pieces => {
                    served.fast += 1;
                    self.read(touched, now);
                }
                Source::Fill(run) => {
                    let (at, bytes) = run.extent();
                    served.done = tier.copy(now, at, bytes);
                    // The next request starts only after this one, and so after the fill.
                    self.store(run, now);
                    self.report(run, now);
                    self.read(touched, now);
                }
            }
        }
        self.free_dropped(tier);
        if !request.is_read {
            let mut written = routes.iter().flat_map(|(touched, _)| touched.ids());
            assert!(written.all(|id| !self.stored.contains_key(&id)), "a piece outlived a write");
        }
        served
    }

    /// The policy has already seen the request, to choose its sources.
    fn observe(&mut self, _: &Request, _: &[usize], _: &mut FastTier<'_>) {}

    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>) {
        let free = tier.free;
        self.production.act(now, tier);
        if tier.free != free {
            self.production.update(now, tier);
        }
        self.free_dropped(tier);
        if self.pieces().next_loaded_chunk().is_some()
            && tier.arm.free_at <= now
            && tier.allows_move(now)
            && let Some(run) = self.production.policy.next_load(now)
        {
            let (at, bytes) = run.extent();
            let ready = tier.load(now, at, bytes);
            self.store(&run, ready);
            self.loading.push_back((ready, run));
            self.free_dropped(tier);
        }
    }
}
