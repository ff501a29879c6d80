#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Plans `predict follow --now`. `volume show` plans the same request, and so reports the same obstacle.

use tidewater_predict::planner::{Hold, Obstacle};
use tidewater_proto::ids::VolumeId;

use super::{input::Sources, monitor::Monitor, restraint::Restraints};
use crate::{
    health::readers::Reader,
    schedule::migration::request::{self, Destination, Request},
    state::{
        apply::migration::prepare,
        migration::{Reason, Spec, Start},
    },
    telemetry::Frame,
};

/// Returns the migration that brings the volume near to `reader`, or the obstacle in words. The migration has neither
/// an actor nor a request id. The caller must not hold the state lock.
pub(crate) fn plan(
    sources: &Sources<'_>,
    monitor: &Monitor,
    frame: &Frame,
    volume: VolumeId,
    reader: &Reader,
) -> Result<Start, String> {
    if sources.live.read().state.migrations.homes.contains(&volume) {
        return Err(Hold::Pinned.describe().to_owned());
    }
    let targets = monitor.follow_now(sources, frame, volume, reader);
    let targets = targets.map_err(|obstacle| describe(sources, volume, reader, obstacle))?;
    let state = &sources.live.read().state;
    let probation_ms = state.predict_settings().probation_ms;
    let wanted = Request {
        // Unlike a manual migration, one for proximity does not pin the volume.
        spec: Spec { volume, reason: Reason::Proximity, decision: None, probation_ms, request: 0 },
        actor: String::new(),
        destination: Destination::Exact(targets),
        segments: None,
        primary: None,
    };
    let mut start =
        request::plan(state, sources.overview, sources.now, &wanted, sources.stored_bytes)
            .map_err(|rejected| rejected.to_string())?;
    let (_, intents) = prepare(state, &start).map_err(|rejected| rejected.to_string())?;
    // Probation tests new replicas. Without any, it would only keep the primaries from following the next move.
    if intents.iter().all(|(_, intent)| intent.incoming().next().is_none()) {
        start.spec.probation_ms = 0;
    }
    Ok(start)
}

fn describe(sources: &Sources<'_>, volume: VolumeId, reader: &Reader, found: Obstacle) -> String {
    match found {
        Obstacle::Server(name, verdict) => {
            format!("the move needs {name}, which is ruled out: {}", verdict.describe())
        }
        Obstacle::Held(hold) => hold.describe().to_owned(),
        Obstacle::Fixed => {
            let state = &sources.live.read().state;
            let restraints = Restraints::new(state, sources);
            let records = state.segments_of(volume, 0);
            let far = records.filter(|r| !reader.location.is_local(r.primary_member().server));
            // A move is possible as soon as one distant segment is free, and the entire volume is.
            let shortest = far.filter_map(|record| restraints.of_segment(record)).min();
            match shortest.max(restraints.of_volume(state, volume)) {
                Some(restraint) => restraint.to_string(),
                None => "no nearer server can take its distant segments".to_owned(),
            }
        }
    }
}
