//! A shard exclusively owns a subset of the server's segments, with its own listener and journal.
//!
//! [`Shard`] is deterministic and has no thread, socket or clock of its own. A driver supplies frames,
//! commands, ticks and an [`Outlet`] per connection. `runtime` does so with tokio and sockets; the simulator
//! uses in-memory queues, a [`SimClock`](crate::SimClock) and simulated disks.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `runtime` | the shard's thread and tasks |
//! | `local` | identity, settings, clock and handshakes |
//! | `channels` | commands from and reports to the control loop |
//! | `replicas` | creating, configuring and deleting replicas |
//! | `outage` | the replicas of paused and failed devices |
//! | `activity` | timer ticks for the replicas that are not quiescent |
//! | `events` | the queue through which features reach the replicas |
//! | `effects` | executing replica effects and store completions |
//! | `admission` | journal backpressure on client writes |
//! | `destage_requests` | destage rounds that an operator or a test requests |
//! | `sharing` | holding client requests until it is their volume's turn |
//! | `capacity` | free-space accounting |
//! | `snapshots` | copy-on-write in front of the primaries of segments with snapshots |
//! | `index_cache` | which block indexes of snapshots stay in memory |
//! | `fragments` | storing, reading and rebuilding the fragments of erasure-coded data |
//! | `erasure` | reads, thaws and coding of erasure-coded chunks at their primaries |
//! | `net` | client and peer connections |
//! | `locations` | leases and locations for clients that read a local replica directly |
//! | `tiering` | chunk heat and moves between devices |
//! | `stream` | compression and deduplication of transferred chunks |
//! | `coder` | the worker that computes for `fragments` and `stream` |
//! | `verify` | the scrub, the recheck of unreadable chunks and migration verification |
//! | `background` | block repair, chunk transfer and pacing |
//! | `stats` | latency samples and usage counters |
//! | `inspect` | state access for the simulator |

mod activity;
mod admission;
mod background;
mod capacity;
mod channels;
mod coder;
mod destage_requests;
mod effects;
mod erasure;
mod events;
mod fragments;
mod index_cache;
mod inspect;
mod last_copy;
mod local;
mod locations;
mod net;
mod outage;
mod replicas;
mod runtime;
mod sharing;
mod snapshots;
mod stats;
mod stream;
#[cfg(test)]
mod tests;
mod tiering;
mod verify;

use std::{
    collections::{HashMap, VecDeque},
    io,
    rc::Rc,
    sync::Arc,
};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{CopyId, Epoch, ReplicaId, RunId, SegmentId, ServerId, Token, VolumeId},
    peer::{RepairMessage, Room},
    record::{CopyReport, SegmentRecord, ServerAddress, SetChange},
    rpc,
};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::{
    clock::Clock,
    hash::IntegerHash,
    replica::{Reason, Replica, RequestId, Time, Timing},
    store::{Ready, Recovered, ShardStore, Ticket},
};
use admission::Admission;
use background::{pace::Pace, repair::BlockRepair, transfer::Transfers};
use capacity::Space;
use channels::Reports;
use effects::Buffers;
use erasure::Erasure;
use events::{Events, ShardEvent, context};
use fragments::Fragments;
use local::Local;
use net::{clients::OpenRequests, peers::Peers};
use replicas::Replicas;
use sharing::Sharing;
use snapshots::Snapshots;
use stats::Stats;
use stream::Streams;
use tiering::Tiering;
use verify::Verifier;

pub use crate::budget::RebuildRate;
pub use background::counters::BackgroundCounters;
pub use channels::REPORTS_MAX;
pub(crate) use channels::{Commands, Full};
pub(crate) use fragments::CodingBudget;
pub use fragments::FragmentCounters;
pub use net::clients::Client;
pub use net::outlet::{Outlet, SimOutlet};
pub use net::peers::{Hearing, Lane, PeerShard};
pub use sharing::SharingCounters;
pub use stats::latency::{Latencies, Latency};
pub use stats::telemetry::ShardSample;
pub(crate) use stats::telemetry::Timings;
pub use stats::usage::{LATENCY_BOUNDS_US, OpCounts, UsageCounts, UsageTable, User};
pub(crate) use stream::StreamHub;
pub use tiering::TierSummary;
pub use verify::scrub::SCRUB_BYTES_PER_SECOND;

