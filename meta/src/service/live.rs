//! The methods of the `Jobs` service for live restores. See docs/internals/live-restore.md.

use std::{pin::pin, time::Duration};

use tidewater_proto::{
    geometry::{CHUNK_BYTES, SEGMENT_BYTES, VOLUME_BYTES_MAX},
    ids::{SessionId, VolumeId},
    rpc::{self, LiveJobState, WantChunkResult},
};
use tokio::time::timeout;

use super::{jobs::plan, keys, volumes};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::{demands::Answer, jobs::Jobs},
    schedule::jobs::JobId,
    state::{
        ClusterState,
        command::{Command, CreateVolume},
        job,
        live::{LiveRow, Op, Source, SourceKind},
        outcome::Rejected,
        snapshot::Ranges,
    },
};

/// How long a demand waits for its answer, and a job for a demand. Shorter than the callers' timeouts.
const WAIT: Duration = Duration::from_secs(1);
const TEXT_BYTES_MAX: usize = 4096;

fn command(op: Op) -> Command {
    Command::Job(job::Op::Live(Box::new(op)))
}

fn is_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control)
}

/// The segments that the byte ranges touch. Returns `None` unless the ranges ascend and end within `size_bytes`.
fn segments(bounds: &[u64], size_bytes: u64, segment_bytes: u64) -> Option<Ranges> {
    let (ranges, []) = bounds.as_chunks::<2>() else { return None };
    let is_inside = bounds.last().is_none_or(|&end| end <= size_bytes.min(VOLUME_BYTES_MAX));
    if !bounds.is_sorted() || !is_inside {
        return None;
    }
    let mut merged: Vec<(u32, u32)> = Vec::new();
    for &[start, end] in ranges.iter().filter(|[start, end]| start < end) {
        let first = (start / segment_bytes) as u32;
        let last = ((end - 1) / segment_bytes) as u32;
        match merged.last_mut() {
            Some((_, previous)) if first <= *previous + 1 => *previous = last,
            _ => merged.push((first, last)),
        }
    }
    Some(Ranges(merged))
}

fn parse(state: &ClusterState, source: Option<rpc::LiveSource>) -> Reply<Source> {
    let invalid = |reason| Failure::Invalid { field: "source", reason };
    let source = source.ok_or_else(|| invalid("missing"))?;
    let kind = match source.kind() {
        rpc::LiveSourceKind::Backup => SourceKind::Backup,
        rpc::LiveSourceKind::Image => SourceKind::Image,
    };
    let rpc::LiveSource { location, id, size_bytes, data_bytes, data_ranges, .. } = source;
    if id.is_empty() || !is_text(&id) || !is_text(&location) {
        return Err(invalid(
            "no id, or an id or location with control characters or over 4,096 bytes",
        ));
    }
    if size_bytes > VOLUME_BYTES_MAX {
        return Err(Rejected::BadSize { size_bytes }.into());
    }
    let segment_bytes = state.cluster().map_or(SEGMENT_BYTES, |cluster| cluster.segment_bytes);
    let segments = segments(&data_ranges, size_bytes, segment_bytes)
        .ok_or_else(|| invalid("its ranges must be ascending pairs within its size"))?;
    Ok(Source { kind, location, id, size_bytes, data_bytes, segments })
}

/// Describes a link without its segments, which only an attached client needs.
pub(super) fn describe(row: &LiveRow) -> rpc::LiveRestore {
    let source = row.source.as_ref().map(|source| {
        let kind = match source.kind {
            SourceKind::Backup => rpc::LiveSourceKind::Backup,
            SourceKind::Image => rpc::LiveSourceKind::Image,
        };
        rpc::LiveSource {
            kind: kind.into(),
            location: source.location.clone(),
            id: source.id.clone(),
            size_bytes: source.size_bytes,
            data_bytes: source.data_bytes,
            data_ranges: Vec::new(),
        }
    });
    rpc::LiveRestore {
        source,
        request: row.request,
        done_bytes: row.done_bytes,
        segment_ranges: Vec::new(),
    }
}

