#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Restores a cluster from a backup. The backup's replica sets, epochs and tokens may be stale, so the
//! cluster serves nothing until the chunkservers have reported their replicas.
//!
//! ```text
//! begin (offline) ─► collecting ── ReportCopies of every server ── FinishRestore ─► serving
//! ```
//!
//! | what is known of a segment | its record after the restore |
//! | --- | --- |
//! | a record at least as new as every promised epoch | that record, without the missing replicas |
//! | only records older than a promised epoch | the complete replicas with the newest log; the others become former members |
//! | only a backup record that was never active | none |
//! | once active, but no replica remains | only the lost primary, so that reads fail instead of returning zeros |
//! | complete replicas that lack a lost replica's commits | only the lost replica, with the others as former members, until an operator decides |
//!
//! In the second case no primary is serving the newest epoch, or it would have reported its record. The
//! newest log, by epoch and sequence, contains every committed entry that survives, so only its holders may
//! continue. Every epoch and token is raised above all reported values, which fences older primaries and
//! clients.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{Epoch, Position, ReplicaId, RunId, SegmentId, ServerId, Token, VolumeId},
    record::{CopyReport, Member, SegmentRecord},
};

use super::{
    Step, erasure,
    events::Note,
    keys, migration, recovery,
    segments::{empty_record, segments_of},
    servers::run_of,
};
use crate::state::{
    ClusterState,
    command::ReportCopies,
    outcome::{Applied, Outcome, Rejected},
    rows::{EventKind, ReplicaRow, RestoreRow, VolumeRow},
    table::Single,
};

/// Replica, volume and session ids to skip: more than the cluster can have issued since the backup.
const IDS_SKIPPED: u64 = 1 << 32;
/// Trash retention after a restore: 100 years, which effectively disables expiry.
const TRASH_KEPT_MS: u64 = 100 * 365 * 24 * 3_600_000;
/// Margin added to the highest reported epoch and token, to exceed any value held by an abandoned server.
const EPOCHS_SKIPPED: u64 = 1 << 20;

/// Puts a backup's state into restore mode, awaiting reports from `servers` chunkservers. All attachments
/// end, because any may have been fenced since the backup. New ids start at `numbers_from` if it exceeds the
/// issued ids.
pub(crate) fn begin(state: &mut ClusterState, servers: u32, numbers_from: u64) {
    state.attachments.clear();
    state.index.requests.clear();
    state.index.fencing.clear();
    state.index.attached.clear();
    // Reset tenures and handovers, because another writer may have attached any volume since the backup.
    let continued: Vec<_> = state
        .volumes
        .iter()
        .filter(|(_, row)| row.tenure != 0 || row.handover.is_some())
        .map(|(&id, _)| id)
        .collect();
    for id in continued {
        if let Some(volume) = state.volumes.get_mut(&id) {
            volume.tenure = 0;
            volume.handover = None;
        }
    }
    let mut counters = state.header.counters.get(&Single).cloned().unwrap_or_default();
    // Avoid ids issued after the backup, which journals and running clients may still use.
    counters.replica = beyond(counters.replica, IDS_SKIPPED, numbers_from);
    counters.volume = beyond(counters.volume, IDS_SKIPPED, numbers_from);
    counters.session = beyond(counters.session, IDS_SKIPPED, numbers_from);
    let unused_session = counters.session;
    state.header.counters.insert(Single, counters);
    state.recovery.copies.clear();
    state.erasure.reported.clear();
    keep_trash(state);
    super::snapshot::begin_restore(state);
    super::standby::begin_restore(state);
    super::job::begin_restore(state);
    // Any token may have been used or deleted since.
    state.security.join.tokens.clear();
    super::failover::restored(state, unused_session);
    state.recovery.restore.insert(Single, RestoreRow { servers, ..RestoreRow::default() });
}

