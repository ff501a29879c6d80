#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The replicated state: a function of the log (INV-META). [`apply`](apply::apply) is the only
//! thing that changes it.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod clients;
pub(crate) mod command;
pub(crate) mod decision;
pub(crate) mod domains;
pub(crate) mod erasure;
pub(crate) mod failover;
pub(crate) mod handover;
pub(crate) mod hosts;
pub(crate) mod index;
pub(crate) mod inventory;
pub(crate) mod job;
pub(crate) mod join;
pub(crate) mod keys;
pub(crate) mod labels;
pub(crate) mod layout;
mod levels;
pub(crate) mod limits;
pub(crate) mod live;
pub(crate) mod migration;
pub(crate) mod named;
pub(crate) mod outcome;
pub(crate) mod precondition;
pub(crate) mod predict;
pub(crate) mod protection;
pub(crate) mod quota;
pub(crate) mod revocations;
pub(crate) mod rows;
pub(crate) mod settings;
pub(crate) mod size;
pub(crate) mod slo;
pub(crate) mod snapshot;
pub(crate) mod standby;
pub(crate) mod table;
pub(crate) mod tiering;
pub(crate) mod trail;
pub(crate) mod webhooks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    feature_level,
    ids::{ReplicaId, SegmentId, ServerId, SessionId, VolumeId},
    record::SegmentRecord,
};

use self::{
    index::Index,
    outcome::Rejected,
    rows::{
        AttachState, AttachmentRow, ClusterRow, Counters, EventRow, LevelRow, ProgramRow,
        ReplicaRow, RestoreRow, RetiredRow, ServerRow, VolumeRow,
    },
    table::{Change, RetiredKey, Single, Table, features, tables},
};

const SERVERS: u8 = 3;
const VOLUMES: u8 = 4;
const SEGMENTS: u8 = 5;
const RETIRED: u8 = 6;
const ATTACHMENTS: u8 = 7;
const PROGRAMS: u8 = 8;
const EVENTS: u8 = 9;

/// Segments changed by a command, each with the servers in its record before or after the change.
pub(crate) type Touched = BTreeMap<SegmentId, BTreeSet<ServerId>>;

tables! {
    Header;
    cluster: Single => ClusterRow = 1,
    counters: Single => Counters = 2,
    /// Empty at level 0. A separate table, so that the first release refuses to open an upgraded state.
    level: Single => LevelRow = 12,
    /// Repeats the level from level 2 on. A level-1 release accepts any value in `level` and would then apply
    /// commands differently from its peers, but it refuses a table that it does not know.
    level_guard: Single => u32 = 19,
}

tables! {
    Recovery;
    /// Restore progress. Empty unless a restore is collecting reports.
    restore: Single => RestoreRow = 10,
    copies: ReplicaId => ReplicaRow = 11,
}

features! {
    /// Which machines may join, which certificates are revoked, and which keys open a volume.
    Security {
        join: join::Tables,
        revocations: revocations::Tables,
        certificates: certificates::Tables,
        keys: keys::Tables
    }
}

features! {
    /// What operators require of volumes and programs.
    Policies {
        labels: labels::Tables,
        layout: layout::Tables,
        limits: limits::Tables,
        quotas: quota::Tables,
        slo: slo::Tables,
        backups: backup::Tables,
        protection: protection::Tables,
        standbys: standby::Tables,
        tiering: tiering::Tables,
        restored: settings::Tables,
    }
}

features! {
    /// How operators learn about problems.
    Monitoring { webhooks: webhooks::Tables, inventory: inventory::Tables, trail: trail::Tables }
}

/// The result of applying the committed Raft log.
#[derive(Clone, Debug)]
pub(crate) struct ClusterState {
    pub(crate) servers: Table<ServerId, ServerRow>,
    pub(crate) volumes: Table<VolumeId, VolumeRow>,
    /// Private so that every change goes through methods that maintain the index.
    segments: Table<SegmentId, Arc<SegmentRecord>>,
    pub(crate) retired: Table<RetiredKey, RetiredRow>,
    pub(crate) attachments: Table<SessionId, AttachmentRow>,
    pub(crate) programs: Table<String, ProgramRow>,
    pub(crate) events: Table<u64, EventRow>,
    pub(crate) header: Header,
    pub(crate) recovery: Recovery,
    pub(crate) security: Security,
    pub(crate) policies: Policies,
    pub(crate) monitoring: Monitoring,
    pub(crate) hosts: hosts::Tables,
    pub(crate) clients: clients::Tables,
    pub(crate) jobs: job::Tables,
    pub(crate) migrations: migration::Tables,
    pub(crate) snapshots: snapshot::Tables,
    pub(crate) predict: predict::Tables,
    pub(crate) erasure: erasure::Tables,
    pub(crate) failover: failover::Tables,
    pub(crate) index: Index,
    touched: Touched,
    hash: u64,
}

