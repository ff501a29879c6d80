#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Segments: placement, set changes, learners, reports.

use std::{collections::BTreeSet, sync::Arc};

use tidewater_proto::{
    erasure::Coding,
    ids::{Epoch, ReplicaId, Revision, RunId, SegmentId, ServerId, Token},
    record::{Member, SegmentRecord, SetChange},
    recovery::Recovery,
    snapshot::SnapshotSet,
};

use super::{Step, events::Note, migration, recovery, servers::run_of, sets, snapshot};
use crate::state::{
    ClusterState,
    command::{Active, AddLearner, ChangeSet, CreateSegment, LearnerSource},
    outcome::{Applied, Limit, Outcome, Rejected},
    rows::{EventKind, VolumeRow},
    table::RetiredKey,
};

/// Maximum number of learners joining one segment at a time.
pub(crate) const LEARNERS_MAX: usize = 2;

/// Number of segments needed to cover `volume`.
pub(crate) fn segments_of(volume: &VolumeRow, segment_bytes: u64) -> u32 {
    volume.size_bytes.div_ceil(segment_bytes) as u32
}

fn record(state: &ClusterState, segment: SegmentId) -> Result<&Arc<SegmentRecord>, Rejected> {
    state.segment(segment).ok_or(Rejected::UnknownSegment { segment })
}

/// The record, if it is still at the epoch that the proposer saw.
pub(super) fn record_at(
    state: &ClusterState,
    segment: SegmentId,
    expected: Epoch,
) -> Result<SegmentRecord, Rejected> {
    let record = record(state, segment)?;
    if record.epoch != expected {
        return Err(Rejected::StaleEpoch { expected, actual: record.epoch });
    }
    Ok(record.as_ref().clone())
}

/// Creates a segment's initial record. Does nothing if the segment is already placed.
pub(super) fn create(step: &mut Step<'_>, args: &CreateSegment) -> Outcome {
    let segment = args.segment;
    if step.state.segment(segment).is_some() {
        return Ok(Applied::Unchanged);
    }
    let id = segment.volume;
    let volume = step.state.volumes.get(&id).filter(|v| v.trashed.is_none());
    let volume = volume.ok_or(Rejected::UnknownVolumeId { id })?.clone();
    let segment_bytes = step.state.cluster().ok_or(Rejected::NoCluster)?.segment_bytes;
    let segments = segments_of(&volume, segment_bytes);
    if segment.index >= segments {
        return Err(Rejected::PastEnd { segment, segments });
    }
    let distinct: BTreeSet<_> = args.servers.iter().collect();
    let known = distinct.iter().all(|server| step.state.servers.contains(server));
    let least = sets::floor(volume.replicas).into();
    let most = volume.replicas.into();
    if !known || !(least..=most).contains(&distinct.len()) || args.servers.len() != distinct.len() {
        return Err(Rejected::BadPlacement { wanted: volume.replicas });
    }
    let members: Vec<_> = args.servers.iter().map(|&server| new_replica(step, server)).collect();
    let record = SegmentRecord {
        epoch: Epoch(1),
        token: volume.token,
        primary: members[0].replica,
        primary_run: run_of(step.state, members[0].server),
        members,
        snapshots: step.state.snapshots_for_new_segment(id),
        coding: step.state.erasure.for_new_segment(id),
        ..empty_record(&volume, segment)
    };
    note(step, EventKind::SegmentPlaced, &record, "meta", "first use", servers_of(&record));
    step.put_segment(record);
    Ok(Applied::Done)
}

/// A record with the settings of `volume` and no replicas.
pub(super) fn empty_record(volume: &VolumeRow, segment: SegmentId) -> SegmentRecord {
    SegmentRecord {
        segment,
        revision: Revision(0),
        epoch: Epoch(0),
        token: Token(0),
        primary: ReplicaId(0),
        primary_run: RunId(0),
        members: Vec::new(),
        learners: Vec::new(),
        aside: Vec::new(),
        former: Vec::new(),
        retired: Vec::new(),
        floor: sets::floor(volume.replicas),
        replicas: volume.replicas,
        durability: volume.durability,
        active: None,
        snapshots: SnapshotSet::default(),
        coding: Coding::default(),
        recovery: Recovery::default(),
    }
}

