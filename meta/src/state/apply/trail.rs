#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records the leader's observations as events: outages of chunkservers, and the ends of drains and bursts.

use tidewater_proto::ids::ServerId;

use super::{
    Step,
    events::{Note, bursts},
    servers,
};
use crate::state::{
    outcome::{Applied, Outcome},
    rows::{EventKind, ServerRow},
    trail::{Op, Recorded},
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::EndBursts => Ok(bursts::end(step)),
        Op::ServerDown { server, is_shutdown } => server_down(step, *server, *is_shutdown),
        Op::ServerUp { server } => Ok(server_up(step, *server)),
        Op::ServerDrained { server } => server_drained(step, *server),
        Op::DeviceDrained { server, device } => Ok(device_drained(step, *server, device)),
    }
}

/// Changes what is recorded about `server`. Returns whether the record differs afterwards.
fn update(step: &mut Step<'_>, server: ServerId, change: impl FnOnce(&mut Recorded)) -> bool {
    let mut recorded = step.state.recorded_about(server);
    change(&mut recorded);
    let row = (recorded != Recorded::default()).then_some(recorded);
    step.state.monitoring.trail.servers.set(server, row)
}

fn record(step: &mut Step<'_>, kind: EventKind, server: ServerId, detail: &str) -> Applied {
    step.event(kind, Note::by("meta", server.to_string(), detail));
    Applied::Done
}

fn server_down(step: &mut Step<'_>, server: ServerId, is_shutdown: bool) -> Outcome {
    servers::find(step.state, server)?;
    let now_ms = step.now_ms;
    if !update(step, server, |own| own.down_since_ms = own.down_since_ms.or(Some(now_ms))) {
        return Ok(Applied::Unchanged);
    }
    let detail = if is_shutdown { "shutdown" } else { "no heartbeats" };
    Ok(record(step, EventKind::ServerDown, server, detail))
}

fn server_up(step: &mut Step<'_>, server: ServerId) -> Applied {
    let Some(since_ms) = step.state.recorded_about(server).down_since_ms else {
        return Applied::Unchanged;
    };
    update(step, server, |own| own.down_since_ms = None);
    let detail = format!("after {} ms", step.now_ms.saturating_sub(since_ms));
    record(step, EventKind::ServerUp, server, &detail)
}

fn server_drained(step: &mut Step<'_>, server: ServerId) -> Outcome {
    let is_drained = step.state.is_drained(servers::find(step.state, server)?);
    if !is_drained || !update(step, server, |own| own.is_drained = true) {
        return Ok(Applied::Unchanged);
    }
    Ok(record(step, EventKind::ServerDrainEnded, server, "finished"))
}

fn device_drained(step: &mut Step<'_>, server: ServerId, device: &str) -> Applied {
    let add = |own: &mut Recorded| own.drained_devices.extend([device.to_owned()]);
    if !step.state.is_draining(server, device) || !update(step, server, add) {
        return Applied::Unchanged;
    }
    record(step, EventKind::DeviceChanged, server, &format!("{device} is drained"))
}

/// Must be called when a server stops draining, with its row from before. Records how the drain has ended, unless the
/// leader has already reported that it finished.
pub(super) fn stop_drain(step: &mut Step<'_>, before: &ServerRow) {
    let was_recorded = update(step, before.id, |own| own.is_drained = false);
    if !was_recorded && step.state.has_level_6_trail() {
        let detail = if step.state.is_drained(before) { "finished" } else { "cancelled" };
        let note = Note::by("operator", before.id.to_string(), detail);
        step.event(EventKind::ServerDrainEnded, note);
    }
}

/// Must be called when a device starts or stops draining, so that the end of its next drain is recorded too.
pub(super) fn reset_device(step: &mut Step<'_>, server: ServerId, device: &str) {
    update(step, server, |own| own.drained_devices.retain(|name| name != device));
}