pub(crate) use net::access::Access;
pub use runtime::TICK;
pub(crate) use runtime::{ShardStart, start};

/// A command from the control loop to a shard.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // most commands are records
pub enum ShardCommand {
    /// A record of a segment this shard owns.
    Record(SegmentRecord),
    /// The record no longer names this server.
    Gone(SegmentId),
    /// Deletes a retired replica of a purged volume.
    Retired(SegmentId, ReplicaId),
    /// The data-plane addresses of all servers.
    Servers(Vec<ServerAddress>),
    /// Lists the shard's replicas for a metadata cluster that was restored from backup.
    TellCopies(oneshot::Sender<Vec<CopyReport>>),
    /// Lists the shard's fragments for a metadata cluster that was restored from backup.
    TellFragments(oneshot::Sender<Vec<tidewater_proto::erasure::FragmentDescription>>),
    /// Replaces the weights and SLOs of all volumes. The list must be sorted by volume.
    Shares(Arc<rpc::VolumeShares>),
    /// Replaces the tiering rules and the class boundaries. No chunk moves until the first one arrives.
    TierOrders(Arc<(rpc::TierOrders, crate::tiering::Classes)>),
    /// Summarises the shard's heat and tier moves.
    TierReport(oneshot::Sender<TierSummary>),
    /// Measures journal and read latency with probe I/O.
    Probe,
    /// Returns the activity since the last sample. The next sample includes per-volume latencies for the listed volumes.
    Sample(Vec<VolumeId>, oneshot::Sender<ShardSample>),
    /// Stops counting until the next sample.
    StopSampling,
    /// The migration verifications that this server should be running. Any other one is cancelled.
    Verify(Vec<rpc::VerifyOrder>),
    /// Replaces the forecast periods of low load, and the urgency of migrations.
    Background(rpc::BackgroundOrder),
}

/// A report from a shard to the control loop.
#[derive(Debug)]
pub enum ShardReport {
    /// A primary proposes a change to its replica set.
    Propose {
        /// The segment to reconfigure.
        segment: SegmentId,
        /// The change applies only if the segment is still in this epoch.
        epoch: Epoch,
        /// The proposed change.
        change: SetChange,
        /// The reason recorded in the audit trail.
        reason: Reason,
    },
    /// A primary is active.
    Active {
        /// The activated segment.
        segment: SegmentId,
        /// The epoch being served.
        epoch: Epoch,
        /// The fencing token that the primary has persisted.
        token: Token,
    },
    /// A retired replica has been deleted.
    Deleted {
        /// The replica's segment.
        segment: SegmentId,
        /// The deleted replica.
        replica: ReplicaId,
    },
    /// A migration verification has finished. Repeated each time its order is repeated.
    Verified(rpc::VerifyResult),
    /// A primary has committed its marker for a snapshot cut, or its version table differs from the segment's record.
    /// Repeated until the record changes.
    Snapshots(rpc::SnapshotReport),
    /// News about a base or a fragment. Repeated until the record reflects it.
    Coding(tidewater_proto::erasure::CodingReport),
    /// Storage or the shard's thread failed permanently.
    Failed,
}

