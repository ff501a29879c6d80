#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What a segment's record says about recovery from one member (docs/internals/protocol.md, rule 11).

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{Epoch, ReplicaId, SegmentId, Sequence, ServerId, VolumeId},
    record::{Durability, Member, SegmentRecord},
    recovery::{Absent, Unproven},
    rpc,
};

use super::{Step, batch::BATCH_MAX, events::Note, old_logs, segments::give_up};
use crate::state::{
    ClusterState,
    outcome::{Applied, Rejected},
    rows::{EventKind, is_default},
};

/// One side of the comparison of an absent replica; see [`rpc::LogReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogReport {
    pub(crate) segment: SegmentId,
    pub(crate) replica: ReplicaId,
    pub(crate) epoch: Epoch,
    pub(crate) last: Sequence,
    pub(crate) commit: Sequence,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_damaged: bool,
}

impl From<&rpc::LogReport> for LogReport {
    fn from(report: &rpc::LogReport) -> Self {
        Self {
            segment: SegmentId { volume: VolumeId(report.volume), index: report.index },
            replica: ReplicaId(report.replica),
            epoch: Epoch(report.epoch),
            last: Sequence(report.last),
            commit: Sequence(report.commit),
            is_damaged: report.is_damaged,
        }
    }
}

/// Makes `keep` the only member. `record` already has the new epoch.
pub(super) fn begin(record: &mut SegmentRecord, keep: ReplicaId) -> Result<(), Rejected> {
    if !record.is_current(keep) || record.members.len() == 1 {
        return Err(Rejected::WrongRole { replica: keep });
    }
    let epoch = record.epoch;
    for member in record.members.extract_if(.., |member| member.replica != keep) {
        record.recovery.absent.push(Absent::new(member.replica, epoch));
        record.former.push(member);
    }
    record.primary = keep;
    record.recovery.holds_requests = true;
    Ok(())
}

/// The members of `before` to which the set may return after it has begun to recover from `keep` (INV-RETURN).
pub(super) fn returnable(
    state: &ClusterState,
    before: &SegmentRecord,
    keep: ReplicaId,
) -> Vec<ReplicaId> {
    if state.feature_level() < RELEASE_0_5 {
        return Vec::new();
    }
    let intent = state.migrations.intent(before.segment);
    let trusted = before.members.iter().filter(|m| intent.is_none_or(|intent| intent.trusts(m)));
    trusted.map(|m| m.replica).filter(|&id| id != keep && before.is_current(id)).collect()
}

/// Retires the replicas that a return has discarded, if the set is now active at its floor.
pub(super) fn retire_discarded(step: &mut Step<'_>, record: &mut SegmentRecord) {
    for replica in record.take_discarded() {
        give_up(step, record, replica, "the set has returned to its former members");
    }
}

/// Ends the chance of a return for a `restored` record, because the set may have served requests that `known`, its
/// newest known record, does not show. The set may also have returned already, so a survivor that is no longer a
/// member is discarded with its learners.
pub(super) fn after_restore(restored: &mut SegmentRecord, known: &SegmentRecord) {
    if known.is_provisional() && restored.member(known.primary).is_none() {
        restored.recovery.followers.push(known.primary);
        restored.discard_followers();
    }
    restored.recovery.returnable.clear();
}

/// Marks the replicas on a restarted server that may have lost acknowledged writes: those that acknowledge writes from
/// memory, and all of them if the server's directory `is_unverified`.
pub(super) fn doubt_restarted(step: &mut Step<'_>, server: ServerId, is_unverified: bool) {
    if !old_logs::doubts_restarted_replicas(step.state) {
        return;
    }
    let records = step.state.index.on_server(server).filter_map(|id| step.state.segment(id));
    let exposed = records.filter(|record| is_unverified || record.durability == Durability::Flush);
    for record in exposed.cloned().collect::<Vec<_>>() {
        let is_trusted = |own: &&Member| {
            record.member(own.replica).is_some()
                || record.recovery.absent(own.replica).is_some()
                || record.recovery.returnable.contains(&own.replica)
        };
        let Some(member) = record.copy_on(server).filter(is_trusted) else { continue };
        let unproven = Unproven { replica: member.replica, epoch: record.epoch };
        let mut record = record.as_ref().clone();
        record.recovery.unproven.retain(|known| known.replica != unproven.replica);
        record.recovery.unproven.push(unproven);
        step.put_segment(record);
    }
}

