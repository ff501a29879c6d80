#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides on a primary's request to remove an unresponsive member, where probes do not (docs/internals/protocol.md,
//! rule 7). That includes every request of a chunkserver of an earlier release.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{ReplicaId, ServerId},
    record::{SegmentRecord, SetChange},
};

use crate::schedule::repair::may_shrink;

/// Decides on a primary's request to remove `silent`. `hears` returns the peers from which a live server
/// receives data-plane traffic.
///
/// The primary is replaced instead if both `silent` and another member are alive and cannot hear it. A
/// primary that has not activated its epoch is kept, because members may not know of it yet. Returns `None`
/// if too many members are dead for the set to shrink.
pub(crate) fn judge<'a>(
    record: &SegmentRecord,
    silent: ReplicaId,
    hears: impl Fn(ServerId) -> Option<&'a BTreeSet<ServerId>>,
    are_dead: impl Fn(ServerId) -> bool,
) -> Option<SetChange> {
    let remove = SetChange::Remove { replica: silent };
    let primary = record.primary_member().server;
    let Some(member) = record.member(silent).filter(|m| m.server != primary) else {
        return Some(remove);
    };
    let is_heard = |server| hears(primary).is_some_and(|heard| heard.contains(&server));
    if !record.is_served() {
        let is_alive = |server| !are_dead(server) || is_heard(server);
        return may_shrink(record, silent, is_alive).then_some(remove);
    }
    let is_deaf = |server| hears(server).is_some_and(|heard| !heard.contains(&primary));
    let mut others =
        record.members.iter().filter(|m| m.server != primary && m.server != member.server);
    Some(match others.find(|other| is_deaf(other.server)) {
        Some(heir) if is_deaf(member.server) => {
            if record.members.len() > usize::from(record.floor) {
                SetChange::Replace { to: heir.replica }
            } else {
                SetChange::Handover { to: heir.replica }
            }
        }
        _ => remove,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::record;

    /// Each server with the peers that it receives traffic from.
    type Hears<'a> = &'a [(u64, &'a [u64])];

    fn hearing(pairs: Hears<'_>) -> BTreeMap<ServerId, BTreeSet<ServerId>> {
        let set = |whom: &[u64]| whom.iter().map(|&id| ServerId(id)).collect();
        pairs.iter().map(|&(by, whom)| (ServerId(by), set(whom))).collect()
    }

    /// The decision when no server is dead.
    fn change(record: &SegmentRecord, silent: u64, hears: Hears<'_>) -> SetChange {
        let hearing = hearing(hears);
        let change = judge(record, ReplicaId(silent), |server| hearing.get(&server), |_| false);
        change.expect("nobody is dead")
    }

    #[test]
    fn the_primary_is_removed_only_if_two_members_cannot_reach_it() {
        // Members on servers 1 (primary), 2 and 3; the primary reports 2.
        let record = record(&[1, 2, 3]);
        let remove = SetChange::Remove { replica: ReplicaId(2) };
        let replace = SetChange::Replace { to: ReplicaId(3) };
        let table: &[(&str, Hears<'_>, SetChange)] = &[
            ("member dead", &[(1, &[3]), (3, &[1])], remove),
            ("member alive, alone cut off", &[(1, &[3]), (2, &[]), (3, &[1])], remove),
            ("member cut off from the primary only", &[(2, &[3]), (3, &[1, 2])], remove),
            ("nobody hears the primary", &[(2, &[3]), (3, &[2])], replace),
            ("nobody hears the primary, meta does", &[(1, &[]), (2, &[3]), (3, &[2])], replace),
            ("other member dead too", &[(1, &[]), (2, &[3])], remove),
            ("members without a word to each other", &[(1, &[]), (2, &[]), (3, &[])], replace),
        ];
        for (case, hears, expected) in table {
            assert_eq!(change(&record, 2, hears), *expected, "{case}");
        }
    }

    #[test]
    fn a_new_primary_is_not_removed_before_members_can_have_heard_from_it() {
        let new = SegmentRecord { active: None, ..record(&[1, 2, 3]) };
        let remove = SetChange::Remove { replica: ReplicaId(2) };
        assert_eq!(change(&new, 2, &[(2, &[3]), (3, &[2])]), remove);
    }

    #[test]
    fn an_inactive_set_removes_no_member_while_another_member_is_dead() {
        let new = SegmentRecord { active: None, ..record(&[1, 2, 3]) };
        let remove = Some(SetChange::Remove { replica: ReplicaId(2) });
        let judge = |record: &SegmentRecord, hears, dead: &[u64]| {
            let hearing = hearing(hears);
            let is_dead = |server: ServerId| dead.contains(&server.0);
            judge(record, ReplicaId(2), |server| hearing.get(&server), is_dead)
        };
        assert_eq!(judge(&new, &[(1, &[])], &[2, 3]), None);
        assert_eq!(judge(&new, &[(1, &[3])], &[2]), remove);
        assert_eq!(judge(&new, &[(1, &[3])], &[2, 3]), remove, "the primary hears it");
        assert_eq!(judge(&record(&[1, 2, 3]), &[(1, &[])], &[2, 3]), remove);
    }

    #[test]
    fn a_set_at_its_floor_keeps_the_old_primary() {
        let mut record = record(&[1, 2, 3]);
        record.floor = 3;
        let hears: Hears<'_> = &[(2, &[3]), (3, &[2])];
        let handover = SetChange::Handover { to: ReplicaId(3) };
        assert_eq!(change(&record, 2, hears), handover);
    }

    #[test]
    fn a_two_member_set_removes_the_silent_member() {
        let record = record(&[1, 2]);
        let remove = SetChange::Remove { replica: ReplicaId(2) };
        assert_eq!(change(&record, 2, &[(2, &[])]), remove);
    }
}