/// Counters of one shard, read by the metrics endpoint.
#[derive(Debug, Default)]
pub struct ShardCounters {
    /// Client reads answered.
    pub reads: std::sync::atomic::AtomicU64,
    /// Client writes, zeroes and compares answered.
    pub writes: std::sync::atomic::AtomicU64,
    /// Client flushes answered.
    pub flushes: std::sync::atomic::AtomicU64,
    /// Client requests refused.
    pub refused: std::sync::atomic::AtomicU64,
    /// Number of replicas on the shard.
    pub replicas: std::sync::atomic::AtomicU64,
    /// Number of replicas that are primaries.
    pub primaries: std::sync::atomic::AtomicU64,
    /// Reads that found corrupt or unreadable data.
    pub rotten_reads: std::sync::atomic::AtomicU64,
    /// Blocks repaired from another replica.
    pub mended_blocks: std::sync::atomic::AtomicU64,
    /// Repairs abandoned because no replica had intact data.
    pub rotten_given_up: std::sync::atomic::AtomicU64,
    /// Bytes read by the scrub.
    pub scrubbed_bytes: std::sync::atomic::AtomicU64,
    /// Completed scrub passes over all chunks.
    pub scrub_rounds: std::sync::atomic::AtomicU64,
    /// The full size of the chunks copied to learners.
    pub copied_bytes: std::sync::atomic::AtomicU64,
    /// Bytes sent to learners, after compression and deduplication.
    pub rebuild_sent_bytes: std::sync::atomic::AtomicU64,
    /// Current rebuild rate limit, in bytes per second.
    pub rebuild_rate: std::sync::atomic::AtomicU64,
    /// Cumulative busy time of the shard's thread, in microseconds.
    pub busy_us: std::sync::atomic::AtomicU64,
    /// Bytes of writes of 64 KiB and more that went directly to a slot.
    pub large_direct_bytes: std::sync::atomic::AtomicU64,
    /// Bytes of such writes that went through the journal.
    pub large_journalled_bytes: std::sync::atomic::AtomicU64,
    /// Time during which the journal was delayed because destaging fell behind, in microseconds.
    pub paced_us: std::sync::atomic::AtomicU64,
    /// The state of background work.
    pub background: BackgroundCounters,
    /// Counters for erasure-coded data.
    pub fragments: FragmentCounters,
    /// Counters for fair sharing.
    pub sharing: SharingCounters,
    /// Request counters by program and volume, shared by all shards.
    pub usage: Arc<UsageTable>,
    /// 1 if the shard is so low on space that it takes no new chunks.
    pub low_on_space: std::sync::atomic::AtomicU64,
    pub(crate) activations: stats::activations::ActivationReport,
    pub(crate) reachability: stats::reachability::Reachability,
    pub(crate) paused: outage::PausedReport,
    pub(crate) logs: stats::logs::LogReports,
    pub(crate) unreadable: verify::unreadable::UnreadableReport,
    pub(crate) destage_requests: destage_requests::DestageRequests,
    pub(crate) direct_reads: std::sync::atomic::AtomicU64,
}

impl ShardCounters {
    /// The number of `reads` that local clients made directly from the devices.
    pub fn direct_reads(&self) -> &std::sync::atomic::AtomicU64 {
        &self.direct_reads
    }
}

/// Configuration and dependencies for [`Shard::new`].
pub struct ShardParts {
    /// Index of the shard within its server.
    pub index: usize,
    /// Id of the local server.
    pub server: ServerId,
    /// Random id that changes each time the process starts.
    pub run: RunId,
    /// Cluster id. Connections from other clusters are refused.
    pub cluster: String,
    /// Segment size in bytes.
    pub segment_bytes: u64,
    /// Replication timeouts.
    pub timing: Timing,
    /// Rate limits for sending catch-up data to learners.
    pub rebuild: RebuildRate,
    /// Scrub rate in bytes per second while clients are idle. 0 disables scrubbing.
    pub scrub: u64,
    /// Storage for the shard's replicas.
    pub store: ShardStore,
    /// Channel to the control loop.
    pub reports: mpsc::Sender<ShardReport>,
    /// Time of the last frame from each peer server.
    pub hearing: Arc<Hearing>,
    /// Latency samples for heartbeats.
    pub latencies: Arc<Latencies>,
    /// Counters exported as metrics.
    pub counters: Arc<ShardCounters>,
}

/// A replica and the shard's bookkeeping for it.
struct Owned {
    replica: Replica<Payload>,
    /// Number of records that the replica has submitted to the journal.
    persists: u64,
}