/// Disables trash expiry, because a volume may have been restored from the trash after the backup and be in
/// use.
fn keep_trash(state: &mut ClusterState) {
    let trashed: Vec<_> = state.index.trashed.iter().copied().collect();
    for id in trashed {
        if let Some(volume) = state.volumes.get_mut(&id)
            && let Some(stay) = &mut volume.trashed
        {
            stay.purge_ms = stay.deleted_ms + TRASH_KEPT_MS;
            stay.waited_ms = 0;
        }
    }
}

/// Returns a counter value safely above `last`: `from` if it is higher, otherwise `last + skipped`.
pub(crate) fn beyond(last: u64, skipped: u64, from: u64) -> u64 {
    if from > last { from } else { last + skipped }
}

/// Discards the reports of a server that has restarted.
pub(super) fn restarted(step: &mut Step<'_>, server: ServerId) {
    if let Some(row) = step.state.recovery.restore.get_mut(&Single) {
        row.reported.remove(&server);
        step.state.recovery.copies.retain(|row| row.server != server);
        step.state.erasure.reported.retain(|row| row.server != server);
    }
}

/// Whether this run of `server` has yet to report its replicas.
pub(crate) fn is_awaited(state: &ClusterState, server: ServerId, run: RunId) -> bool {
    state.restoring().is_some_and(|row| row.reported.get(&server) != Some(&run))
}

/// Known servers that have not yet reported their replicas.
pub(crate) fn awaited(state: &ClusterState, row: &RestoreRow) -> BTreeSet<ServerId> {
    let registered = state.servers.keys().copied();
    let known = registered.chain(row.named.iter().copied());
    known.filter(|server| !row.reported.contains_key(server)).collect()
}

/// Number of servers that must still report, excluding those in `without`.
pub(crate) fn missing(state: &ClusterState, row: &RestoreRow, without: &[ServerId]) -> usize {
    let given_up: BTreeSet<_> =
        without.iter().filter(|server| !row.reported.contains_key(server)).collect();
    let named = awaited(state, row).iter().filter(|server| !given_up.contains(server)).count();
    let reported = row.reported.len() + given_up.len();
    named.max((row.servers as usize).saturating_sub(reported))
}

pub(super) fn report(step: &mut Step<'_>, args: &ReportCopies) -> Outcome {
    let server = args.server;
    let registered = step.state.servers.get(&server);
    let Some(registered) = registered.filter(|row| row.run == args.run) else {
        return Err(Rejected::UnknownServer { server });
    };
    let run = registered.run;
    let Some(row) = step.state.recovery.restore.get_mut(&Single) else {
        return Ok(Applied::Unchanged);
    };
    row.named.extend(args.servers.iter().copied());
    // One intact file suffices, because every server stores all slots.
    row.keys_intact = row.keys_intact.max(args.keys_intact);
    if args.last {
        row.reported.insert(server, run);
    }
    for copy in &args.copies {
        let named = copy.record.iter().flat_map(SegmentRecord::copies).map(|copy| copy.server);
        row.named.extend(named);
        let fragments = copy.record.iter().flat_map(|record| record.coding.locations());
        row.named.extend(fragments.map(|fragment| fragment.server));
    }
    for copy in &args.copies {
        step.state.recovery.copies.insert(copy.replica, ReplicaRow { server, copy: copy.clone() });
    }
    erasure::restore::report(step.state, server, &args.fragments);
    keys::adopt(step, &args.keys);
    Ok(Applied::Done)
}

/// Reported replicas, grouped by segment.
type Reported = BTreeMap<SegmentId, Vec<ReplicaRow>>;

