#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether the cluster can lose a host.
//!
//! This is stricter than [`crate::schedule::roster::can_do_without`], which releases a stopping server once
//! waiting cannot help.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{MetaId, ServerId},
    record::SegmentRecord,
    rpc::{MetaNode, OutageHost},
};

use crate::schedule::erasure::status::intact;

/// Why the segment needs one of the `leaving` servers, if only the servers in `up` can be relied on.
pub(crate) fn segment_obstacle(
    record: &SegmentRecord,
    leaving: &BTreeSet<ServerId>,
    up: &BTreeSet<ServerId>,
) -> Option<String> {
    let stays = |server| up.contains(&server) && !leaving.contains(&server);
    if record.members.iter().any(|member| leaving.contains(&member.server)) {
        let kept = record.members.iter().filter(|m| stays(m.server)).count();
        let floor = record.floor;
        if kept < usize::from(floor) {
            return Some(format!("would keep {kept} of its replicas, and needs {floor}"));
        }
        // Until a primary has activated the epoch, the other members may lack committed writes.
        if record.active.is_none_or(|(epoch, _)| epoch != record.epoch) {
            return Some("is changing its replica set".to_owned());
        }
    }
    record.coding.bases.iter().filter(|base| base.is_built()).find_map(|base| {
        let kept = intact(base, stays);
        let data = base.scheme.data;
        (kept < usize::from(data) && intact(base, |server| leaving.contains(&server)) > 0)
            .then(|| format!("would keep {kept} of its fragments, and needs {data}"))
    })
}

/// A voting meta node.
pub(crate) struct Voter {
    address: String,
    is_healthy: bool,
}

impl Voter {
    /// A quorum that needs a voter further behind would commit nothing until that voter has caught up.
    const LAG_ENTRIES_MAX: u64 = 100;

    /// The voters among the leader's `members`.
    pub(crate) fn among(members: &[MetaNode], is_healthy: impl Fn(MetaId) -> bool) -> Vec<Self> {
        let last = members.iter().map(|member| member.matched).max().unwrap_or_default();
        let voters = members.iter().filter(|member| member.voter).map(|member| Self {
            address: member.address.clone(),
            is_healthy: is_healthy(MetaId(member.id))
                && last - member.matched <= Self::LAG_ENTRIES_MAX,
        });
        voters.collect()
    }
}

/// Why the meta nodes need `leaving`, which is one of `hosts`.
pub(crate) fn quorum_obstacle(
    voters: &[Voter],
    hosts: &[OutageHost],
    leaving: &OutageHost,
) -> Option<String> {
    let votes_on = |host: &OutageHost| {
        let is_local = |voter: &&Voter| {
            let ip = voter.address.rsplit_once(':').map(|(ip, _)| ip.trim_matches(['[', ']']));
            ip == Some(host.meta_ip.as_str())
        };
        match voters.iter().find(is_local) {
            Some(_) => voters.iter().filter(is_local).filter(|voter| voter.is_healthy).count(),
            // The meta node may be a member under another of the host's addresses.
            None => usize::from(!host.meta_ip.is_empty()),
        }
    };
    let gone = hosts.iter().filter(|host| host.absent || host.name == leaving.name);
    quorum_shortfall(voters, gone.map(votes_on).sum()).filter(|_| !leaving.meta_ip.is_empty())
}

/// Why the meta nodes cannot lose `lost` of their healthy voters.
pub(crate) fn quorum_shortfall(voters: &[Voter], lost: usize) -> Option<String> {
    let healthy = voters.iter().filter(|voter| voter.is_healthy).count();
    let kept = healthy.saturating_sub(lost);
    let quorum = voters.len() / 2 + 1;
    (kept < quorum).then(|| {
        format!("{kept} of {} meta nodes would remain, and a quorum is {quorum}", voters.len())
    })
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        erasure::{Base, BaseState, Fragment, Scheme},
        ids::{BaseId, Epoch, ReplicaId},
    };

    use super::*;
    use crate::testing::{member, record};

    fn is_needed(record: &SegmentRecord, leaving: &[u64], up: &[u64]) -> bool {
        let set = |ids: &[u64]| ids.iter().copied().map(ServerId).collect();
        segment_obstacle(record, &set(leaving), &set(up)).is_some()
    }

    #[test]
    fn an_outage_must_leave_the_floor_of_live_members() {
        let full = record(&[1, 2, 3]);
        let all = [1, 2, 3];
        assert!(!is_needed(&full, &[1], &all));
        assert!(is_needed(&full, &[1], &[1, 2]), "another member is down");
        assert!(!is_needed(&full, &[3], &[1, 2]), "the host is down already");
        assert!(is_needed(&full, &[1, 2], &all), "two members share the host");
        assert!(!is_needed(&full, &[4], &[4]), "the host has no member");
        assert!(is_needed(&record(&[1]), &[1], &all), "the only replica");
        assert!(is_needed(&SegmentRecord { active: None, ..full }, &[1], &all));
        let catching_up = SegmentRecord { floor: 2, learners: vec![member(3)], ..record(&[1, 2]) };
        assert!(is_needed(&catching_up, &[1], &all) && !is_needed(&catching_up, &[3], &all));
    }

    #[test]
    fn an_outage_must_leave_coded_data_readable() {
        let mut coded = record(&[1, 2, 3]);
        coded.coding.bases.push(Base {
            id: BaseId(1),
            state: BaseState::Ready,
            scheme: Scheme { data: 2, parity: 1 },
            epoch: Epoch(1),
            chunks: (0..2).collect(),
            fragments: (4..=6).map(|id| Fragment::new(ReplicaId(id), ServerId(id))).collect(),
        });
        assert!(!is_needed(&coded, &[4], &[4, 5, 6]) && is_needed(&coded, &[4], &[4, 5]));
        coded.coding.bases[0].fragments[2].damaged = true;
        assert!(is_needed(&coded, &[4], &[4, 5, 6]) && !is_needed(&coded, &[6], &[4, 5, 6]));
    }

    #[test]
    fn an_outage_must_leave_a_quorum() {
        // One letter per host: up, lagging, down, absent, both, absent under another address, or without a meta node.
        for (states, expected) in [
            ("uuu-", "...."),
            ("uud-", "xx.."),
            ("uul-", "xx.."),
            ("uua-", "xx.."),
            ("uuo", "xx."),
            ("uuuub", "....."),
            ("uuuad", "xxx.."),
            ("u-", "x."),
        ] {
            let mut members = Vec::new();
            let mut hosts = Vec::new();
            for (index, state) in states.chars().enumerate() {
                let mut host = OutageHost { name: index.to_string(), ..OutageHost::default() };
                if state != '-' {
                    let address = format!("10.0.{}.{index}:7400", u8::from(state == 'o'));
                    let id = index as u64;
                    let matched = if state == 'l' { 1 } else { 1_000 };
                    members.push(MetaNode { id, address, voter: true, leader: id == 0, matched });
                    host.meta_ip = format!("10.0.0.{index}");
                    host.absent = "abo".contains(state);
                }
                hosts.push(host);
            }
            let voters =
                Voter::among(&members, |id| !b"db".contains(&states.as_bytes()[id.0 as usize]));
            let mark = |host| quorum_obstacle(&voters, &hosts, host).map_or('.', |_| 'x');
            assert_eq!(hosts.iter().map(mark).collect::<String>(), expected, "{states}");
        }
    }
}
