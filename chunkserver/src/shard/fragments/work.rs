//! The threads that encode, decode and hash pieces and read their checks, and the memory budget that a server's shards
//! share.

use std::{collections::VecDeque, io, sync::Arc};

use tidewater_proto::{erasure::BaseId, ids::ReplicaId};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    fragment::{Hash, Piece},
    shard::coder::Coder,
    store::{
        Execution,
        executor::{Inbox, WorkerPool},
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
pub(super) struct Limit(Arc<Semaphore>);

/// One unit of a [`Limit`], returned on drop.
pub(super) type Permit = OwnedSemaphorePermit;

impl Limit {
    fn new(units: usize) -> Self {
        Self(Arc::new(Semaphore::new(units)))
    }

    pub(super) fn take(&self) -> Option<Permit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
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
    /// Blocks of a parity piece with their checks, or `None` if the catalog lacks those.
    ParityRead {
        tag: u64,
        piece: Option<Piece>,
    },
    /// The scrub has looked for the checks of a parity piece.
    ParityScrubbed {
        id: ReplicaId,
        stripe: u32,
        has_checks: bool,
    },
}

/// A shard's worker pools. Client reads have their own, so that they never queue behind a stripe.
pub(super) struct Workers {
    foreground: WorkerPool<Coder<Done>>,
    background: WorkerPool<Coder<Done>>,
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

    pub(super) fn give(&mut self, background: bool, job: impl FnOnce() -> Done + Send + 'static) {
        self.unfinished += 1;
        let pool = if background { &mut self.background } else { &mut self.foreground };
        pool.give(Box::new(job));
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