/// Finishes the restore, giving each segment a record newer than any reported.
pub(super) fn finish(step: &mut Step<'_>, without: &[ServerId]) -> Outcome {
    let Some(row) = step.state.restoring().cloned() else { return Ok(Applied::Unchanged) };
    let missing = missing(step.state, &row, without);
    if missing > 0 {
        return Err(Rejected::ServersAwaited { missing });
    }
    let mut reported = Reported::new();
    for (_, row) in step.state.recovery.copies.iter() {
        reported.entry(row.copy.segment).or_default().push(row.clone());
    }
    raise_counters(step, &row, &reported);
    let volumes: Vec<_> = step.state.volumes.keys().copied().collect();
    let mut raised = 0;
    for volume in volumes {
        migration::cancel(step, volume, "the metadata was restored from a backup");
        raised += restore_volume(step, volume, &reported, &row);
    }
    erasure::restore::finish(step, &row);
    let strangers = reported.keys().filter(|s| !step.state.volumes.contains(&s.volume)).count();
    step.state.recovery.copies.clear();
    step.state.recovery.restore.remove(&Single);
    let without: Vec<_> = without.iter().map(ToString::to_string).collect();
    let detail = format!(
        "{raised} segments, {} servers, given up: [{}], {strangers} segments of volumes made later",
        row.reported.len(),
        without.join(" ")
    );
    let subject = step.state.cluster().map_or_else(String::new, |c| c.uuid.clone());
    step.event(
        EventKind::ClusterRestored,
        Note { actor: "operator", reason: "restored from a backup", subject, detail },
    );
    Ok(Applied::Done)
}

/// Advances the id counters past every reported id.
fn raise_counters(step: &mut Step<'_>, row: &RestoreRow, reported: &Reported) {
    let mut counters = step.state.header.counters.get(&Single).cloned().unwrap_or_default();
    let servers = row.reported.keys().chain(&row.named).map(|server| server.0);
    counters.server = servers.fold(counters.server, u64::max);
    counters.volume = reported.keys().map(|s| s.volume.0).fold(counters.volume, u64::max);
    let replicas = reported.values().flatten().map(|row| row.copy.replica.0);
    counters.replica = replicas.fold(counters.replica, u64::max);
    step.state.header.counters.insert(Single, counters);
}

/// Raises the volume's token and rebuilds its segment records. Returns the number of segments.
fn restore_volume(
    step: &mut Step<'_>,
    id: VolumeId,
    reported: &Reported,
    row: &RestoreRow,
) -> usize {
    let first = SegmentId { volume: id, index: 0 };
    let last = SegmentId { volume: id, index: u32::MAX };
    let reported: BTreeMap<_, _> =
        reported.range(first..=last).map(|(s, copies)| (*s, copies)).collect();
    let known = step.state.segments_of(id, 0).map(|record| record.segment);
    let segments: BTreeSet<_> = known.chain(reported.keys().copied()).collect();
    let Some(volume) = raise_volume(step, id, &reported, segments.last().copied()) else {
        return 0;
    };
    let mut raised = 0;
    for &segment in &segments {
        let copies = reported.get(&segment).map(|copies| copies.as_slice()).unwrap_or_default();
        let backup = step.state.segment(segment).map(|record| record.as_ref().clone());
        let known = Known { state: step.state, row, volume: &volume, backup, copies };
        if let Some(record) = known.record(segment, step.revision) {
            step.state.put_segment(record);
            raised += 1;
        } else {
            step.state.remove_segment(segment);
        }
    }
    raised
}

/// Raises the volume's token above all reported tokens and grows the volume to cover segment `last`.
fn raise_volume(
    step: &mut Step<'_>,
    id: VolumeId,
    reported: &BTreeMap<SegmentId, &Vec<ReplicaRow>>,
    last: Option<SegmentId>,
) -> Option<VolumeRow> {
    let segment_bytes = step.state.cluster()?.segment_bytes;
    let volume = step.state.volumes.get_mut(&id)?;
    let tokens = reported.values().copied().flatten().flat_map(|row| {
        let record = row.copy.record.as_ref().map(|record| record.token);
        record.into_iter().chain([row.copy.token])
    });
    volume.token = Token(tokens.fold(volume.token, Token::max).0 + EPOCHS_SKIPPED);
    let needed = last.map_or(0, |last| last.index + 1);
    if segments_of(volume, segment_bytes) < needed {
        volume.size_bytes = u64::from(needed) * segment_bytes;
    }
    Some(volume.clone())
}

