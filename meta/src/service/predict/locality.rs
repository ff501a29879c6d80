//! Handlers that report how near a volume is to its reader, and that bring it nearer on request.

use std::sync::Arc;

use tidewater_proto::{ids::VolumeId, rpc};

use super::read_models;
use crate::{
    consensus::{Consensus, Failure, Reply},
    health::readers::{Reader, Readers},
    leader::jobs::{Jobs, await_heartbeats},
    predictor::{
        Predictor,
        input::Sources,
        locality::{Progress, Situation, far_segments},
        requested,
    },
    reports::Fleet,
    schedule::Overview,
    service::wire::{actor, find_volume},
    state::{
        ClusterState,
        apply::migration::check_idle,
        command::Command,
        migration::{MigrationRow, Op, Start},
        outcome::Rejected,
    },
    telemetry::{Telemetry, refresh_sizes},
};

/// A copy of the overview whose readers match the applied state. The fast loop notices an attach up to a second late.
fn present_overview(consensus: &Consensus, fleet: &Fleet, telemetry: &Telemetry) -> Arc<Overview> {
    let mut overview = fleet.overview().clone();
    let state = &consensus.view().state;
    let earlier = &overview.forecasts.readers;
    let readers =
        earlier.caught_up(state, consensus.wall_ms(), &|host| telemetry.round_trips(host));
    overview.forecasts.readers = Arc::new(readers);
    Arc::new(overview)
}

/// The host that the volume can follow, or the reason why there is none.
fn reader_of(readers: &Readers, volume: VolumeId) -> Result<&Reader, &'static str> {
    let reader = readers.get(volume).ok_or("no single host reads the volume")?;
    if !reader.location.has_local_servers() {
        return Err(
            "neither labels nor round trips show that any server is nearer to the reader than the others",
        );
    }
    Ok(reader)
}

pub(super) async fn get_locality(
    consensus: &Arc<Consensus>,
    fleet: &Fleet,
    telemetry: &Arc<Telemetry>,
    predictor: &Predictor,
    request: rpc::GetVolumeRequest,
) -> Reply<rpc::Locality> {
    consensus.linearized().await?;
    let volume = find_volume(&consensus.view().state, &request.name)?.id;
    let last_round = read_models(predictor, move |models| {
        (models.time_ms, models.volumes.get(&volume).and_then(|model| model.outlook.hold))
    });
    let (round_ms, hold) = last_round.await?;
    let overview = &present_overview(consensus, fleet, telemetry);
    let readers = &overview.forecasts.readers;
    let frame = &telemetry.current();
    let local_reads = frame.local_reads(readers, volume);
    let described = |state: &str, reason: &str| rpc::Locality {
        host: readers.get(volume).map(|reader| reader.location.host.clone()).unwrap_or_default(),
        local_reads,
        state: state.to_owned(),
        reason: reason.to_owned(),
        earliest_ms: None,
    };
    let is_attached = consensus.view().state.attachments.values().any(|row| row.volume == volume);
    // A clone's ancestor is read without an attachment of its own.
    if local_reads.is_none() && !is_attached {
        return Ok(described("unused", ""));
    }
    let reader = match reader_of(readers, volume) {
        Ok(reader) => reader,
        Err(reason) => return Ok(described("no-preference", reason)),
    };
    let is_far = far_segments(&consensus.view().state, volume, &reader.location) > 0;
    let refusal = if is_far {
        plan_request(consensus, overview, telemetry, predictor, volume, reader).await?.err()
    } else {
        None
    };
    let refusal = refusal.as_deref();
    let wall_ms = consensus.wall_ms();
    let state = &consensus.view().state;
    let situation =
        Situation { state, overview, volume, reader, frame, wall_ms, round_ms, hold, refusal };
    Ok(match situation.progress() {
        Progress::Local => described("local", ""),
        Progress::Moving { migration } => {
            described("moving", &format!("migration {migration} is running"))
        }
        Progress::Waiting { reason, earliest_ms } => {
            rpc::Locality { earliest_ms: Some(earliest_ms), ..described("waiting", reason) }
        }
        Progress::Held(reason) => described("held", reason),
        Progress::Blocked(reason) => described("blocked", &reason),
    })
}

pub(super) async fn follow_now(
    consensus: &Arc<Consensus>,
    fleet: &Fleet,
    telemetry: &Arc<Telemetry>,
    predictor: &Predictor,
    jobs: &Jobs,
    request: rpc::FollowNowRequest,
) -> Reply<rpc::FollowNowReply> {
    consensus.authoritative().await?;
    let volume = find_volume(&consensus.view().state, &request.volume)?.id;
    let refusal = |reason: &str| {
        Rejected::conflict(format!(
            "cannot move volume {:?} to its reader: {reason}",
            request.volume
        ))
    };
    await_heartbeats(consensus, fleet).await;
    refresh_sizes(consensus, telemetry, volume).await;
    // Admission also makes a retry wait for an earlier attempt.
    let _admission = jobs.admit().await?;
    let overview = &present_overview(consensus, fleet, telemetry);
    let reader = reader_of(&overview.forecasts.readers, volume).map_err(refusal)?;
    let reply = |state: &ClusterState, migration: Option<&MigrationRow>| rpc::FollowNowReply {
        host: reader.location.host.clone(),
        migration: migration.map(|row| row.id),
        segments: migration.map_or(0, |row| row.segments),
        bytes: migration.map_or(0, |row| row.bytes),
        segments_left: far_segments(state, volume, &reader.location) as u32,
    };
    {
        let state = &consensus.view().state;
        let is_same =
            |row: &&MigrationRow| request.request != 0 && row.spec.request == request.request;
        if let Some(earlier) = state.migrations.all().find(is_same) {
            return Ok(reply(state, Some(earlier)));
        }
        check_idle(state, volume)?;
        if far_segments(state, volume, &reader.location) == 0 {
            return Ok(reply(state, None));
        }
    }
    let planned = plan_request(consensus, overview, telemetry, predictor, volume, reader).await?;
    let mut start = planned.map_err(|obstacle| refusal(&obstacle))?;
    start.spec.request = request.request;
    start.actor = actor(&request.actor);
    consensus.propose(Command::Migration(Op::Start(start))).await?;
    let state = &consensus.view().state;
    let migrations = state.migrations.all().filter(|row| row.spec.volume == volume);
    Ok(reply(state, migrations.max_by_key(|row| row.id)))
}

/// Runs [`requested::plan`] on a blocking thread.
async fn plan_request(
    consensus: &Arc<Consensus>,
    overview: &Arc<Overview>,
    telemetry: &Arc<Telemetry>,
    predictor: &Predictor,
    volume: VolumeId,
    reader: &Reader,
) -> Reply<Result<Start, String>> {
    let consensus = Arc::clone(consensus);
    let telemetry = Arc::clone(telemetry);
    let overview = Arc::clone(overview);
    let reader = reader.clone();
    let planned = predictor.read_monitor(move |monitor| {
        let sources = Sources {
            live: &consensus.live,
            overview: &overview,
            now: consensus.now(),
            wall_ms: consensus.wall_ms(),
            stored_bytes: &|segment| telemetry.stored_bytes(segment),
        };
        requested::plan(&sources, monitor, &telemetry.current(), volume, &reader)
    });
    planned.await.ok_or(Failure::Stopping)
}
