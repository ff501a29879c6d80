//! The metadata state and decision logic for simulators, which supply their own log, clock and network.
//!
//! Only [`SimMeta::apply`] changes the replicated state, in the order that the simulator chooses. Other
//! methods query the state, build a [`Command`] or update leader-local state.

mod clients;
mod erasure;
mod migration;
mod paths;
mod planner;
mod snapshot;
mod starvation;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, Revision, RunId, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{Durability, SegmentRecord, ServerAddress, SetChange},
};

use crate::{
    config::defaults,
    fleet::{Heartbeat, Millis, latencies::Sample, slowness::Limits},
    predictor::inline::InlinePredictor,
    schedule::{Overview, Planner, Timeouts, plan::plan, roster, snapshot::Cuts},
    state::{
        ClusterState,
        apply::{apply, segments::is_news},
        command::{
            Active, Attach, ChangeSet, Command as Entry, CreateSegment, CreateVolume, Proposal,
            RegisterServer,
        },
        outcome::{Applied, Rejected},
        rows::{AttachMode, AttachState, Device, Holder, Liveness, Tier, Topology},
    },
};

pub use self::migration::MigrationStatus;

pub mod clocks {
    //! The leader's decisions about wall clocks.

    pub use crate::health::clocks::{Reading, SteadyClock, reference};
}

/// Planner timeouts in milliseconds, as in [`MetaConfig`](crate::MetaConfig).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waits {
    /// Time without a heartbeat after which a server is declared dead.
    pub server_dead_after_ms: u64,
    /// Time allowed for a former member to return before a spare replaces it.
    pub repair_delay_ms: u64,
    /// Time allowed for a live primary to activate its epoch.
    pub activation_ms: u64,
    /// How long a server must lag its peers to be marked slow. 0 disables detection.
    pub slow_after_ms: u64,
    /// How long a slow server must be fast before the mark is cleared.
    pub slow_hold_ms: u64,
}

/// A command that may become part of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command(Entry);

/// The result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Done {
    /// A server registered.
    Server(ServerId),
    /// A volume was created or changed.
    Volume(VolumeId),
    /// A session began.
    Session(SessionId),
    /// The command succeeded and returned no id.
    Other,
}

/// The command was rejected and changed nothing.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Refused(#[from] Rejected);

/// The registration that a chunkserver sends at start-up.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The server's stored id, or `None` on its first start.
    pub server: Option<ServerId>,
    /// Identity of its data directory.
    pub store: String,
    /// Identifies this run of the server process.
    pub run: RunId,
    /// The server's listen address.
    pub address: SocketAddr,
    /// Capacity of the server's only device.
    pub capacity_bytes: u64,
}

/// The replicated state together with leader-local state.
#[derive(Debug)]
pub struct SimMeta {
    state: ClusterState,
    revision: Revision,
    overview: Overview,
    planner: Planner,
    cuts: Cuts,
    /// Created with the first interval of load.
    predictor: Option<Box<InlinePredictor>>,
    /// Incremented on each leader change.
    term: u64,
    timeouts: Timeouts,
    commit_allowance: Millis,
}

impl From<Waits> for Timeouts {
    fn from(waits: Waits) -> Self {
        Self {
            dead_after: waits.server_dead_after_ms,
            repair_delay: waits.repair_delay_ms,
            activation: waits.activation_ms,
            prefers_redundancy: false,
            slow: Limits {
                factor: defaults::slow_factor(),
                floor_us: defaults::slow_floor_us(),
                after: waits.slow_after_ms,
                hold: waits.slow_hold_ms,
            },
        }
    }
}

fn device(capacity_bytes: u64) -> Device {
    let name = "d1".to_owned();
    let used_bytes = 0;
    Device { name, tier: Tier::Nvme, capacity_bytes, used_bytes, failed: false }
}

impl Command {
    /// Registers a server. Safe to repeat.
    pub fn register(server: &Registration) -> Self {
        Self(Entry::RegisterServer(RegisterServer {
            server: server.server,
            store: server.store.clone(),
            run: server.run,
            topology: Topology { host: server.store.clone(), ..Topology::default() },
            control: server.address,
            shards: vec![server.address],
            devices: vec![device(server.capacity_bytes)],
            is_unverified: false,
        }))
    }

    /// Creates a volume with synchronous durability.
    pub fn create_volume(name: &str, size_bytes: u64, replicas: u8) -> Self {
        let name = name.to_owned();
        let durability = Durability::Sync;
        Self(Entry::CreateVolume(CreateVolume {
            name,
            size_bytes,
            replicas,
            durability,
            keys: None,
            labels: tidewater_proto::labels::Labels::new(),
        }))
    }

