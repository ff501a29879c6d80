#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Predicts the servers that will receive a job's data, by running placement ahead of the job. Servers that are down
//! count, so that a restart does not cause a refusal.

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId},
};

use super::{
    Sources,
    space::{Demand, Growth, add},
};
use crate::{
    schedule::{
        placement::{Candidate, Needs, pick_where},
        repair::write_room,
        roster,
    },
    state::{
        ClusterState,
        rows::{ServerRow, VolumeRow},
        size,
    },
};

/// To bound the work, the segments of a larger job are placed in at most this many groups.
const GROUPS_MAX: usize = 2_048;

/// The rule for the space that a server must keep free when it takes a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    /// Placement does not know the size of a new segment.
    Nothing,
    ByRepair,
    ByDrain,
}

/// A segment or a base that needs more servers.
struct Piece {
    bytes: u64,
    /// The servers that keep a replica or a fragment of it.
    holders: Vec<ServerId>,
    wanted: usize,
}

/// The uncordoned servers, with the data that the job is predicted to have added so far.
struct Trial<'a> {
    state: &'a ClusterState,
    servers: Vec<Candidate>,
    demand: Demand,
}

impl Trial<'_> {
    /// Adds to the demand on `server`.
    fn fill(&mut self, server: ServerId, replicas: u32, bytes: u64) {
        add(&mut self.demand.growth, [(server, bytes)]);
        if let Some(candidate) = self.servers.iter_mut().find(|c| c.server == server) {
            candidate.take(replicas, bytes);
        }
    }

    fn place(mut self, pieces: &[Piece], kept: Kept) -> Demand {
        let state = self.state;
        let needs = Needs::of(self.state);
        for group in pieces.chunks(pieces.len().div_ceil(GROUPS_MAX).max(1)) {
            let bytes = group.iter().map(|piece| piece.bytes).fold(0, u64::saturating_add);
            let mut holders = group[0].holders.clone();
            for _ in 0..group[0].wanted {
                let rows = holders.iter().filter_map(|id| state.servers.get(id));
                let taken: Vec<_> = rows.map(|row| &row.topology).collect();
                let is_new = |c: &Candidate| !holders.contains(&c.server);
                let has_room = |c: &Candidate| match kept {
                    Kept::Nothing => true,
                    Kept::ByRepair => c.free_bytes >= bytes.saturating_add(write_room::bytes(c)),
                    Kept::ByDrain => write_room::fits_drain(c, bytes, holders.len() + 1, needs),
                };
                let fitting =
                    pick_where(&self.servers, &taken, needs, &|c| is_new(c) && has_room(c));
                let any =
                    || pick_where(&self.servers, &taken, Needs { bytes: 0, ..needs }, &is_new);
                let Some(server) = fitting.or_else(any) else {
                    // A shortage of hosts does not refuse the job. It waits for another host, and `health` reports that.
                    if self.servers.is_empty() {
                        self.demand.excess = self.demand.excess.saturating_add(bytes);
                    }
                    continue;
                };
                if fitting.is_none() && kept != Kept::Nothing {
                    self.demand.excess = self.demand.excess.saturating_add(bytes);
                } else {
                    self.fill(server, group.len() as u32, bytes);
                }
                holders.push(server);
            }
        }
        self.demand
    }

    fn place_new(self, sizes: &[u64], replicas: u8) -> Demand {
        let piece = |&bytes| Piece { bytes, holders: Vec::new(), wanted: replicas.into() };
        self.place(&sizes.iter().map(piece).collect::<Vec<_>>(), Kept::Nothing)
    }
}

