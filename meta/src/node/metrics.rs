//! Monitoring metrics of a meta node.

use std::{collections::BTreeSet, time::Duration};

use openraft::Instant as _;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use crate::{
    consensus::Consensus,
    fleet::Liveness,
    leader::failover::Failover,
    raft::Metrics,
    reports::Fleet,
    schedule::{Overview, erasure::status},
    state::inventory::Role,
    telemetry::Telemetry,
};

/// A snapshot of a node's metrics. Only the leader reports chunkserver liveness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetaMetrics {
    /// Raft term.
    pub term: u64,
    /// Index of the last entry that is known to be committed.
    pub committed: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Id of the current leader, if known.
    pub leader: Option<u64>,
    /// Whether this node is the leader and is in contact with a quorum.
    pub is_leader: bool,
    /// Whether this node has just heard from the leader, which is another node.
    pub follows_leader: bool,
    /// Whether this node is the leader of its term, but has lost its quorum.
    pub lacks_quorum: bool,
    /// The automatic failovers of each supervised program.
    pub program_failovers: Vec<(String, u64)>,
    /// The sessions of each iSCSI target. Empty unless this node is the leader.
    pub iscsi_sessions: Vec<(String, usize)>,
    /// Last log index included in the current snapshot.
    pub snapshot: u64,
    /// Registered chunkservers.
    pub servers: u64,
    /// Chunkservers with a recent heartbeat. `None` unless this node is the leader.
    pub servers_alive: Option<u64>,
    /// Volumes outside the trash.
    pub volumes: u64,
    /// Volumes in the trash.
    pub volumes_trashed: u64,
    /// Open attachments across all volumes.
    pub attachments: u64,
    /// Placed segments.
    pub segments: u64,
    /// Segments with fewer members than their replication factor.
    pub segments_degraded: u64,
    /// Segments with blocked I/O: the primary has not activated the current epoch and token, or (known only
    /// on the leader) a required member is dead.
    pub segments_inactive: u64,
    /// Replicas that are catching up to become members.
    pub learners: u64,
    /// Replicas of purged segments that are yet to be deleted.
    pub copies_retired: u64,
    /// Erasure-coded bases.
    pub bases: u64,
    /// Built bases with a damaged fragment, or (known only on the leader) a fragment on a dead server.
    pub bases_degraded: u64,
    /// Degraded bases that have too few fragments to be read.
    pub bases_unreadable: u64,
    /// Space that the fragments of all built bases take.
    pub fragment_bytes: u64,
}

impl MetaMetrics {
    /// Adds the figures that only a scrape needs.
    pub(crate) fn with_iscsi(mut self, consensus: &Consensus, failover: &Failover) -> Self {
        if self.is_leader {
            let state = &consensus.view().state;
            self.iscsi_sessions = failover.iscsi_sessions(state, self.term, consensus.now());
        }
        self
    }

