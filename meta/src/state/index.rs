#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Secondary indexes that spare requests and plans a full table scan. They are rebuilt on load and are
//! neither stored nor hashed.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{SegmentId, ServerId, SessionId, VolumeId},
    record::SegmentRecord,
};

/// Look-ups into the tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// Volumes outside the trash, by name.
    pub(crate) names: BTreeMap<String, VolumeId>,
    /// Servers by the identity of their data directory.
    pub(crate) stores: BTreeMap<String, ServerId>,
    /// Attachments by the client's idempotency key.
    pub(crate) requests: BTreeMap<String, SessionId>,
    /// Attachments by volume.
    pub(crate) attached: BTreeSet<(VolumeId, SessionId)>,
    /// Segments by the servers that hold their replicas, including retired replicas.
    pub(crate) copies: BTreeSet<(ServerId, SegmentId)>,
    /// Attachments in state `Fencing`.
    pub(crate) fencing: BTreeSet<SessionId>,
    /// Volumes in the trash.
    pub(crate) trashed: BTreeSet<VolumeId>,
    /// Segments that may need repair; see [`is_settled`].
    pub(crate) unsettled: BTreeSet<SegmentId>,
    /// Bases and fragments.
    pub(crate) erasure: super::erasure::Index,
    load: BTreeMap<ServerId, ReplicaCount>,
    placed: BTreeMap<VolumeId, u32>,
}

/// How many replicas a server holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaCount {
    /// Members, learners and former members.
    pub(crate) copies: u32,
    /// Replicas that are primaries.
    pub(crate) primaries: u32,
    /// Learners catching up to become members.
    pub(crate) learners: u32,
}

/// Whether the segment is active and fully replicated, with no learners or former members.
pub(crate) fn is_settled(record: &SegmentRecord) -> bool {
    record.is_active() && is_fully_replicated(record)
}

/// Whether the segment has all its members, and no replica is joining or has left.
pub(crate) fn is_fully_replicated(record: &SegmentRecord) -> bool {
    record.members.len() == usize::from(record.replicas)
        && record.learners.is_empty()
        && record.former.is_empty()
}

impl Index {
    /// Replicas on `server`.
    pub(crate) fn load(&self, server: ServerId) -> ReplicaCount {
        self.load.get(&server).copied().unwrap_or_default()
    }

    /// Number of placed segments in `volume`.
    pub(crate) fn placed(&self, volume: VolumeId) -> u32 {
        self.placed.get(&volume).copied().unwrap_or_default()
    }

    /// Segments with a replica on `server`, including retired replicas.
    pub(crate) fn on_server(&self, server: ServerId) -> impl Iterator<Item = SegmentId> {
        self.on_server_from(server, SegmentId::default())
    }

    /// Like [`Self::on_server`], starting at `first`.
    pub(crate) fn on_server_from(
        &self,
        server: ServerId,
        first: SegmentId,
    ) -> impl Iterator<Item = SegmentId> {
        let last = SegmentId { volume: VolumeId(u64::MAX), index: u32::MAX };
        self.copies.range((server, first)..=(server, last)).map(|&(_, segment)| segment)
    }

    pub(super) fn add(&mut self, record: &SegmentRecord) {
        self.erasure.add(record);
        for member in record.copies() {
            self.copies.insert((member.server, record.segment));
        }
        if !is_settled(record) {
            self.unsettled.insert(record.segment);
        }
        *self.placed.entry(record.segment.volume).or_default() += 1;
        self.count(record, |count, by| *count += by);
    }

    pub(super) fn subtract(&mut self, record: &SegmentRecord) {
        self.erasure.subtract(record);
        for member in record.copies() {
            self.copies.remove(&(member.server, record.segment));
        }
        self.unsettled.remove(&record.segment);
        if let Some(placed) = self.placed.get_mut(&record.segment.volume) {
            *placed -= 1;
            if *placed == 0 {
                self.placed.remove(&record.segment.volume);
            }
        }
        self.count(record, |count, by| *count -= by);
        for member in record.copies() {
            if self.load.get(&member.server) == Some(&ReplicaCount::default()) {
                self.load.remove(&member.server);
            }
        }
    }

    fn count(&mut self, record: &SegmentRecord, add: impl Fn(&mut u32, u32)) {
        for member in record.members.iter().chain(&record.former) {
            add(&mut self.load.entry(member.server).or_default().copies, 1);
        }
        for learner in &record.learners {
            let load = self.load.entry(learner.server).or_default();
            add(&mut load.copies, 1);
            add(&mut load.learners, u32::from(!record.aside.contains(&learner.replica)));
        }
        let primary = record.primary_member().server;
        add(&mut self.load.entry(primary).or_default().primaries, 1);
    }
}