/// A stored row that this version cannot decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed row with key {key:02x?}")]
pub(crate) struct BadRow {
    /// Key as stored.
    pub(crate) key: Vec<u8>,
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            servers: Table::new(SERVERS),
            volumes: Table::new(VOLUMES),
            segments: Table::new(SEGMENTS),
            retired: Table::new(RETIRED),
            attachments: Table::new(ATTACHMENTS),
            programs: Table::new(PROGRAMS),
            events: Table::new(EVENTS),
            header: Header::default(),
            recovery: Recovery::default(),
            security: Security::default(),
            policies: Policies::default(),
            monitoring: Monitoring::default(),
            hosts: hosts::Tables::default(),
            clients: clients::Tables::default(),
            jobs: job::Tables::default(),
            migrations: migration::Tables::default(),
            snapshots: snapshot::Tables::default(),
            predict: predict::Tables::default(),
            erasure: erasure::Tables::default(),
            failover: failover::Tables::default(),
            index: Index::default(),
            touched: Touched::new(),
            hash: 0,
        }
    }
}

impl ClusterState {
    /// Rebuilds the state from stored rows.
    pub(crate) fn load<R: AsRef<[u8]>>(
        rows: impl IntoIterator<Item = (R, R)>,
    ) -> Result<Self, BadRow> {
        let mut state = Self::default();
        for (key, value) in rows {
            let key = key.as_ref();
            let value = value.as_ref();
            if !state.load_row(key, value) {
                return Err(BadRow { key: key.to_vec() });
            }
        }
        state.rebuild_index();
        Ok(state)
    }

    fn load_row(&mut self, stored: &[u8], value: &[u8]) -> bool {
        let Some((&tag, key)) = stored.split_first() else { return false };
        let hash = &mut self.hash;
        match tag {
            SERVERS => self.servers.load(stored, key, value, hash),
            VOLUMES => self.volumes.load(stored, key, value, hash),
            SEGMENTS => self.segments.load(stored, key, value, hash),
            RETIRED => self.retired.load(stored, key, value, hash),
            ATTACHMENTS => self.attachments.load(stored, key, value, hash),
            PROGRAMS => self.programs.load(stored, key, value, hash),
            EVENTS => self.events.load(stored, key, value, hash),
            _ => {
                if self.header.load(stored, value, hash) {
                    return self.header.level_guard.get(&Single) <= Some(&feature_level::SUPPORTED);
                }
                self.recovery.load(stored, value, hash)
                    || self.security.load(stored, value, hash)
                    || self.policies.load(stored, value, hash)
                    || self.monitoring.load(stored, value, hash)
                    || self.migrations.load(stored, value, hash)
                    || self.hosts.load(stored, value, hash)
                    || self.clients.load(stored, value, hash)
                    || self.jobs.load(stored, value, hash)
                    || self.snapshots.load(stored, value, hash)
                    || self.predict.load(stored, value, hash)
                    || self.erasure.load(stored, value, hash)
                    || self.failover.load(stored, value, hash)
            }
        }
    }

    fn rebuild_index(&mut self) {
        let mut index = Index::default();
        for (&id, volume) in self.volumes.iter() {
            if volume.trashed.is_some() {
                index.trashed.insert(id);
            } else {
                index.names.insert(volume.name.clone(), id);
            }
        }
        for (&id, server) in self.servers.iter() {
            index.stores.insert(server.store.clone(), id);
        }
        for (&session, attachment) in self.attachments.iter() {
            index.attached.insert((attachment.volume, session));
            if attachment.state == AttachState::Fencing {
                index.fencing.insert(session);
            }
            if !attachment.request.is_empty() {
                index.requests.insert(attachment.request.clone(), session);
            }
        }
        for (_, record) in self.segments.iter() {
            index.add(record);
        }
        self.index = index;
    }

    /// Hash of all rows as of the last [`Self::drain_changes`]. Equal on all nodes at the same log index.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Rows changed since the last call, for the store.
    pub(crate) fn drain_changes(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        let hash = &mut self.hash;
        self.servers.drain(&mut changes, hash);
        self.volumes.drain(&mut changes, hash);
        self.segments.drain(&mut changes, hash);
        self.retired.drain(&mut changes, hash);
        self.attachments.drain(&mut changes, hash);
        self.programs.drain(&mut changes, hash);
        self.events.drain(&mut changes, hash);
        self.header.drain(&mut changes, hash);
        self.recovery.drain(&mut changes, hash);
        self.security.drain(&mut changes, hash);
        self.policies.drain(&mut changes, hash);
        self.monitoring.drain(&mut changes, hash);
        self.hosts.drain(&mut changes, hash);
        self.clients.drain(&mut changes, hash);
        self.jobs.drain(&mut changes, hash);
        self.migrations.drain(&mut changes, hash);
        self.snapshots.drain(&mut changes, hash);
        self.predict.drain(&mut changes, hash);
        self.erasure.drain(&mut changes, hash);
        self.failover.drain(&mut changes, hash);
        changes
    }