    pub(crate) fn of(consensus: &Consensus, fleet: &Fleet) -> Self {
        let raft = consensus.metrics();
        let is_leader = leads(consensus, &raft);
        let now = consensus.now();
        let view = consensus.view();
        let state = &view.state;
        let overview = is_leader.then(|| fleet.overview());
        let alive = |overview: &Overview| {
            let judged = state.servers.iter().map(|(&id, _)| overview.detector.judge(id, now));
            judged.filter(|liveness| *liveness == Liveness::Alive).count() as u64
        };
        let waiting = |overview: &Overview| {
            let dead =
                |server| matches!(overview.detector.judge(server, now), Liveness::Dead { .. });
            let dead: BTreeSet<_> =
                state.servers.iter().map(|(&id, _)| id).filter(|&id| dead(id)).collect();
            let segments = dead.iter().flat_map(|&server| state.index.on_server(server));
            let records = segments.filter_map(|segment| state.segment(segment));
            let blocked =
                records.filter(|record| record.awaited(|id| dead.contains(&id)).is_some());
            blocked.map(|record| record.segment).collect::<BTreeSet<_>>()
        };
        let mut waiting: BTreeSet<_> = overview.as_deref().map(waiting).unwrap_or_default();
        let unsettled = || state.index.unsettled.iter().filter_map(|&s| state.segment(s));
        waiting.extend(unsettled().filter(|r| !r.is_active()).map(|r| r.segment));
        let failovers =
            |name: &String| (name.clone(), state.failover.totals.get(name).copied().unwrap_or(0));
        let trashed = state.index.trashed.len();
        let is_up = |id| overview.as_ref().is_none_or(|d| !d.detector.judge(id, now).is_dead());
        let (bases_degraded, bases_unreadable) = status::count_degraded(state, is_up);
        Self {
            term: raft.current_term,
            committed: raft.cluster_committed.as_ref().map_or(0, |id| id.index),
            applied: view.revision().0,
            leader: raft.current_leader,
            is_leader,
            follows_leader: raft
                .current_leader
                .is_some_and(|id| id != consensus.id && consensus.peers.links.hears(id)),
            lacks_quorum: raft.state.is_leader() && !is_leader,
            program_failovers: state.failover.programs.keys().map(failovers).collect(),
            iscsi_sessions: Vec::new(),
            snapshot: raft.snapshot.map_or(0, |log_id| log_id.index),
            servers: state.servers.len() as u64,
            servers_alive: overview.as_deref().map(alive),
            volumes: (state.volumes.len() - trashed) as u64,
            volumes_trashed: trashed as u64,
            attachments: state.attachments.len() as u64,
            segments: state.segment_count() as u64,
            segments_degraded: unsettled()
                .filter(|r| r.members.len() < usize::from(r.replicas))
                .count() as u64,
            segments_inactive: waiting.len() as u64,
            learners: unsettled().map(|r| r.joining().count() as u64).sum(),
            copies_retired: state.retired.len() as u64,
            bases: state.index.erasure.bases,
            bases_degraded,
            bases_unreadable,
            fragment_bytes: state.index.erasure.pieces * CHUNK_BYTES,
        }
    }
}

/// A process whose metrics Prometheus can scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrapeTarget {
    /// `host:port`.
    pub address: String,
    /// `meta`, `chunkserver` or `gateway`.
    pub role: &'static str,
    /// The name of the process's host, if known.
    pub host: String,
}

pub(super) fn scrape_targets(consensus: &Consensus) -> Vec<ScrapeTarget> {
    let state = &consensus.view().state;
    let targets = state.monitoring.inventory.processes.values().filter_map(|entry| {
        let role = match entry.role {
            Role::Meta => "meta",
            Role::Chunkserver => "chunkserver",
            Role::Gateway => "gateway",
        };
        Some(ScrapeTarget { address: entry.metrics.clone()?, role, host: entry.host.clone() })
    });
    targets.collect()
}

/// The name, limits and throttled time of each limited volume.
pub(super) fn limited_volumes(
    consensus: &Consensus,
    telemetry: &Telemetry,
) -> Vec<(String, rpc::VolumeLimits, rpc::Throttling)> {
    let state = &consensus.view().state;
    let limited = state.policies.limits.rows.iter().filter_map(|(&id, &limits)| {
        let volume = state.volumes.get(&id).filter(|volume| volume.trashed.is_none())?;
        Some((volume.name.clone(), limits.into(), telemetry.throttling(state, id)?))
    });
    limited.collect()
}

/// Whether this node is the leader with a quorum. openraft leaders do not step down after losing their
/// quorum.
pub(super) fn leads(consensus: &Consensus, raft: &Metrics) -> bool {
    let voters = raft.membership_config.membership().voter_ids().count();
    let silence = Duration::from_millis(consensus.raft.config().election_timeout_max) * 2;
    let is_heard = raft.last_quorum_acked.is_some_and(|at| at.elapsed() < silence);
    raft.state.is_leader() && (voters == 1 || is_heard)
}