    /// Attaches a volume, either exclusively with takeover or shared. `request` is the client's idempotency
    /// key. A server's host has the name of its store.
    pub fn attach(volume: &str, exclusive: bool, request: String, host: String) -> Self {
        let mode = if exclusive { AttachMode::Exclusive } else { AttachMode::Shared };
        Self(Entry::Attach(Attach {
            volume: volume.to_owned(),
            mode,
            holder: Holder { host, ..Holder::default() },
            take_over: exclusive,
            take_over_own: false,
            terms: crate::state::command::Terms::default(),
            request,
            liveness: Liveness::Unmonitored,
        }))
    }

    /// Detaches a session. A forced detach raises the fencing token.
    pub fn detach(session: SessionId, force: bool) -> Self {
        Self(Entry::Detach { session, force })
    }

    /// Reports replicas that a server has deleted.
    pub fn report_deleted(server: ServerId, copies: Vec<(SegmentId, ReplicaId)>) -> Self {
        Self(Entry::ReportDeleted { server, copies })
    }
}

impl SimMeta {
    /// Creates an initialised cluster whose leader starts at `now`.
    pub fn new(cluster: &str, segment_bytes: u64, waits: Waits, now: Millis) -> Self {
        let mut meta = Self {
            state: ClusterState::default(),
            revision: Revision(0),
            overview: Overview::new(waits.server_dead_after_ms, now),
            planner: Planner::default(),
            cuts: Cuts::default(),
            predictor: None,
            term: 0,
            timeouts: Timeouts::from(waits),
            commit_allowance: 0,
        };
        let uuid = cluster.to_owned();
        meta.apply(now, &Command(Entry::init(uuid, segment_bytes))).expect("the first");
        meta
    }

    /// Simulates a leader change, discarding leader-local state.
    pub fn lead(&mut self, now: Millis) {
        self.planner = Planner::default();
        self.cuts = Cuts::default();
        self.term += 1;
        self.overview.detector.lead(self.term, now);
    }

    /// Applies `command` as the next committed log entry.
    ///
    /// # Errors
    ///
    /// Returns [`Refused`] if the command is rejected, leaving the state unchanged.
    pub fn apply(&mut self, now_ms: u64, command: &Command) -> Result<Done, Refused> {
        self.revision.0 += 1;
        let proposal = Proposal { now_ms, command: command.0.clone() };
        let applied = apply(&mut self.state, self.revision, &proposal);
        // Discard the change lists: the simulator persists no rows, and its watches compare record revisions.
        self.state.drain_changes();
        self.state.drain_touched();
        Ok(match applied? {
            Applied::Server(server) => Done::Server(server),
            Applied::Volume(volume) => Done::Volume(volume),
            Applied::Session(session) => Done::Session(session),
            Applied::Done | Applied::Id(_) | Applied::Unchanged => Done::Other,
        })
    }

    /// Counts a server's registration as a heartbeat.
    pub fn registered(&mut self, server: ServerId, run: RunId, now: Millis) {
        self.overview.detector.heard(server, now, Heartbeat { run, ..Heartbeat::default() });
    }

    /// Whether the server is marked slow and should therefore probe its journal latency.
    pub fn is_slow(&self, server: ServerId) -> bool {
        self.state.servers.get(&server).is_some_and(|row| row.slow)
    }

    /// Records a heartbeat with the server's reachable peers and observed latencies in microseconds. Returns
    /// false if the server must register first.
    pub fn heartbeat(
        &mut self,
        server: ServerId,
        (run, leaving): (RunId, bool),
        hears: BTreeSet<ServerId>,
        latencies: Vec<(ServerId, u64)>,
        now: Millis,
    ) -> bool {
        let known = self.state.servers.get(&server).is_some_and(|row| row.run == run);
        if known {
            let sample = |(subject, micros)| Sample { subject, micros, deducted_us: 0 };
            let latencies = latencies.into_iter().map(sample).collect();
            let beat = Heartbeat { run, hears, leaving, latencies, ..Heartbeat::default() };
            self.overview.detector.heard(server, now, beat);
        }
        known
    }

    /// Adds a sick disk to the server's latest heartbeat.
    pub fn report_sick_disk(&mut self, server: ServerId, now: Millis) {
        if let Some(mut beat) = self.overview.detector.beat(server).cloned() {
            beat.health.sick_disks.push(tidewater_proto::rpc::SickDisk::default());
            self.overview.detector.heard(server, now, beat);
        }
    }

    /// Adds the replicas that wait for a device to the server's latest heartbeat.
    pub fn report_paused(&mut self, server: ServerId, paused: &[ReplicaId], now: Millis) {
        if let Some(mut beat) = self.overview.detector.beat(server).cloned() {
            beat.health.paused_replicas = paused.iter().map(|replica| replica.0).collect();
            self.overview.detector.heard(server, now, beat);
        }
    }