/// The backup record and replica reports for one segment.
struct Known<'a> {
    state: &'a ClusterState,
    row: &'a RestoreRow,
    volume: &'a VolumeRow,
    backup: Option<SegmentRecord>,
    copies: &'a [ReplicaRow],
}

impl Known<'_> {
    /// The segment's restored record, or `None` if it was never used.
    fn record(
        &self,
        segment: SegmentId,
        revision: tidewater_proto::ids::Revision,
    ) -> Option<SegmentRecord> {
        let newest = self.newest();
        if newest.is_some_and(|record| self.was_never_used(record)) {
            return None;
        }
        let promised = self.copies.iter().map(|row| row.copy.epoch).max().unwrap_or_default();
        let epoch = newest.map_or(promised, |record| promised.max(record.epoch));
        let mut record = newest.cloned().unwrap_or_else(|| empty_record(self.volume, segment));
        let whole = self.whole(&record);
        let mut active = None;
        let is_history_lost = record.epoch < promised && !whole.is_empty();
        if is_history_lost {
            let lost = self.lost(&record);
            longest(&mut record, whole, lost);
        } else {
            active = record.active.filter(|_| record.is_forced());
            self.keep_present(&mut record);
        }
        self.adopt_others(&mut record);
        if is_history_lost && self.state.feature_level() >= RELEASE_0_5 {
            self.discard_outsiders(&mut record);
        }
        if let Some(newest) = newest {
            recovery::after_restore(&mut record, newest);
        }
        let primary = record.members.iter().find(|m| m.replica == record.primary);
        let primary = *primary.or(record.members.first()).expect("a set has a member");
        let sets = [&mut record.members, &mut record.learners, &mut record.former];
        for member in sets.into_iter().flatten() {
            member.fresh = false;
        }
        let mut snapshots =
            self.state.snapshots_for_restored_segment(segment, &record.snapshots.deleted);
        snapshots.is_origin_unknown =
            self.backup.as_ref().is_some_and(|backup| backup.snapshots.is_origin_unknown);
        Some(SegmentRecord {
            revision,
            epoch: Epoch(epoch.0 + EPOCHS_SKIPPED),
            token: self.volume.token,
            primary: primary.replica,
            primary_run: run_of(self.state, primary.server),
            active,
            snapshots,
            ..record
        })
    }

    fn was_never_used(&self, record: &SegmentRecord) -> bool {
        record.active.is_none() && !record.copies().any(|member| self.may_be_there(member))
    }

    /// The newest record among the reports and the backup.
    fn newest(&self) -> Option<&SegmentRecord> {
        let reported = self.copies.iter().filter_map(|row| row.copy.record.as_ref());
        reported.chain(&self.backup).max_by_key(|record| (record.epoch, record.revision))
    }

    /// Complete replicas that are neither retired nor discarded, on registered servers.
    fn whole(&self, record: &SegmentRecord) -> Vec<(Position, Member)> {
        let usable = self.copies.iter().filter(|row| {
            let retired = record.retired.iter().any(|replica| replica.replica == row.copy.replica);
            let whole = !row.copy.copying && !row.copy.lost;
            let is_discarded = record.recovery.is_discarded(row.copy.replica);
            whole && !retired && !is_discarded && self.state.servers.contains(&row.server)
        });
        usable.map(|row| (row.copy.last, member(row))).collect()
    }

    /// The lost replica with the highest log position.
    fn lost(&self, record: &SegmentRecord) -> Option<(Position, Member)> {
        let known = |row: &&ReplicaRow| row.copy.lost && self.state.servers.contains(&row.server);
        let lost = self.copies.iter().filter(known);
        let lost = lost.filter(|row| !record.recovery.is_discarded(row.copy.replica));
        lost.map(|row| (row.copy.last, member(row))).max_by_key(|&(last, _)| last)
    }

    /// Whether a replica may still exist: it was reported intact, or its server has not reported.
    fn may_be_there(&self, copy: &Member) -> bool {
        let reported =
            self.copies.iter().any(|row| row.copy.replica == copy.replica && !row.copy.lost);
        let silent = !self.row.reported.contains_key(&copy.server);
        self.state.servers.contains(&copy.server) && (reported || silent)
    }

    /// Retires missing replicas. Always leaves one member, even if it is lost or a placeholder.
    fn keep_present(&self, record: &mut SegmentRecord) {
        if let (true, Some(row)) = (record.members.is_empty(), self.copies.first()) {
            let nobody = Member { replica: ReplicaId(0), server: row.server, fresh: false };
            record.primary = nobody.replica;
            record.members.push(nobody);
        }
        let lost_all = !record.members.iter().any(|member| self.may_be_there(member));
        let primary = record.primary;
        let stays =
            |member: &Member| self.may_be_there(member) || lost_all && member.replica == primary;
        let mut gone = Vec::new();
        for set in [&mut record.members, &mut record.learners] {
            gone.extend(set.extract_if(.., |member| !stays(member)));
        }
        // Keep former members reported as lost: they may be salvageable if the members are lost too.
        let is_reported =
            |member: &Member| self.copies.iter().any(|row| row.copy.replica == member.replica);
        gone.extend(record.former.extract_if(.., |member| !stays(member) && !is_reported(member)));
        gone.retain(|member| self.state.servers.contains(&member.server));
        record.retired.extend(gone);
    }

    /// Discards the former members that took no part in the epoch in which the members' log ends. A force or a return may
    /// have replaced their logs, and a catch-up would not notice the difference.
    fn discard_outsiders(&self, record: &mut SegmentRecord) {
        let reports = || self.copies.iter().map(|row| &row.copy);
        let member = reports().find(|copy| record.member(copy.replica).is_some() && !copy.lost);
        let Some(member) = member else { return };
        let outsiders = reports().filter(|copy| copy.epoch < member.last.epoch);
        record.recovery.followers.extend(outsiders.map(|copy| copy.replica));
        record.discard_followers();
    }

    /// Adds reported replicas that the record omits as former members, at most one per server, for repair to
    /// reuse or retire. Lost replicas are retired immediately.
    fn adopt_others(&self, record: &mut SegmentRecord) {
        for row in self.copies {
            let named = record.copies().any(|replica| replica.replica == row.copy.replica);
            let taken = record.copy_on(row.server).is_some();
            if named || !self.state.servers.contains(&row.server) {
                continue;
            }
            if row.copy.lost {
                record.retired.push(member(row));
            } else if !taken {
                record.former.push(member(row));
            }
        }
    }
}

fn member(row: &ReplicaRow) -> Member {
    let CopyReport { replica, .. } = row.copy;
    Member { replica, server: row.server, fresh: false }
}

/// Makes the replicas with the newest log the members, at most one per server. If a lost replica had
/// committed more, it becomes the only member.
fn longest(
    record: &mut SegmentRecord,
    mut copies: Vec<(Position, Member)>,
    lost: Option<(Position, Member)>,
) {
    copies.sort_by_key(|&(last, copy)| (std::cmp::Reverse(last), copy.replica));
    let last = copies.first().map(|&(last, _)| last);
    record.members.clear();
    record.learners.clear();
    record.former.clear();
    if let Some((_, lost)) = lost.filter(|&(committed, _)| Some(committed) > last) {
        record.members.push(lost);
        return;
    }
    for (at, copy) in copies {
        let taken = record.copy_on(copy.server).is_some();
        if Some(at) == last && !taken && record.members.len() < usize::from(record.replicas) {
            record.members.push(copy);
        }
    }
}
