//! Sends chunk images compressed, deduplicated, and without the blocks that are zeroes or that the receiver has.
//!
//! This layer sits between the replicas and their connections. The sender holds back a chunk message, and every
//! later message of its transfer, until the receiver has staged the image in memory, either from its own store or
//! from a packed copy. The messages then follow in their original order, so a replica sees exactly what it would
//! see without this layer (INV-STREAM). Whenever staging fails, the image is sent as it is.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod codec;
mod hub;
mod receiver;
mod sender;

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tidewater_proto::{
    entry::Payload,
    ids::{CopyId, ReplicaId, RunId, Sequence},
    peer::{PeerMessage, ToPrimary, Wire},
    rpc::{self, stream_body::Kind},
};
use tokio::sync::Notify;

pub(crate) use self::hub::StreamHub;
pub(super) use self::receiver::{Loan, Received};
use self::{
    codec::{Hash, Survey},
    hub::Location,
    receiver::{Key, Receiver},
    sender::Sender,
};
use super::{Events, Local, Peers, Replicas, Shard, coder::Coder, context};
use crate::store::{
    Contents, Execution,
    executor::{Inbox, WorkerPool},
};

/// Threads per shard that hash, compress and decompress.
const THREADS: usize = 2;
/// While this many jobs are unfinished, the shard neither offers nor stages further images.
const JOBS_MAX: usize = 256;

/// A finished job, or a message from a shard of the same server.
pub(super) enum Report {
    Surveyed {
        id: u64,
        survey: Survey,
    },
    Packed {
        id: u64,
        packed: rpc::PackedImage,
    },
    /// `image` is present only if it has the offered hash. Otherwise the sender is answered with `failure`.
    Checked {
        key: Key,
        image: Option<Payload>,
        failure: Kind,
    },
    /// Asks this shard to read one of its chunks.
    Borrow {
        loan: Loan,
        location: Location,
    },
    Lent {
        key: Key,
        image: Option<Payload>,
    },
}

/// A shard's worker pool and its place in the server's hub.
struct Workers {
    pool: WorkerPool<Coder<Report>>,
    unfinished: usize,
    hub: Arc<StreamHub>,
    shard: u32,
}

impl Workers {
    fn inbox(&self, shard: u32) -> &Arc<Inbox<Report>> {
        &self.hub.inboxes[shard as usize]
    }

    fn is_full(&self) -> bool {
        self.unfinished >= JOBS_MAX
    }

    fn give(&mut self, job: impl FnOnce() -> Report + Send + 'static) {
        self.unfinished += 1;
        self.pool.give(Box::new(job));
    }

    fn reports(&mut self) -> VecDeque<Report> {
        let inbox = &self.hub.inboxes[self.shard as usize];
        self.pool.turn(inbox);
        let reports = inbox.drain();
        let is_job = |r: &&Report| !matches!(r, Report::Borrow { .. } | Report::Lent { .. });
        self.unfinished -= reports.iter().filter(is_job).count();
        reports
    }

    fn remember(&self, hash: &Hash, replica: ReplicaId, chunk: u32) {
        self.hub.remember(hash, Location { shard: self.shard, chunk, replica });
    }
}

/// A shard's outgoing and incoming streams.
pub(super) struct Streams {
    workers: Workers,
    pub(super) sender: Sender,
    receiver: Receiver,
}

context!(with_streams(streams: Streams) {
    local: &'a Local,
    replicas: &'a Replicas,
    peers: &'a Peers,
    events: &'a mut Events,
} store {
    contents: &'a Contents,
});

impl Context<'_> {
    /// Makes an empty learner ask for a transfer even if the log still has every entry, because entries are
    /// neither compressed nor deduplicated. The primary reacts as it would once the log has been trimmed.
    pub(super) fn prefer_stream(&self, wire: Wire) -> Wire {
        let copy = match wire.message {
            PeerMessage::Answer(ToPrimary::Mismatch { last, commit: Sequence(0), copy })
                if last.sequence == Sequence(0) =>
            {
                copy
            }
            // A new learner's report of its free space may arrive before it has seen the primary's first probe.
            PeerMessage::Answer(ToPrimary::Appended {
                received: Sequence(0),
                room,
                filling: None,
                ..
            }) if !room.is_low() => CopyId::NONE,
            _ => return wire,
        };
        // A slow server is not sent transfers, but may follow the log.
        let record = self.replicas.records.get(&wire.segment);
        let is_eligible = record.is_some_and(|r| r.joining().any(|m| m.replica == wire.from));
        if !is_eligible || self.contents.stored_chunks(wire.to).is_empty() {
            return wire;
        }
        let ask = ToPrimary::CopyAsk { have: Sequence(0), lacks: Vec::new(), copy, behind: None };
        Wire { message: ask.into(), ..wire }
    }
}

impl Streams {
    /// Creates streams that do all work on the caller's thread, deterministically.
    pub(super) fn new(run: RunId) -> Self {
        let pool = WorkerPool::Inline(Coder::new(true));
        let workers = Workers { pool, unfinished: 0, hub: StreamHub::new(1), shard: 0 };
        Self { workers, sender: Sender::new(run), receiver: Receiver::default() }
    }

    /// Moves the work to threads and joins the hub that the server's shards share. Must be called before any transfer
    /// starts. The returned `Notify` fires when [`Shard::advance_streams`] has work to do.
    pub(super) fn start_threads(
        &mut self,
        hub: Arc<StreamHub>,
        shard: usize,
    ) -> io::Result<Arc<Notify>> {
        let inbox = Arc::clone(&hub.inboxes[shard]);
        let coders = (0..THREADS).map(|_| Coder::new(true)).collect();
        let pool = WorkerPool::start(Execution::Threads, "stream", coders, &inbox)?;
        self.workers = Workers { pool, unfinished: 0, hub, shard: shard as u32 };
        Ok(inbox.notifier())
    }

    /// Handles finished jobs, or expired waits if no job has finished. Returns true in the first case: the caller must
    /// call again, because the reads that those jobs start may finish more jobs.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let reports = self.workers.reports();
        let has_reports = !reports.is_empty();
        for report in reports {
            self.handle(cx, report);
        }
        if !has_reports && (!self.sender.is_idle() || !self.receiver.is_idle()) {
            let now = cx.local.now();
            self.sender.release(now);
            self.receiver.expire(now);
        }
        has_reports
    }

    fn handle(&mut self, cx: &mut Context<'_>, report: Report) {
        let now = cx.local.now();
        let Self { workers, sender, .. } = &mut *self;
        match report {
            Report::Surveyed { id, survey } => sender.surveyed(workers, now, id, survey),
            Report::Packed { id, packed } => sender.packed(now, id, packed),
            Report::Checked { key, image, failure } => self.stage(cx, key, image, failure),
            Report::Borrow { loan, location } => self.read_for_loan(cx, loan, location),
            Report::Lent { key, image } => self.check_local(cx, key, image),
        }
    }
}

impl Shard {
    /// Handles the finished jobs and expired waits of the streams.
    pub(super) fn advance_streams(&mut self) {
        while self.with_streams(Streams::advance) {
            self.drain();
        }
        self.local.counters.rebuild_sent_bytes.store(self.streams.sender.sent_bytes(), Relaxed);
    }
}