fn new_replica(step: &mut Step<'_>, server: ServerId) -> Member {
    Member { replica: ReplicaId(step.draw(|c| &mut c.replica)), server, fresh: true }
}

fn servers_of(record: &SegmentRecord) -> String {
    let servers: Vec<_> = record.members.iter().map(|m| m.server.to_string()).collect();
    format!("{} primary {} of {}", record.epoch, record.primary_member().server, servers.join(" "))
}

fn note(
    step: &mut Step<'_>,
    kind: EventKind,
    record: &SegmentRecord,
    actor: &str,
    reason: &str,
    detail: String,
) {
    let subject = record.segment.to_string();
    step.segment_event(kind, None, Note { actor, reason, subject, detail });
}

/// Commits a set change if the record is still at the epoch that the proposer saw (INV-EPOCH).
pub(super) fn change_set(step: &mut Step<'_>, args: &ChangeSet) -> Outcome {
    let before = record_at(step.state, args.segment, args.expected_epoch)?;
    let primary = before.primary_member().server;
    if let Some(server) = args.proposer.filter(|&server| server != primary) {
        return Err(Rejected::NotPrimary { server });
    }
    // Only the serving primary knows that a learner has everything committed (docs/internals/protocol.md, rule 8).
    let by_primary = matches!(args.change, SetChange::Promote { .. } | SetChange::Withdraw);
    if by_primary && args.proposer.is_none() {
        return Err(Rejected::NotPrimary { server: ServerId(0) });
    }
    let index = &step.state.index;
    let successor = |m: &Member| (index.load(m.server).primaries, m.server);
    let incoming = step.state.migrations.intent(args.segment).map_or(0, |i| i.incoming().count());
    let mut record = sets::change(&before, args.change, incoming, successor)?;
    if matches!(args.change, SetChange::Force { .. }) {
        migration::cancel(step, args.segment.volume, "a segment was recovered by force");
    }
    if let SetChange::Recover { keep } = args.change {
        record.recovery.returnable = recovery::returnable(step.state, &before, keep);
    }
    record.primary_run = run_of(step.state, record.primary_member().server);
    record_change(step, args, &before, &record);
    step.put_segment(record);
    if matches!(args.change, SetChange::Return { .. }) {
        // The report of a cut names no epoch, so a late one from the survivor would count (INV-RETURN).
        snapshot::abort_cut_of(step, args.segment.volume);
    }
    Ok(Applied::Done)
}

fn record_change(
    step: &mut Step<'_>,
    args: &ChangeSet,
    before: &SegmentRecord,
    after: &SegmentRecord,
) {
    // A primary that leaves an oversized set has not failed. Its server is draining, and its replacement has joined.
    let is_planned = matches!(args.change, SetChange::Replace { .. })
        && before.members.len() > usize::from(before.replicas)
        && step.state.servers.get(&before.primary_member().server).is_some_and(|row| row.draining);
    let kind = if is_planned && step.state.has_level_6_trail() {
        EventKind::PrimaryMoved
    } else {
        sets::kind(args.change)
    };
    let subject = after.segment.to_string();
    let note =
        Note { actor: &args.actor, reason: &args.reason, subject, detail: servers_of(after) };
    step.segment_event(kind, sets::affected_server(before, args.change), note);
}

