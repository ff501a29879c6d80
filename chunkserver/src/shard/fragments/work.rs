//! The threads that encode, decode and hash pieces, and the memory budget that a server's shards share.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use tidewater_proto::erasure::BaseId;
use tokio::sync::Notify;

use crate::{
    fragment::{Hash, Layout, Piece, codec},
    store::{
        Execution,
        executor::{Inbox, Worker, WorkerPool},
    },
};

/// Pieces, of 1 MiB each, that a server holds at most for its one build, for its one rebuild, and for storing and
/// background reading on behalf of any server. They add up to 64 MiB.
pub(super) const BUILD_PIECES: usize = 18;
pub(super) const REBUILD_PIECES: usize = 26;
const SERVED_PIECES: usize = 20;
/// Threads per shard for builds and rebuilds.
const BACKGROUND_THREADS: usize = 2;

/// A counting semaphore that never waits.
#[derive(Clone, Debug)]
pub(super) struct Limit(Arc<AtomicUsize>);

/// One unit of a [`Limit`], returned on drop.
#[derive(Debug)]
pub(super) struct Permit(Limit);

impl Limit {
    fn new(units: usize) -> Self {
        Self(Arc::new(units.into()))
    }

    pub(super) fn take(&self) -> Option<Permit> {
        let taken = self.0.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        taken.ok().map(|_| Permit(self.clone()))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.fetch_add(1, Relaxed);
    }
}

/// The limits on a server's background work with fragments. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CodingBudget {
    pub(super) builds: Limit,
    pub(super) rebuilds: Limit,
    pub(super) pieces: Limit,
}

impl Default for CodingBudget {
    fn default() -> Self {
        Self { builds: Limit::new(1), rebuilds: Limit::new(1), pieces: Limit::new(SERVED_PIECES) }
    }
}

pub(super) enum Job {
    Encode { base: BaseId, stripe: u32, layout: Layout, data: Vec<Piece> },
    Decode { fetch: u64, layout: Layout, column: usize, from: Vec<(usize, Piece)> },
    Digest { tag: u64, piece: Piece },
}

pub(super) enum Done {
    /// Every piece of the stripe with its digest, by column.
    Encoded {
        base: BaseId,
        stripe: u32,
        pieces: Vec<(Piece, Hash)>,
    },
    Decoded {
        fetch: u64,
        piece: Option<Piece>,
    },
    Digested {
        tag: u64,
        digest: Hash,
    },
}

struct Coder {
    jobs: VecDeque<Job>,
    is_background: bool,
}

impl Coder {
    fn new(is_background: bool) -> Self {
        Self { jobs: VecDeque::new(), is_background }
    }
}

impl Worker for Coder {
    type Job = Job;
    type Report = Done;

    fn is_background(&self) -> bool {
        self.is_background
    }

    fn take(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    fn step(&mut self) -> Option<Done> {
        Some(match self.jobs.pop_front()? {
            Job::Encode { base, stripe, layout, data } => {
                let parity = codec::encode(layout, &data);
                let with_digest = |piece: Piece| (piece.clone(), piece.digest());
                let pieces = data.into_iter().chain(parity).map(with_digest).collect();
                Done::Encoded { base, stripe, pieces }
            }
            Job::Decode { fetch, layout, column, from } => {
                Done::Decoded { fetch, piece: codec::decode(layout, column, &from) }
            }
            Job::Digest { tag, piece } => Done::Digested { tag, digest: piece.digest() },
        })
    }
}

/// A shard's worker pools. Client reads have their own, so that they never queue behind a stripe.
pub(super) struct Workers {
    foreground: WorkerPool<Coder>,
    background: WorkerPool<Coder>,
    inbox: Arc<Inbox<Done>>,
    unfinished: usize,
}

impl Workers {
    /// Creates pools that work on the caller's thread, deterministically.
    pub(super) fn inline() -> Self {
        let pool = || WorkerPool::Inline(Coder::new(false));
        Self { foreground: pool(), background: pool(), inbox: Inbox::new(), unfinished: 0 }
    }

    /// Moves the work to threads. The result is notified whenever a job finishes.
    pub(super) fn start_threads(&mut self) -> io::Result<Arc<Notify>> {
        let coders = (0..BACKGROUND_THREADS).map(|_| Coder::new(true)).collect();
        self.background = WorkerPool::start(Execution::Threads, "encode", coders, &self.inbox)?;
        let decoder = vec![Coder::new(false)];
        self.foreground = WorkerPool::start(Execution::Threads, "decode", decoder, &self.inbox)?;
        Ok(self.inbox.notifier())
    }

    pub(super) fn give(&mut self, job: Job, background: bool) {
        self.unfinished += 1;
        let pool = if background { &mut self.background } else { &mut self.foreground };
        pool.give(job);
    }

    pub(super) fn finished(&mut self) -> VecDeque<Done> {
        if self.unfinished == 0 {
            return VecDeque::new();
        }
        self.foreground.turn(&self.inbox);
        self.background.turn(&self.inbox);
        let done = self.inbox.drain();
        self.unfinished -= done.len();
        done
    }
}