/// The first of the reports in a heartbeat of `server` for which a recovery is waiting.
pub(crate) fn news(
    state: &ClusterState,
    server: ServerId,
    logs: &[rpc::LogReport],
) -> Vec<LogReport> {
    let reports = logs.iter().map(LogReport::from);
    reports.filter(|report| is_news(state, server, report)).take(BATCH_MAX).collect()
}

fn is_news(state: &ClusterState, server: ServerId, report: &LogReport) -> bool {
    let Some(record) = state.segment(report.segment) else { return false };
    let is_own = record.copy_on(server).is_some_and(|own| own.replica == report.replica);
    if report.is_damaged {
        return is_own && record.recovery.returnable.contains(&report.replica);
    }
    let absent = record.recovery.absent(report.replica).filter(|absent| !absent.discarded);
    absent.filter(|absent| absent.epoch == report.epoch && !absent.diverged).is_some_and(|absent| {
        match absent.surviving {
            None => record.primary_member().server == server,
            Some(_) => is_own,
        }
    })
}

pub(super) fn report_logs(step: &mut Step<'_>, server: ServerId, reports: &[LogReport]) -> Applied {
    let mut applied = Applied::Unchanged;
    for report in reports {
        let record = step.state.segment(report.segment);
        let Some(record) = record.filter(|_| is_news(step.state, server, report)) else { continue };
        let mut record = record.as_ref().clone();
        if report.is_damaged {
            record.recovery.returnable.retain(|&replica| replica != report.replica);
        } else if let Some((reason, detail)) = compare(&mut record.recovery.absent, report) {
            let detail = format!("{} on {server}{detail}", report.replica);
            let note = Note { actor: "meta", reason, subject: report.segment.to_string(), detail };
            step.segment_event(EventKind::ReplicaCompared, None, note);
        }
        step.put_segment(record);
        applied = Applied::Done;
    }
    applied
}

/// Records the primary's report, or concludes the comparison and returns the reason and the detail of its event.
fn compare(all: &mut Vec<Absent>, report: &LogReport) -> Option<(&'static str, String)> {
    let place = all.iter().position(|absent| absent.replica == report.replica)?;
    let Some(surviving) = all[place].surviving else {
        all[place].surviving = Some(report.last);
        return None;
    };
    let beyond =
        |sequence: Sequence| format!(": sequences {} to {}", surviving.next().0, sequence.0);
    if report.commit > surviving {
        all[place].diverged = true;
        return Some(("it has committed entries that the set lacks", beyond(report.commit)));
    }
    all.remove(place);
    Some(if report.last > surviving {
        ("it has entries that the set lacks, none known to be committed", beyond(report.last))
    } else {
        ("the set has all of its entries", String::new())
    })
}

#[cfg(test)]
mod return_tests;

#[cfg(test)]
mod tests {
    use tidewater_proto::record::SetChange;

    use super::*;
    use crate::{
        state::{
            command::{Active, AddLearner, ChangeSet, Command, LearnerSource, RegisterServer},
            outcome::Outcome,
        },
        testing::{World, record, register, segment},
    };

    fn change(world: &mut World, change: SetChange) -> Outcome {
        let record = world.record(0);
        let proposer = Some(record.primary_member().server);
        world.run(Command::ChangeSet(ChangeSet {
            proposer,
            ..ChangeSet::of(&record, change, "", "")
        }))
    }

    fn learn(world: &mut World, source: LearnerSource) -> Outcome {
        let expected_epoch = world.record(0).epoch;
        let reason = String::new();
        world.run(Command::AddLearner(AddLearner {
            segment: segment(0),
            expected_epoch,
            source,
            reason,
        }))
    }