/// A journal record that is not yet durable. `count` is its number among the replica's records.
struct Journaled {
    ticket: Ticket,
    replica: ReplicaId,
    count: u64,
    bytes: u64,
    /// A client waits for the record.
    is_awaited: bool,
    volume: VolumeId,
    since: Time,
}

/// State of the shard; only its own thread touches it.
pub struct Shard {
    local: Local,
    store: ShardStore,
    replicas: Replicas,
    events: Events,
    buffers: Buffers,
    /// Journal records that are not yet durable, oldest first.
    journaled: VecDeque<Journaled>,
    /// Total payload size of `journaled`.
    journaling_bytes: u64,
    peers: Peers,
    open: OpenRequests,
    sharing: Sharing,
    admission: Admission,
    snapshots: Snapshots,
    erasure: Erasure,
    jobs: Jobs,
    pace: Pace,
    reports: Reports,
    stats: Stats,
    space: Space,
    /// The new-chunk allowance last announced to the replicas.
    announced_room: Room,
    /// A range was zeroed since the last destage round, so another round may free space.
    zeroed: bool,
    transfers: Transfers,
    streams: Streams,
    fragments: Fragments,
    repair: BlockRepair,
    tiering: Tiering,
    verifier: Verifier,
    ticks: u64,
}

/// A read of the store.
struct ReadJob {
    replica: ReplicaId,
    extent: Extent,
    purpose: Purpose,
    /// Number of leading chunks of `extent` that have been through repair and are not tried again.
    chunks_repaired: usize,
    /// Omit unrepairable blocks instead of failing the read.
    lossy: bool,
    /// One of the chunks was coded during the read, so the store may have returned zeroes.
    overtaken: bool,
}

/// The consumer of a read, which determines how its result is handled.
enum Purpose {
    /// A client's read request.
    Client(RequestId),
    /// Part of a read of coded chunks, or a chunk for a new base.
    Coded(erasure::Consumer),
    /// A compare-and-write of one block.
    Compare { id: RequestId, expect: Payload },
    /// A chunk for a learner.
    Learner {
        learner: ReplicaId,
        copy: CopyId,
        chunk: u32,
        /// Time of the first failed read of this chunk, if any.
        since: Option<Time>,
        changed: tidewater_proto::ids::Sequence,
    },
    /// A local chunk that may equal one that a primary has offered.
    Stream(stream::Loan),
    /// A read that supplies blocks for another replica's repair.
    Repair {
        /// The addressed reply, to be completed with the data.
        back: Box<RepairMessage>,
        /// Last change of the chunk when the read began.
        changed: Option<tidewater_proto::ids::Sequence>,
    },
    /// Background checksum verification.
    Scrub,
    /// A check of a chunk that block repair could not restore.
    Recheck,
    /// A migration verification request.
    Verify(Box<rpc::VerifyBody>),
    /// A latency measurement.
    Probe,
}

impl ReadJob {
    fn new(replica: ReplicaId, extent: Extent, purpose: Purpose) -> Self {
        Self { replica, extent, purpose, chunks_repaired: 0, lossy: false, overtaken: false }
    }

    /// Disables block repair for this read.
    fn once(self) -> Self {
        Self { chunks_repaired: self.extent.chunks().len(), ..self }
    }
}

/// An asynchronous store operation.
enum Job {
    /// Reading applied data.
    Read(ReadJob),
    /// Verifying and writing replacement blocks.
    Repair,
    /// Storing a chunk received from a primary.
    Taken { replica: ReplicaId, copy: CopyId, chunk: u32 },
    /// Persisting the end of a transfer.
    Ended { replica: ReplicaId, at: tidewater_proto::ids::Position },
}

/// Store operations in progress, by the tag that their completion will carry.
#[derive(Default)]
struct Jobs {
    pending: HashMap<u64, Job, IntegerHash>,
    last_tag: u64,
}

