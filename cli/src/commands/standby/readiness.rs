//! Decides which groups of standbys a promotion can take, and what keeps it from the others.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_backup::standby::source_key;
use tidewater_client::rpc::{self, StandbyProblemKind as Kind, StandbyState};

use super::view::is_only_demoted;

/// Standbys that are promoted together.
pub(super) struct Group<'a> {
    pub(super) members: Vec<&'a rpc::Standby>,
    /// Why the group must not be promoted.
    pub(super) obstacle: Option<String>,
}

/// The groups of the standbys that `is_chosen` accepts, in the order of their first names.
pub(super) fn groups<'a>(
    standbys: &'a [rpc::Standby],
    is_chosen: impl Fn(&str) -> bool,
    problems: &[rpc::StandbyProblem],
    force: bool,
) -> Vec<Group<'a>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for standby in standbys {
        let alone = if standby.group == 0 { standby.volume_id } else { 0 };
        groups.entry((standby.group, alone)).or_default().push(standby);
    }
    groups.retain(|_, members| members.iter().any(|member| is_chosen(&member.volume)));
    let superseded = problems.iter().filter(|problem| problem.kind() == Kind::Superseded);
    let mut doubts: BTreeMap<_, _> =
        superseded.map(|problem| (problem.volume.as_str(), problem.message.clone())).collect();
    doubts.extend(torn(groups.values().flatten().copied()));
    let obstacle = |standby: &&rpc::Standby| {
        let name = &standby.volume;
        let doubt = match standby.state() {
            StandbyState::Promoted => return None,
            StandbyState::Empty => {
                return Some(format!(
                    "standby {name:?} holds no complete backup; run `tidewater standby update`"
                ));
            }
            _ if force => return None,
            StandbyState::Unverified => {
                format!("standby {name:?} is unverified after a metadata restore")
            }
            _ if is_only_demoted(standby) => {
                format!(
                    "standby {name:?} has received no backup since its demotion; run `tidewater standby update`"
                )
            }
            _ => doubts.get(name.as_str())?.clone(),
        };
        Some(format!("{doubt}; --force promotes it as it is"))
    };
    let judge = |members: Vec<&'a rpc::Standby>| Group {
        obstacle: members.iter().find_map(&obstacle),
        members,
    };
    let mut groups: Vec<_> = groups.into_values().map(judge).collect();
    groups.sort_by_key(|group| group.members.first().copied().map(|first| &first.volume));
    groups
}

/// The standbys that their source still backs up together, but that hold different points in time. A standby that
/// only an older backup lists has been separated from it on purpose.
fn torn<'a>(standbys: impl Iterator<Item = &'a rpc::Standby>) -> BTreeMap<&'a str, String> {
    let following = standbys.filter(|standby| standby.state() != StandbyState::Promoted);
    let held: BTreeMap<_, _> = following
        .filter_map(|own| Some((source_key(own), (own.volume.as_str(), own.backup.as_ref()?))))
        .collect();
    let mut torn = BTreeMap::new();
    for (&(cluster, _), &(name, backup)) in &held {
        let members = backup.group.iter().filter_map(|&id| held.get(&(cluster, id)));
        for &(older, _) in members.filter(|(_, other)| other.snapshot_id < backup.snapshot_id) {
            let text = format!(
                "standbys {name:?} and {older:?} belong to one group, but hold different points in time; run \
                 `tidewater standby update`"
            );
            torn.extend([(name, text.clone()), (older, text)]);
        }
    }
    torn
}

/// The volumes that should have a standby and have none, each with the cause.
pub(super) fn missing<'a>(
    groups: &[Group<'_>],
    is_chosen: impl Fn(&str) -> bool,
    problems: &'a [rpc::StandbyProblem],
) -> BTreeMap<&'a str, &'a str> {
    let members = groups.iter().flat_map(|group| &group.members);
    let present: BTreeSet<_> = members.map(|member| member.volume.as_str()).collect();
    let missing = problems.iter().filter(|problem| {
        let name = problem.volume.as_str();
        problem.kind() == Kind::Missing
            && !name.is_empty()
            && is_chosen(name)
            && !present.contains(name)
    });
    missing.map(|problem| (problem.volume.as_str(), problem.message.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standby(id: u64, snapshot_id: u64, group: &[u64]) -> rpc::Standby {
        rpc::Standby {
            volume: id.to_string(),
            state: StandbyState::Ready.into(),
            source: Some(rpc::StandbySource { volume_id: id, ..Default::default() }),
            backup: Some(rpc::StandbyBackup {
                snapshot_id,
                group: group.to_vec(),
                ..Default::default()
            }),
            group: snapshot_id,
            ..Default::default()
        }
    }

    #[test]
    fn members_at_different_times_are_blocked_unless_the_newer_has_left_the_group() {
        for (newer_group, force, is_blocked) in
            [(&[1, 2][..], false, true), (&[1, 2][..], true, false), (&[][..], false, false)]
        {
            let standbys = [standby(1, 9, newer_group), standby(2, 5, &[1, 2]), standby(3, 7, &[])];
            let groups = groups(&standbys, |_| true, &[], force);
            let blocked: Vec<_> = groups.iter().map(|group| group.obstacle.is_some()).collect();
            assert_eq!(blocked, [is_blocked, is_blocked, false]);
        }
    }
}