    /// A set of servers 1 and 2 that is recovering from server 2.
    fn recovering() -> World {
        let mut world = World::new(4);
        let mut members = record(&[1, 2]);
        for member in &mut members.members {
            member.replica.0 += 100;
        }
        world.state.put_segment(SegmentRecord {
            replicas: 3,
            floor: 2,
            primary: ABSENT,
            ..members
        });
        change(&mut world, SetChange::Recover { keep: ReplicaId(102) }).expect("current");
        world
    }

    const ABSENT: ReplicaId = ReplicaId(101);

    fn report(world: &mut World, server: u64, last: u64, commit: u64) -> Outcome {
        let last = Sequence(last);
        let commit = Sequence(commit);
        let report = LogReport {
            segment: segment(0),
            replica: ABSENT,
            epoch: Epoch(2),
            last,
            commit,
            is_damaged: false,
        };
        world.run(Command::ReportLogs { server: ServerId(server), reports: vec![report] })
    }

    fn add_member(world: &mut World, server: u64) {
        learn(world, LearnerSource::Spare(ServerId(server))).expect("a spare");
        let replica = world.record(0).learners[0].replica;
        change(world, SetChange::Promote { replica }).expect("a learner");
    }

    #[test]
    fn requests_are_held_until_a_promotion_restores_the_floor() {
        let mut world = recovering();
        assert!(world.record(0).is_recovering());
        add_member(&mut world, 3);
        assert!(!world.record(0).is_recovering());
    }

    #[test]
    fn an_absent_replica_rejoins_only_if_the_set_has_all_that_it_committed() {
        for (last, commit, is_diverged) in [(10, 10, false), (12, 10, false), (12, 11, true)] {
            let mut world = recovering();
            assert_eq!(report(&mut world, 1, last, commit), Ok(Applied::Unchanged), "too early");
            report(&mut world, 2, 10, 0).expect("the survivor's log");
            assert_eq!(report(&mut world, 2, 10, 0), Ok(Applied::Unchanged), "a repetition");
            assert!(learn(&mut world, LearnerSource::Former(ABSENT)).is_err());
            report(&mut world, 1, last, commit).expect("the absent replica's log");
            assert_eq!(learn(&mut world, LearnerSource::Former(ABSENT)).is_err(), is_diverged);
            let mut events = world.state.events.iter().map(|(_, event)| event);
            let compared = events.find(|event| event.kind == EventKind::ReplicaCompared);
            assert_eq!(compared.expect("an event").detail.contains("sequences 11 to"), last > 10);
        }
    }

    #[test]
    fn an_absent_replica_from_a_stale_directory_stays_in_doubt() {
        let mut world = recovering();
        let restart = RegisterServer { is_unverified: true, ..register(1, 11) };
        world.run(Command::RegisterServer(restart)).expect("registered");
        add_member(&mut world, 3);
        let SegmentRecord { segment, epoch, token, .. } = world.record(0);
        let reports = vec![Active { segment, epoch, token }];
        world.run(Command::ReportActive { server: ServerId(2), reports }).expect("active");
        assert_eq!(world.record(0).recovery.unproven[0].replica, ABSENT);
    }

    #[test]
    fn a_set_that_a_restore_has_inferred_does_not_recover_before_it_has_been_active() {
        let mut world = World::new(4);
        world.state.put_segment(SegmentRecord { active: None, ..record(&[1, 2, 3]) });
        assert!(change(&mut world, SetChange::Recover { keep: ReplicaId(2) }).is_err());
    }

    #[test]
    fn a_server_with_an_absent_replica_can_be_removed_once_the_set_is_full() {
        let mut world = recovering();
        let remove = Command::RemoveServer { server: ServerId(1) };
        add_member(&mut world, 3);
        assert!(world.run(remove.clone()).is_err());
        add_member(&mut world, 4);
        let SegmentRecord { segment, epoch, token, .. } = world.record(0);
        let reports = vec![Active { segment, epoch, token }];
        world.run(Command::ReportActive { server: ServerId(2), reports }).expect("active");
        world.run(remove).expect("removed");
        assert!(world.record(0).former.is_empty() && world.record(0).recovery.is_empty());
    }
}