pub(super) fn describe_with_segments(row: &LiveRow) -> rpc::LiveRestore {
    let segment_ranges = match &row.source {
        Some(source) => {
            source.segments.0.iter().flat_map(|&range| <[u32; 2]>::from(range)).collect()
        }
        // Without the source, any segment may lack data.
        None => vec![0, u32::MAX],
    };
    rpc::LiveRestore { segment_ranges, ..describe(row) }
}

pub(super) async fn begin_live_restore(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::BeginLiveRestoreRequest,
) -> Reply<rpc::Volume> {
    let rpc::BeginLiveRestoreRequest { volume, source, keys, request } = request;
    let keys = keys.map(keys::checked).transpose()?;
    let volume =
        CreateVolume { keys, ..volumes::parse(consensus, volume.unwrap_or_default()).await? };
    let admission = jobs.admit().await?;
    let source = parse(&consensus.view().state, source)?;
    if source.kind == SourceKind::Image && volume.keys.is_some() {
        let reason = "a live import would store plaintext in an encrypted volume";
        return Err(Failure::Invalid { field: "keys", reason });
    }
    let earlier = consensus.view().state.volume_named(&volume.name).map(|row| row.id);
    let demand = admission.check(earlier.map(JobId::Restore).as_ref(), |sources, others| {
        let demand = sources.import_demand(source.data_bytes, volume.replicas, others);
        sources.admit("new volume", &demand, others).map(|()| demand)
    })?;
    let plan = plan(source.data_bytes, demand);
    volumes::change(consensus, command(Op::Begin { volume, source, plan, request })).await
}

pub(super) async fn claim_live_restore(
    consensus: &Consensus,
    request: rpc::ClaimLiveRestoreRequest,
) -> Reply<rpc::Empty> {
    consensus.authoritative().await?;
    let source = parse(&consensus.view().state, request.source)?;
    consensus.execute(command(Op::Claim { session: SessionId(request.session), source })).await
}

fn job_state(state: &ClusterState, volume: VolumeId, session: SessionId) -> LiveJobState {
    if state.volumes.get(&volume).is_none_or(|row| row.trashed.is_some()) {
        return LiveJobState::Deleted;
    }
    match state.jobs.live.get(&volume).map(|row| row.session) {
        None => LiveJobState::Finished,
        Some(None) => LiveJobState::Paused,
        Some(Some(other)) if other != session => LiveJobState::Replaced,
        Some(Some(_)) if state.attachments.contains(&session) => LiveJobState::Running,
        Some(Some(_)) => LiveJobState::Expired,
    }
}