/// Adds a former member or a new replica as a learner. The epoch is unchanged.
pub(super) fn add_learner(step: &mut Step<'_>, args: &AddLearner) -> Outcome {
    let mut record = record_at(step.state, args.segment, args.expected_epoch)?;
    if record.joining().count() >= LEARNERS_MAX {
        return Err(Rejected::LimitReached { what: Limit::Learners, limit: LEARNERS_MAX });
    }
    let learner = match args.source {
        // Catching up would overwrite the entries that only this replica may have.
        LearnerSource::Former(replica) | LearnerSource::Slow(replica)
            if record.recovery.absent(replica).is_some() =>
        {
            return Err(Rejected::WrongRole { replica });
        }
        LearnerSource::Former(replica) if record.aside.contains(&replica) => {
            record.aside.retain(|aside| *aside != replica);
            sets::take(&mut record.learners, replica)?
        }
        LearnerSource::Former(replica) => sets::take(&mut record.former, replica)?,
        LearnerSource::Slow(replica) => {
            record.aside.push(replica);
            sets::take(&mut record.former, replica)?
        }
        LearnerSource::Spare(server) => {
            super::servers::find(step.state, server)?;
            if record.copies().any(|member| member.server == server) {
                return Err(Rejected::ServerTaken { server });
            }
            new_replica(step, server)
        }
    };
    record.learners.push(learner);
    let detail = format!("{} on {}", learner.replica, learner.server);
    note(step, EventKind::LearnerAdded, &record, "meta", &args.reason, detail);
    step.put_segment(record);
    Ok(Applied::Done)
}

/// Retires a former member or learner, so that its server deletes it. The epoch is unchanged.
pub(super) fn retire(
    step: &mut Step<'_>,
    segment: SegmentId,
    replica: ReplicaId,
    expected_epoch: Epoch,
    reason: &str,
) -> Outcome {
    let mut record = record_at(step.state, segment, expected_epoch)?;
    if step.state.migrations.intent(segment).is_some() {
        // INV-MIG: a rollback may still need the replica.
        return Err(Rejected::conflict(format!("segment {segment} is migrating")));
    }
    if record.recovery.is_discarded(replica) {
        // It is retired when the set is active at its floor.
        return Err(Rejected::WrongRole { replica });
    }
    let copy = sets::take(&mut record.former, replica)
        .or_else(|_| sets::take(&mut record.learners, replica))?;
    give_up(step, &mut record, copy, reason);
    step.put_segment(record);
    Ok(Applied::Done)
}

/// Marks a replica as retired and records the event.
pub(super) fn give_up(step: &mut Step<'_>, record: &mut SegmentRecord, copy: Member, reason: &str) {
    record.retired.push(copy);
    let detail = format!("{} on {}", copy.replica, copy.server);
    note(step, EventKind::CopyRetired, record, "meta", reason, detail);
}

/// Whether `report` comes from the current primary and advances the recorded activation.
pub(crate) fn is_news(record: &SegmentRecord, server: ServerId, report: &Active) -> bool {
    let current = report.epoch == record.epoch && record.primary_member().server == server;
    let confirmed = (report.epoch, record.confirmed_token(report.token));
    current && record.active.is_none_or(|acked| acked < confirmed)
}

pub(super) fn report_active(step: &mut Step<'_>, server: ServerId, reports: &[Active]) -> Applied {
    let mut applied = Applied::Unchanged;
    for report in reports {
        let Some(record) = step.state.segment(report.segment) else { continue };
        if !is_news(record, server, report) {
            continue;
        }
        let mut record = record.as_ref().clone();
        if record.is_forced() {
            for copy in std::mem::take(&mut record.former) {
                give_up(step, &mut record, copy, "another copy was kept by force");
            }
        }
        record.active = Some((report.epoch, record.confirmed_token(report.token)));
        recovery::retire_discarded(step, &mut record);
        // Activation contacts every member, so each has now created its replica.
        for member in &mut record.members {
            member.fresh = false;
        }
        step.put_segment(record);
        applied = Applied::Done;
    }
    applied
}

pub(super) fn report_deleted(
    step: &mut Step<'_>,
    server: ServerId,
    copies: &[(SegmentId, ReplicaId)],
) -> Applied {
    let mut applied = Applied::Unchanged;
    for &(segment, replica) in copies {
        let key = RetiredKey { server, segment, replica };
        let purged = step.state.retired.remove(&key).is_some();
        let deleted = step
            .state
            .segment(segment)
            .filter(|r| r.retired.iter().any(|c| c.replica == replica && c.server == server))
            .cloned();
        if let Some(record) = &deleted {
            let mut record = record.as_ref().clone();
            record.retired.retain(|member| member.replica != replica);
            step.put_segment(record);
        }
        if purged || deleted.is_some() {
            applied = Applied::Done;
        }
    }
    applied
}