impl Sources<'_> {
    fn trial(&self, others: &Growth) -> Trial<'_> {
        let mut servers = roster::if_all_were_up(self.state, self.overview);
        // The free bytes of a candidate already exclude the reservations of migrations.
        let migrating = self.state.reserved_bytes();
        for candidate in &mut servers {
            let of = |all: &Growth| all.get(&candidate.server).copied().unwrap_or_default();
            candidate.take(0, of(others).saturating_sub(of(&migrating)));
            // The present load says little about the hours that a job may take.
            candidate.load_percent = 0;
        }
        Trial { state: self.state, servers, demand: Demand::default() }
    }

    /// The uncordoned servers, less the space that `others` have reserved.
    pub(super) fn candidates(&self, others: &Growth) -> Vec<Candidate> {
        self.trial(others).servers
    }

    /// The sizes of the fewest segments that hold `bytes`. A huge amount is cut into longer pieces.
    fn dense_segments(&self, bytes: u64) -> Vec<u64> {
        let length = Needs::of(self.state).segment_bytes.max(bytes.div_ceil(1 << 16)).max(1);
        (0..bytes.div_ceil(length)).map(|index| length.min(bytes - index * length)).collect()
    }

    /// The space needed for a new volume with `bytes` of data.
    pub(crate) fn import_demand(&self, bytes: u64, replicas: u8, others: &Growth) -> Demand {
        self.trial(others).place_new(&self.dense_segments(bytes), replicas)
    }

    /// The space that a write to `volume` needs. `placed` has the bytes that existing segments add to each server, and
    /// `sizes` has the size of each segment that must be placed first.
    pub(super) fn with_new_segments(
        &self,
        volume: &VolumeRow,
        placed: Growth,
        sizes: &[u64],
        others: &Growth,
    ) -> Demand {
        let state = self.state;
        let mut trial = self.trial(others);
        for (server, bytes) in placed {
            trial.fill(server, 0, bytes);
        }
        if let Some(home) = state.migrations.home(volume.id) {
            let is_home =
                |c: &Candidate| state.servers.get(&c.server).is_some_and(|row| home.includes(row));
            if trial.servers.iter().filter(|c| is_home(c)).count() >= volume.replicas.into() {
                trial.servers.retain(is_home);
            }
        }
        trial.place_new(sizes, volume.replicas)
    }

    /// The space needed to write `bytes` to unknown parts of `volume`. The bytes are assumed to spread evenly over the
    /// placed segments, and any excess goes to new segments.
    pub(crate) fn update_demand(&self, volume: &VolumeRow, bytes: u64, others: &Growth) -> Demand {
        let state = self.state;
        let mut placed = Growth::new();
        let length = |segment: SegmentId| size::length(state, segment);
        let total: u64 = state.segments_of(volume.id, 0).map(|r| length(r.segment)).sum();
        for record in state.segments_of(volume.id, 0) {
            let share = super::space::scale(length(record.segment), bytes.min(total), total);
            add(&mut placed, record.members.iter().map(|member| (member.server, share)));
        }
        let sizes = self.dense_segments(bytes.saturating_sub(total));
        self.with_new_segments(volume, placed, &sizes, others)
    }

    /// The space that repair needs to raise the replication factor of `volume` to `replicas`.
    pub(crate) fn replicas_demand(
        &self,
        volume: &VolumeRow,
        replicas: u8,
        others: &Growth,
    ) -> Demand {
        let pieces = self.state.segments_of(volume.id, 0).map(|record| Piece {
            bytes: size::at_least(self.sizes, record),
            holders: record.members.iter().map(|member| member.server).collect(),
            wanted: replicas.saturating_sub(volume.replicas).into(),
        });
        let pieces: Vec<_> = pieces.filter(|piece| piece.bytes > 0).collect();
        self.trial(others).place(&pieces, Kept::ByRepair)
    }

    /// The space needed to move the replicas and fragments off `row`.
    pub(crate) fn drain_demand(&self, row: &ServerRow, others: &Growth) -> Demand {
        let state = self.state;
        let own = row.id;
        let mut trial = self.trial(others);
        trial.servers.retain(|candidate| candidate.server != own);
        let copies = state.index.load(own).copies;
        let records = || state.index.on_server(own).filter_map(|id| state.segment(id));
        let bases = || state.coded_on(own).flat_map(|record| &record.coding.bases);
        let fragments = || {
            bases().filter_map(|base| {
                let fragment = base.fragments.iter().find(|fragment| fragment.server == own)?;
                Some((base, fragment, u64::from(base.stripes()) * CHUNK_BYTES))
            })
        };
        // Sizes may be unreported or stale, so any used space that the known sizes do not explain is divided among the replicas.
        let sizes = records().map(|record| size::at_least(self.sizes, record));
        let explained: u64 = sizes.chain(fragments().map(|(_, _, bytes)| bytes)).sum();
        let extra = self.used_bytes(row).saturating_sub(explained) / u64::from(copies.max(1));
        let stays =
            |id: &ServerId| *id != own && state.servers.get(id).is_some_and(|r| !r.draining);
        let mut pieces = Vec::new();
        for record in records() {
            let bytes = size::at_least(self.sizes, record) + extra;
            let holders: Vec<_> = record.members.iter().map(|m| m.server).filter(stays).collect();
            if record.copy_on(own).is_none() || holders.len() >= record.replicas.into() {
                continue;
            }
            match record.learners.iter().map(|learner| learner.server).find(stays) {
                Some(replacement) => trial.fill(replacement, 0, bytes),
                None => pieces.push(Piece { bytes, holders, wanted: 1 }),
            }
        }
        for (base, fragment, bytes) in fragments() {
            let holders = base.locations().map(|at| at.server).filter(|&id| id != own).collect();
            match fragment.replacement {
                Some(replacement) => trial.fill(replacement.server, 0, bytes),
                None => pieces.push(Piece { bytes, holders, wanted: 1 }),
            }
        }
        pieces.retain(|piece| piece.bytes > 0);
        trial.place(&pieces, Kept::ByDrain)
    }
}