pub(super) async fn report_live_restore(
    consensus: &Consensus,
    jobs: &Jobs,
    report: rpc::LiveJobReport,
) -> Reply<rpc::LiveJobStatus> {
    let volume = VolumeId(report.volume);
    let session = SessionId(report.session);
    consensus.authoritative().await?;
    let recorded = {
        let state = &consensus.view().state;
        let is_running = job_state(state, volume, session) == LiveJobState::Running;
        state.jobs.live.get(&volume).filter(|_| is_running).map(|row| row.done_bytes)
    };
    if let Some(recorded) = recorded {
        let printable = report.problem.chars().map(|c| if c.is_control() { ' ' } else { c });
        jobs.demands.hear(volume, printable.take(TEXT_BYTES_MAX / 4).collect(), consensus.now());
        let progress = report.done_bytes.filter(|&done_bytes| done_bytes != recorded);
        let op = if report.is_complete {
            Some(Op::Finish { session })
        } else {
            progress.map(|done_bytes| Op::Progress { session, done_bytes })
        };
        if let Some(op) = op {
            match consensus.propose(command(op)).await {
                // The job has just lost its place, and the reply says how.
                Ok(_) | Err(Failure::Rejected(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    let state = &consensus.view().state;
    Ok(rpc::LiveJobStatus {
        state: job_state(state, volume, session).into(),
        name: state.volume_name(volume).to_owned(),
    })
}

pub(super) async fn take_demands(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Demands> {
    consensus.authoritative().await?;
    let (volume, _) = consensus.view().state.live_restore_of(SessionId(request.session))?;
    let arrivals = jobs.demands.arrivals(volume);
    // Created before the queue is read, so that it misses no demand.
    let arrived = pin!(arrivals.notified());
    let mut chunks = jobs.demands.take(volume, consensus.now());
    if chunks.is_empty() {
        drop(timeout(WAIT, arrived).await);
        // A job that was replaced meanwhile must leave the demands to its successor.
        consensus.view().state.live_restore_of(SessionId(request.session))?;
        chunks = jobs.demands.take(volume, consensus.now());
    }
    Ok(rpc::Demands { chunks })
}

pub(super) async fn answer_demand(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::DemandAnswer { session, chunk, is_damaged }: rpc::DemandAnswer,
) -> Reply<rpc::Empty> {
    consensus.authoritative().await?;
    let (volume, _) = consensus.view().state.live_restore_of(SessionId(session))?;
    jobs.demands.answer(volume, chunk, if is_damaged { Answer::Damaged } else { Answer::Copied });
    Ok(rpc::Empty {})
}

pub(super) async fn want_chunk(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::WantChunkRequest { session, chunk }: rpc::WantChunkRequest,
) -> Reply<rpc::WantChunkReply> {
    let reply = |result: WantChunkResult| Ok(rpc::WantChunkReply { result: result.into() });
    let session = SessionId(session);
    consensus.authoritative().await?;
    let volume = {
        let state = &consensus.view().state;
        let id =
            state.attachments.get(&session).ok_or(Rejected::UnknownSession { session })?.volume;
        let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
        if chunk >= volume.size_bytes.div_ceil(CHUNK_BYTES) {
            return Err(Failure::Invalid {
                field: "chunk",
                reason: "beyond the end of the volume",
            });
        }
        if !state.jobs.live.contains(&id) {
            return reply(WantChunkResult::Finished);
        }
        id
    };
    let Some(mut answered) = jobs.demands.want(volume, session, chunk) else {
        return reply(WantChunkResult::Busy);
    };
    drop(timeout(WAIT, answered.changed()).await);
    let answer = *answered.borrow();
    reply(match answer {
        Some(Answer::Copied) => WantChunkResult::Copied,
        Some(Answer::Damaged) => WantChunkResult::Damaged,
        None => WantChunkResult::Pending,
    })
}

pub(super) async fn list_live_sources(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::LiveSources> {
    consensus.authoritative().await?;
    let state = &consensus.view().state;
    Ok(rpc::LiveSources {
        fingerprints: state.jobs.live.values().map(|row| row.fingerprint).collect(),
        is_complete: !state.volumes.iter().any(|(&id, _)| state.is_origin_unknown(id)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_segment_is_recorded_if_any_range_touches_it(mut bounds in vec(0..200_u64, 0..12)) {
            bounds.sort_unstable();
            let Some(recorded) = segments(&bounds, 200, 16) else {
                prop_assert!(bounds.len() % 2 == 1);
                return Ok(());
            };
            let bytes = bounds.chunks(2).flat_map(|pair| pair[0]..pair[1]);
            let mut touched: Vec<_> = bytes.map(|byte| (byte / 16) as u32).collect();
            touched.dedup();
            prop_assert_eq!(recorded, Ranges::of(touched));
        }
    }

    #[test]
    fn ranges_must_ascend_within_the_source() {
        assert_eq!(segments(&[32, 48, 0, 16], 64, 16), None);
        assert_eq!(segments(&[0, 65], 64, 16), None);
    }
}