impl Jobs {
    /// Registers a job and returns its tag, which is never 0.
    fn start(&mut self, job: Job) -> u64 {
        self.last_tag += 1;
        self.pending.insert(self.last_tag, job);
        self.last_tag
    }

    fn finish(&mut self, tag: u64) -> Option<Job> {
        self.pending.remove(&tag)
    }
}

impl Shard {
    /// Creates a shard with the replicas recovered from its store. `clock` is the lease clock.
    pub fn new(mut parts: ShardParts, clock: Box<dyn Clock>, recovered: Vec<Recovered>) -> Self {
        parts.store.enable_holds();
        let ShardParts { index, cluster, server, run, timing, segment_bytes, counters, .. } = parts;
        let mut shard = Self {
            replicas: Replicas::new(clock.now()),
            space: Space::new(parts.store.accounts.account()),
            store: parts.store,
            events: Events::default(),
            buffers: Buffers::default(),
            journaled: VecDeque::new(),
            journaling_bytes: 0,
            peers: Peers::new(parts.hearing),
            open: OpenRequests::default(),
            sharing: Sharing::default(),
            admission: Admission::default(),
            snapshots: Snapshots::default(),
            erasure: Erasure::default(),
            jobs: Jobs::default(),
            pace: Pace::new(parts.rebuild),
            reports: Reports::new(parts.reports),
            stats: Stats::new(parts.latencies, &counters),
            transfers: Transfers::default(),
            streams: Streams::new(run),
            fragments: Fragments::new(run),
            repair: BlockRepair::default(),
            tiering: Tiering::default(),
            verifier: Verifier::new(parts.scrub),
            announced_room: Room::ANY,
            zeroed: false,
            ticks: 0,
            local: Local {
                index,
                cluster,
                server,
                run,
                timing,
                segment_bytes,
                clock,
                counters,
                turn: Rc::default(),
            },
        };
        for found in recovered {
            shard.recover(found);
        }
        let start = run.0 as usize % shard.replicas.owned.len().max(1);
        let before = shard.replicas.owned.keys().take(start).next_back().copied();
        shard.verifier.scrub.resume(shard.store.contents.load_scrub(index), before);
        shard.refresh_space();
        shard
    }

    /// Notified when [`end_turn`](Self::end_turn) has something to do.
    pub fn turn(&self) -> Rc<Notify> {
        Rc::clone(&self.local.turn)
    }

    /// Ends an event-loop iteration by submitting its journal records and lease messages in batches.
    pub fn end_turn(&mut self) {
        while self.with_snapshots(Snapshots::advance) {
            self.drain();
        }
        self.announce_room();
        self.drain();
        self.give_turns();
        self.fragments().advance();
        self.with_erasure(|erasure, cx| erasure.advance(cx));
        self.drain();
        self.advance_streams();
        self.with_verifier(Verifier::advance);
        self.drain();
        self.with_tiering(Tiering::promote_queued);
        self.peers.send_leases();
        let is_lone =
            self.open.len() == 1 || self.open.len() == 0 && self.fragments.has_lone_read();
        // If the only open request is a read, skip this submission: the system call that waits for the read also submits it.
        if !is_lone || self.store.journal.has_queued() {
            self.store.submit();
        }
        if is_lone {
            self.store.reads.submit();
            self.poll_store();
        }
    }

    /// Runs timers and background work. Call once per [`TICK`].
    pub fn tick(&mut self) {
        self.detect_stall();
        self.tick_replicas();
        self.snapshots.tick();
        self.with_sharing(Sharing::tick);
        self.with_erasure(Erasure::tick);
        self.drain();
        self.with_tiering(Tiering::tick);
        self.drain();
        for report in self.fragments().tick() {
            self.reports.send(ShardReport::Coding(report));
        }
        self.poll_store();
        self.end_turn();
    }

    /// Ready when [`poll_store`](Self::poll_store) has something to do.
    ///
    /// # Errors
    ///
    /// If the operating system cannot set up the notification.
    pub fn completions(&self) -> io::Result<Ready> {
        self.store.ready()
    }
}
