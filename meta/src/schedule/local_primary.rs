#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Starts a new segment's primary on the host of the program that holds the volume's lock. That program then reads the
//! disk directly, and its writes save a network hop.
//!
//! The conditions mirror those of the planner's handovers towards a program, which move the segments that already exist.

use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use super::{Overview, connected::Connected};
use crate::{
    fleet::{Liveness, Millis, assess},
    health::{
        headroom::{Heat, Part},
        readers::{is_same_host, lock_host},
    },
    state::{ClusterState, predict::Mode, rows::ServerRow},
};

/// Returns the chosen `servers` with the one on the program's host first, or `None` if their order should stay.
pub(super) fn reordered(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    segment: SegmentId,
    servers: &[ServerId],
) -> Option<Vec<ServerId>> {
    let volume = segment.volume;
    // The planner's readers may be a second old, and the first write often follows the attach at once.
    let host = lock_host(state, volume).filter(|_| follows(state, volume))?;
    let rows = servers.iter().map(|server| state.servers.get(server));
    let rows = rows.collect::<Option<Vec<_>>>()?;
    let position = rows.iter().position(|row| is_same_host(&row.topology.host, &host))?;
    let local = rows[position];
    let mut reordered = servers.to_vec();
    reordered[..=position].rotate_right(1);

    let detector = &overview.detector;
    let is_suitable = is_sound(local, overview, now)
        && local.tier() <= rows[0].tier()
        && overview.forecasts.headroom.heat_with(segment, Part::Both, local.id) == Heat::Cool
        && !detector.clients.links().pins(volume)
        && Connected { state, detector, volume }.accepts(&reordered);
    is_suitable.then_some(reordered)
}

/// Whether the operator's settings let the volume follow its program without an approval, and the program is staying.
fn follows(state: &ClusterState, volume: VolumeId) -> bool {
    state.predict_settings().mode == Mode::Auto
        && !state.standing(volume).stays
        && !state.migrations.homes.contains(&volume)
        && state.handover(volume).is_none()
}

fn is_sound(row: &ServerRow, overview: &Overview, now: Millis) -> bool {
    let status = assess(row, &overview.detector, now);
    status.liveness == Liveness::Alive
        && !row.cordoned
        && !row.gives_away()
        && !status.probation.is_unstable()
        && !status.disks.is_sick
        && !status.disks.is_low
}
