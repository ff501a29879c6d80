#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether the chunkservers of a host can leave the cluster for good.
//!
//! A running server is drained, so redundancy never drops. The replicas of a lost server are stale once their sets have
//! continued without them. A lost server leaves without waiting for a spare, so that its successor can take its name.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    record::SegmentRecord,
    units::counted,
};

use crate::{
    schedule::erasure::status::intact,
    state::{
        ClusterState,
        hosts::{has_diverged_on, is_stale_on},
    },
};

/// The servers that leave, and the condition of the cluster.
pub(crate) struct Departure<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) leaving: BTreeSet<ServerId>,
    /// The leaving servers that are down, and already were when the operator confirmed.
    pub(crate) lost: BTreeSet<ServerId>,
    /// All servers that send heartbeats.
    pub(crate) up: BTreeSet<ServerId>,
    /// Segments with blocks that no replica in reach can supply.
    pub(crate) unreadable: BTreeSet<SegmentId>,
}

impl Departure<'_> {
    /// Why the removal must not begin.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.leaving.iter().find_map(|&server| self.loss(server)).or_else(|| self.lack_of_hosts())
    }

    /// What must happen before `server` can leave.
    pub(crate) fn awaited(&self, server: ServerId) -> Option<String> {
        let state = self.state;
        if let Some(loss) = self.loss(server) {
            return Some(loss);
        }
        if self.lost.contains(&server) {
            if let Some(record) = state.replicated_on(server).find(|r| !is_stale_on(r, server)) {
                return Some(self.explain_need(record, server));
            }
        } else if let replicas @ 1.. = state.index.load(server).copies {
            return Some(format!("{} must move off {server}", counted(replicas, "replica")));
        }
        let fragments = state.index.erasure.count(server).all;
        (fragments > 0)
            .then(|| format!("{} must move off {server}", counted(fragments, "fragment")))
    }

    fn explain_need(&self, record: &SegmentRecord, server: ServerId) -> String {
        let segment = self.describe(record);
        let live = record.members.iter().filter(|member| self.up.contains(&member.server)).count();
        if live >= usize::from(record.floor) {
            return format!("{segment} has yet to continue without {server}");
        }
        format!(
            "{segment} needs another replica before it can continue without {server}; if no host can take one, start \
             or add a host, or lower the volume's replicas"
        )
    }

    /// Describes any data that might exist only on `server`, and that a drain would not move.
    fn loss(&self, server: ServerId) -> Option<String> {
        let state = self.state;
        if let Some(record) = state.replicated_on(server).find(|r| has_diverged_on(r, server)) {
            return Some(format!(
                "{server} has writes to {} that the other replicas lack; resolve REPLICA_DIVERGED first",
                self.describe(record)
            ));
        }
        if self.up.contains(&server) {
            return None;
        }
        let is_up = |other: ServerId| self.up.contains(&other);
        let lacks_replica = |record: &&SegmentRecord| {
            self.unreadable.contains(&record.segment)
                || !record.members.iter().any(|m| is_up(m.server))
        };
        let lacks_fragments = |record: &&SegmentRecord| {
            let mut built = record.coding.bases.iter().filter(|base| base.is_built());
            built.any(|base| intact(base, is_up) < usize::from(base.scheme.data))
        };
        let record = state.replicated_on(server).find(lacks_replica);
        let record = record.or_else(|| state.coded_on(server).find(lacks_fragments))?;
        Some(format!(
            "{server} is down, and the servers that are up lack data of {}; start the missing servers, or give the data \
             up: purge the volume, or use `tidewater segment force`",
            self.describe(record)
        ))
    }

    /// Describes a segment for which too few hosts would remain, so that the drain could never finish.
    fn lack_of_hosts(&self) -> Option<String> {
        let state = self.state;
        let staying =
            state.servers.values().filter(|row| !row.draining && !self.leaving.contains(&row.id));
        // An unlabelled server counts as a host of its own.
        let hosts =
            staying.map(|row| (&row.topology.host, row.topology.host.is_empty().then_some(row.id)));
        let hosts = hosts.collect::<BTreeSet<_>>().len();
        let drained = self.leaving.difference(&self.lost);
        let mut records = drained.flat_map(|&server| state.replicated_on(server));
        let record = records.find(|record| usize::from(record.replicas) > hosts)?;
        Some(format!(
            "{} has {}, but only {} would remain; add a host first, or lower the volume's replicas",
            self.describe(record),
            counted(record.replicas, "replica"),
            counted(hosts, "storage host")
        ))
    }

    fn describe(&self, record: &SegmentRecord) -> String {
        let SegmentId { volume, index } = record.segment;
        let place = if self.state.index.trashed.contains(&volume) { " in the trash" } else { "" };
        format!("segment {index} of volume {:?}{place}", self.state.volume_name(volume))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, member, record, segment};

    const SERVER: ServerId = ServerId(3);

    fn state_with(servers: u64, record: SegmentRecord) -> ClusterState {
        let mut state = World::new(servers).state;
        state.put_segment(record);
        state
    }

    fn departure<'a>(state: &'a ClusterState, up: &[u64]) -> Departure<'a> {
        let up: BTreeSet<_> = up.iter().copied().map(ServerId).collect();
        let leaving = BTreeSet::from([SERVER]);
        Departure { state, lost: &leaving - &up, leaving, up, unreadable: BTreeSet::new() }
    }

    #[test]
    fn a_live_server_is_drained_and_needs_a_spare_host() {
        let three = state_with(3, record(&[1, 2, 3]));
        assert!(departure(&three, &[1, 2, 3]).refusal().unwrap().contains("2 storage hosts"));
        let four = state_with(4, record(&[1, 2, 3]));
        let departure = departure(&four, &[1, 2, 3, 4]);
        assert_eq!(departure.refusal(), None);
        assert_eq!(departure.awaited(SERVER).unwrap(), "1 replica must move off s3");
    }

    #[test]
    fn a_lost_server_leaves_without_a_spare_unless_its_data_may_be_needed() {
        let state =
            state_with(3, SegmentRecord { replicas: 2, former: vec![member(3)], ..record(&[1]) });
        let lost = || departure(&state, &[1]);
        assert_eq!(lost().refusal(), None);
        assert_eq!(lost().awaited(SERVER), None);
        assert!(departure(&state, &[2]).refusal().is_some(), "the only member is down too");
        assert!(Departure { unreadable: [segment(0)].into(), ..lost() }.refusal().is_some());
        let restarting = Departure { lost: BTreeSet::new(), ..lost() };
        assert!(restarting.awaited(SERVER).is_some(), "the operator confirmed a drain");
    }
}