    /// Adds the server's backpressure to its latest heartbeat.
    pub fn report_backpressure(
        &mut self,
        server: ServerId,
        backpressure: tidewater_proto::rpc::Backpressure,
        now: Millis,
    ) {
        if let Some(beat) = self.overview.detector.beat(server).cloned() {
            self.overview.detector.heard(server, now, Heartbeat { backpressure, ..beat });
        }
    }

    /// Adds the progress of the server's activating primaries to its latest heartbeat.
    pub fn report_activations(
        &mut self,
        server: ServerId,
        activations: Vec<tidewater_proto::rpc::ActivationProgress>,
        now: Millis,
    ) {
        if let Some(mut beat) = self.overview.detector.beat(server).cloned() {
            beat.health.activations = activations;
            self.overview.detector.heard(server, now, beat);
        }
    }

    /// Sets the time that the leader adds to an activation's timeout, because its commits are slow.
    pub fn set_commit_allowance(&mut self, allowance: Millis) {
        self.commit_allowance = allowance;
    }

    /// Runs the planner and returns the commands to propose.
    pub fn plan(&mut self, now: Millis) -> Vec<Command> {
        let mut timeouts = self.timeouts;
        timeouts.activation += self.commit_allowance;
        let commands =
            plan(&mut self.planner, &self.state, &mut self.overview, now, timeouts, &|_| None);
        commands.into_iter().chain(self.cuts.orphans(&self.state, now)).map(Command).collect()
    }

    /// Builds a segment's initial placement, or returns `None` if too few servers are available.
    pub fn place(&self, segment: SegmentId, now: Millis) -> Option<Command> {
        let volume = self.state.volumes.get(&segment.volume)?;
        let placed =
            roster::place_for(&self.state, &self.overview, now, volume, segment.index, false, true);
        let servers = placed.ok()?;
        Some(Command(Entry::CreateSegment(CreateSegment { segment, servers })))
    }

    /// Builds the command, if any, for a primary's request to change its replica set.
    pub fn change_set(
        &self,
        segment: SegmentId,
        expected_epoch: Epoch,
        change: SetChange,
        proposer: ServerId,
        now: Millis,
    ) -> Option<Command> {
        let record = self.state.segment(segment)?;
        let change = match change {
            SetChange::Remove { replica } => {
                roster::judge(&self.state, &self.overview, now, record, replica)?
            }
            other => other,
        };
        Some(Command(Entry::ChangeSet(ChangeSet {
            segment,
            expected_epoch,
            change,
            proposer: Some(proposer),
            actor: String::new(),
            reason: String::new(),
        })))
    }

    /// Builds a handover to `to`. Returns `None` if that server is not a member or is already the primary.
    pub fn move_primary(&self, segment: SegmentId, to: ServerId) -> Option<Command> {
        let record = self.state.segment(segment)?;
        let member = record.members.iter().find(|m| m.server == to)?;
        (member.replica != record.primary).then(|| {
            let change = SetChange::Handover { to: member.replica };
            Command(Entry::ChangeSet(ChangeSet::of(record, change, "operator", "")))
        })
    }

    /// Builds a primary's activation report, or returns `None` if it is stale or already recorded.
    pub fn report_active(
        &self,
        server: ServerId,
        segment: SegmentId,
        epoch: Epoch,
        token: Token,
    ) -> Option<Command> {
        let report = Active { segment, epoch, token };
        let news = is_news(self.state.segment(segment)?, server, &report);
        news.then(|| Command(Entry::ReportActive { server, reports: vec![report] }))
    }

    /// A segment's record.
    pub fn record(&self, segment: SegmentId) -> Option<&Arc<SegmentRecord>> {
        self.state.segment(segment)
    }

    /// The records of a volume.
    pub fn records(&self, volume: VolumeId) -> impl Iterator<Item = &Arc<SegmentRecord>> {
        self.state.segments_of(volume, 0)
    }

    /// An attachment's token and whether every primary has acknowledged it, or `None` after detach.
    pub fn attachment(&self, session: SessionId) -> Option<(Token, bool)> {
        let row = self.state.attachments.get(&session)?;
        Some((row.token, row.state == AttachState::Ready))
    }

    /// Where the servers listen.
    pub fn addresses(&self) -> Vec<ServerAddress> {
        self.state.servers.iter().map(|(_, row)| row.address.clone()).collect()
    }

    /// Whether every segment is active and fully replicated with no surplus replicas, and no attach is
    /// pending.
    pub fn is_settled(&self) -> bool {
        self.state.index.unsettled.is_empty() && self.state.index.fencing.is_empty()
    }
}