    /// Segments changed since the last call, for the watches.
    pub(crate) fn drain_touched(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }

    pub(crate) fn segment(&self, segment: SegmentId) -> Option<&Arc<SegmentRecord>> {
        self.segments.get(&segment)
    }

    /// Segments of `volume` in order, from index `first` on.
    pub(crate) fn segments_of(
        &self,
        volume: VolumeId,
        first: u32,
    ) -> impl Iterator<Item = &Arc<SegmentRecord>> {
        let from = SegmentId { volume, index: first };
        let to = SegmentId { volume, index: u32::MAX };
        self.segments.range(from..=to).map(|(_, record)| record)
    }

    pub(crate) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterRow> {
        self.header.cluster.get(&Single)
    }

    /// The last volume id that was issued, or 0.
    pub(crate) fn last_volume_id(&self) -> u64 {
        self.header.counters.get(&Single).map_or(0, |counters| counters.volume)
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.header.level.get(&Single).map_or(feature_level::BASE, |row| row.level)
    }

    /// Fails while the cluster is below feature level `level`.
    pub(crate) fn check_level(&self, level: u32) -> Result<(), Rejected> {
        if self.feature_level() >= level {
            return Ok(());
        }
        Err(Rejected::conflict(format!(
            "this feature needs feature level {level}; upgrade every server, then run \
             `tidewater cluster upgrade finalize`"
        )))
    }

    /// Whether the cluster's feature level is still below [`feature_level::OLDEST`], the oldest level that this build serves.
    pub(crate) fn awaits_raise(&self) -> bool {
        self.cluster().is_some() && self.feature_level() < feature_level::OLDEST
    }

    /// The progress of the current restore, if any.
    pub(crate) fn restoring(&self) -> Option<&RestoreRow> {
        self.recovery.restore.get(&Single)
    }

    /// The volume outside the trash that has this name.
    pub(crate) fn volume_named(&self, name: &str) -> Option<&VolumeRow> {
        self.volumes.get(self.index.names.get(name)?)
    }

    /// The name of a volume, or an empty string if it does not exist.
    pub(crate) fn volume_name(&self, id: VolumeId) -> &str {
        self.volumes.get(&id).map_or("", |row| &row.name)
    }

    /// Attachments of `volume`, oldest first.
    pub(crate) fn attachments_of(&self, volume: VolumeId) -> impl Iterator<Item = &AttachmentRow> {
        let sessions = (volume, SessionId(0))..=(volume, SessionId(u64::MAX));
        let attached = self.index.attached.range(sessions);
        attached.filter_map(|(_, session)| self.attachments.get(session))
    }

    /// Replicas of purged segments that `server` has yet to delete.
    pub(crate) fn retired_on(&self, server: ServerId) -> impl Iterator<Item = RetiredKey> {
        let first =
            RetiredKey { server, segment: SegmentId::default(), replica: ReplicaId::default() };
        let keys = self.retired.range(first..).map(|(&key, _)| key);
        keys.take_while(move |key| key.server == server)
    }

    /// Like [`Self::retired_on`], for one segment.
    pub(crate) fn retired_copies(
        &self,
        server: ServerId,
        segment: SegmentId,
    ) -> impl Iterator<Item = RetiredKey> {
        let key = |replica| RetiredKey { server, segment, replica: ReplicaId(replica) };
        self.retired.range(key(0)..=key(u64::MAX)).map(|(&key, _)| key)
    }

    pub(crate) fn put_segment(&mut self, mut record: SegmentRecord) {
        let segment = record.segment;
        record.aside.retain(|aside| record.learners.iter().any(|l| l.replica == *aside));
        record.settle_recovery();
        self.touch(segment);
        if let Some(before) = self.segments.get(&segment) {
            self.index.subtract(before);
        }
        self.index.add(&record);
        self.migrations.void_certificates(&record);
        self.segments.insert(segment, Arc::new(record));
        self.touch(segment);
    }

    pub(crate) fn remove_segment(&mut self, segment: SegmentId) -> Option<Arc<SegmentRecord>> {
        self.touch(segment);
        let record = self.segments.remove(&segment)?;
        self.index.subtract(&record);
        Some(record)
    }

    fn touch(&mut self, segment: SegmentId) {
        let before = self.touched.entry(segment).or_default();
        if let Some(record) = self.segments.get(&segment) {
            before.extend(record.copies().map(|member| member.server));
            before.extend(record.coding.locations().map(|fragment| fragment.server));
        }
    }
}
