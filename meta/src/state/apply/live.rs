#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the commands of live restores. Nothing here deletes a volume, because it may hold new writes.

#[cfg(test)]
pub(super) mod tests;

use tidewater_proto::{
    ids::{SegmentId, SessionId, VolumeId},
    snapshot::{Origin, source_fingerprint},
};

use super::{Step, attachments, job::note, snapshot::edit_segments, volumes};
use crate::state::{
    ClusterState,
    command::{CreateVolume, REPAIR},
    job::JobSize,
    live::{LiveRow, Op, Source},
    outcome::{Applied, Outcome, Rejected},
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match *op {
        Op::Begin { ref volume, ref source, ref plan, request } => {
            begin(step, volume, source, plan, request)
        }
        Op::Claim { session, ref source } => claim(step, session, source),
        Op::Progress { session, done_bytes } => {
            let (volume, row) = step.state.live_restore_of(session)?;
            let row = LiveRow { done_bytes, ..row.clone() };
            step.state.jobs.live.insert(volume, row);
            Ok(Applied::Done)
        }
        Op::Finish { session } => {
            let (volume, _) = step.state.live_restore_of(session)?;
            finish(step, volume, "operator");
            Ok(Applied::Done)
        }
    }
}

fn new_row(step: &Step<'_>, fingerprint: u64) -> LiveRow {
    LiveRow {
        fingerprint,
        source: None,
        request: 0,
        session: None,
        started_ms: step.now_ms,
        done_bytes: 0,
        plan: JobSize::default(),
        restored: false,
    }
}

fn begin(
    step: &mut Step<'_>,
    args: &CreateVolume,
    source: &Source,
    plan: &JobSize,
    request: u64,
) -> Outcome {
    if let Some(id) = step.state.volume_named(&args.name).map(|row| row.id)
        && step.state.jobs.live.get(&id).is_some_and(|row| request != 0 && row.request == request)
    {
        return Ok(Applied::Volume(id));
    }
    if args.size_bytes < source.size_bytes {
        let message =
            format!("the volume is smaller than its source of {} bytes", source.size_bytes);
        return Err(Rejected::invalid(message));
    }
    let applied = volumes::create(step, args)?;
    if let Applied::Volume(id) = applied {
        let blank = new_row(step, source_fingerprint(&source.id));
        let row = LiveRow { source: Some(source.clone()), request, plan: plan.clone(), ..blank };
        step.state.jobs.live.insert(id, row);
    }
    Ok(applied)
}

fn claim(step: &mut Step<'_>, session: SessionId, source: &Source) -> Outcome {
    let volume = attachments::volume_of(step.state, session)?;
    let name = step.state.volume_name(volume).to_owned();
    let Some(mut row) = step.state.jobs.live.get(&volume).cloned() else {
        return Err(Rejected::conflict(format!("volume {name:?} has no unfinished live restore")));
    };
    if row.fingerprint != source_fingerprint(&source.id) {
        return Err(Rejected::conflict(format!(
            "volume {name:?} is being restored from {}, and {} has other contents",
            row.label(),
            source.id
        )));
    }
    if row.session == Some(session) {
        return Ok(Applied::Unchanged);
    }
    end_job(step, volume);
    // Rebuilt metadata infers the size from the placed segments, which omits missing data beyond the last of them.
    if let Some(own) = step.state.volumes.get_mut(&volume) {
        own.size_bytes = own.size_bytes.max(source.size_bytes);
    }
    row.session = Some(session);
    // The job finishes a restore that had finished before, so no single version table has to be trusted for that.
    row.restored = false;
    row.plan.total_bytes = source.data_bytes;
    row.source = Some(source.clone());
    step.state.jobs.live.insert(volume, row);
    note(step, "operator", volume, "restore started".to_owned());
    Ok(Applied::Done)
}

/// The attachment of the volume's job, which may have ended.
pub(super) fn job_session(state: &ClusterState, volume: VolumeId) -> Option<SessionId> {
    state.jobs.live.get(&volume)?.session
}

/// Detaches the volume's job, if it has one. The job needs no fencing, because its copies never replace data.
pub(super) fn end_job(step: &mut Step<'_>, volume: VolumeId) {
    if let Some(session) = job_session(step.state, volume) {
        // The session is unknown if it has already ended.
        drop(attachments::detach(step, session, false));
    }
}

pub(super) fn pause(step: &mut Step<'_>, volume: VolumeId) {
    end_job(step, volume);
    if let Some(row) = step.state.jobs.live.get_mut(&volume) {
        row.session = None;
    }
    note(step, "operator", volume, "restore paused".to_owned());
}

fn finish(step: &mut Step<'_>, volume: VolumeId, actor: &str) {
    step.state.jobs.live.remove(&volume);
    edit_segments(step, volume, |_, set| set.origin = Origin::Flattened);
    note(step, actor, volume, "restore finished".to_owned());
}

/// Marks the links of a metadata backup.
pub(super) fn begin_restore(state: &mut ClusterState) {
    for volume in state.jobs.live.iter().map(|(&volume, _)| volume).collect::<Vec<_>>() {
        if let Some(row) = state.jobs.live.get_mut(&volume) {
            row.restored = true;
        }
    }
}

/// Corrects older or rebuilt metadata with the origin in a segment's version table.
pub(super) fn take_origin(step: &mut Step<'_>, segment: SegmentId, origin: Origin) {
    let SegmentId { volume, index } = segment;
    match (origin, step.state.jobs.live.get(&volume).map(|row| row.restored)) {
        (Origin::Flattened, Some(true)) => finish(step, volume, REPAIR),
        // A job has resumed a restore that had finished after the metadata backup.
        (Origin::Flattened, Some(false)) => {
            edit_segments(step, volume, |other, set| {
                if other == index {
                    set.origin = Origin::Flattened;
                }
            });
            let detail = format!(
                "restore ended for segment {index}, whose replica no longer records missing data"
            );
            note(step, REPAIR, volume, detail);
        }
        (Origin::Restore { source }, None) => {
            let row = LiveRow { restored: true, ..new_row(step, source) };
            step.state.jobs.live.insert(volume, row);
            edit_segments(step, volume, |_, set| set.origin = origin);
            note(step, REPAIR, volume, "restore found on the chunkservers".to_owned());
        }
        (Origin::Empty | Origin::Flattened | Origin::Clone { .. } | Origin::Restore { .. }, _) => {}
    }
}
