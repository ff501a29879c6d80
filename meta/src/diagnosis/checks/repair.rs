//! Finds the segments whose missing replicas no server can take.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{ids::ServerId, record::SegmentRecord, units::counted};

use crate::{
    diagnosis::{Finding, Findings},
    schedule::{
        placement::{Candidate, Needs, pick_one},
        repair::write_room,
    },
    state::{
        ClusterState,
        size::{self, Sizes},
    },
};

/// Accumulates one finding for all such segments.
pub(super) struct RepairCheck {
    down: BTreeSet<ServerId>,
    spares: Vec<Candidate>,
    /// Caches the size of the largest replica that a spare can take. The key is the servers of a replica set, and
    /// whether the spare must keep free space for writes.
    largest_fit: BTreeMap<(Vec<ServerId>, bool), Option<u64>>,
    prefers_redundancy: bool,
    blocked_segments: usize,
    /// Whether a server that stays in the cluster takes no replicas, for example because it is down or cordoned.
    has_unusable_server: bool,
    /// The servers that could take a blocked segment's replica if they had the space.
    full_servers: BTreeSet<ServerId>,
    /// The replica sets for which `full_servers` is complete.
    examined_sets: BTreeSet<Vec<ServerId>>,
}

impl RepairCheck {
    pub(super) fn new(
        down: BTreeSet<ServerId>,
        spares: Vec<Candidate>,
        prefers_redundancy: bool,
    ) -> Self {
        Self {
            down,
            spares,
            largest_fit: BTreeMap::new(),
            prefers_redundancy,
            blocked_segments: 0,
            has_unusable_server: false,
            full_servers: BTreeSet::new(),
            examined_sets: BTreeSet::new(),
        }
    }

    pub(super) fn check(&mut self, state: &ClusterState, record: &SegmentRecord, sizes: Sizes<'_>) {
        let needs_spare = record.members.len() + record.learners.len() < record.replicas.into()
            || self.awaits_recovery(record);
        if needs_spare && !self.has_spare(state, record, size::at_least(sizes, record)) {
            if self.blocked_segments == 0 {
                self.note_unusable_servers(state);
            }
            self.blocked_segments += 1;
            self.note_full_servers(state, record);
        }
    }

    fn note_unusable_servers(&mut self, state: &ClusterState) {
        let usable: BTreeSet<_> =
            self.spares.iter().filter(|spare| !spare.low).map(|spare| spare.server).collect();
        self.has_unusable_server =
            state.servers.keys().any(|&id| !usable.contains(&id) && !state.is_being_removed(id));
    }

    /// Records the servers that satisfy the placement rules for a blocked segment, and so lack only space.
    fn note_full_servers(&mut self, state: &ClusterState, record: &SegmentRecord) {
        let occupied: Vec<_> =
            record.members.iter().chain(&record.learners).map(|m| m.server).collect();
        if !self.examined_sets.insert(occupied.clone()) {
            return;
        }
        let rows = occupied.iter().filter_map(|server| state.servers.get(server));
        let taken: Vec<_> = rows.map(|row| &row.topology).collect();
        let needs = Needs { bytes: 0, ..Needs::of(state) };
        let others = self.spares.iter().filter(|spare| !occupied.contains(&spare.server));
        self.full_servers.extend(
            others.filter_map(|spare| pick_one(std::slice::from_ref(spare), &taken, needs)),
        );
    }

    /// Whether a blocked replica set could recover from a live, current member if a server were available for another replica.
    fn awaits_recovery(&self, record: &SegmentRecord) -> bool {
        let is_down = |server| self.down.contains(&server);
        record.awaited(is_down).is_some()
            && record.learners.is_empty()
            && record.members.iter().any(|m| !is_down(m.server) && record.is_current(m.replica))
    }

    fn has_spare(&mut self, state: &ClusterState, record: &SegmentRecord, bytes: u64) -> bool {
        let live = record.members.iter().filter(|m| !self.down.contains(&m.server)).count();
        let leaves_room = write_room::applies(record, live, self.prefers_redundancy);
        let occupied = record.members.iter().chain(&record.learners).map(|member| member.server);
        let largest_fit = self
            .largest_fit
            .entry((occupied.collect(), leaves_room))
            .or_insert_with_key(|(occupied, _)| {
                let rows = occupied.iter().filter_map(|server| state.servers.get(server));
                let taken: Vec<_> = rows.map(|row| &row.topology).collect();
                let needs = Needs::of(state);
                let free = self.spares.iter().filter(|spare| {
                    !spare.low
                        && !occupied.contains(&spare.server)
                        && pick_one(std::slice::from_ref(spare), &taken, needs).is_some()
                });
                let reserved = |spare| if leaves_room { write_room::bytes(spare) } else { 0 };
                free.filter_map(|spare| spare.free_bytes.checked_sub(reserved(spare))).max()
            });
        // A former member that is up rejoins with the data that it already has.
        let may_rejoin =
            |server| self.spares.iter().any(|spare| spare.server == server && !spare.low);
        largest_fit.is_some_and(|fit| fit >= bytes)
            || record
                .former
                .iter()
                .any(|m| may_rejoin(m.server) && !record.recovery.is_discarded(m.replica))
    }

    pub(super) fn finish(self, findings: &mut Findings) {
        if let count @ 1.. = self.blocked_segments {
            let remedy = if self.has_unusable_server || !self.full_servers.is_empty() {
                "restart, uncordon or add a chunkserver, or free space"
            } else {
                "add a host"
            };
            let mut message = format!(
                "no server can take the missing replicas of {}; {remedy}",
                counted(count, "segment")
            );
            if let Some(first) = self.full_servers.first() {
                let servers = match self.full_servers.len() - 1 {
                    0 => format!("{first} is"),
                    more => format!("{first} and {} are", counted(more, "other server")),
                };
                message = format!("{servers} too full, so {message}");
            }
            findings.add(Finding::RepairBlocked, &[], || ("cluster".to_owned(), message));
        }
    }
}
