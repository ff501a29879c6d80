#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Moves a volume's exclusive lock once, and only to an announced destination (INV-HANDOVER).

#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{Step, attachments, events::Note, snapshot, volumes};
use crate::state::{
    command::Attach,
    handover::{Handover, Op, Stage, snapshot_name},
    outcome::{Applied, Outcome, Rejected},
    rows::{AttachState, EventKind},
};

const LIFETIME_MS: RangeInclusive<u64> = 1_000..=crate::state::handover::LIFETIME_MS_MAX;
const HOST_BYTES: RangeInclusive<usize> = 1..=255;
/// Keeps the tenures that are derived from session ids apart from those that are tokens.
const HANDED_OVER: u64 = 1 << 63;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Announce { volume, host, lifetime_ms } => announce(step, volume, host, *lifetime_ms),
        Op::Withdraw { volume, host } => withdraw(step, volume, host),
        Op::Expire { volume } => {
            if !step.state.handover(*volume).is_some_and(|h| h.has_expired(step.now_ms)) {
                return Ok(Applied::Unchanged);
            }
            finish(step, *volume, "expired");
            Ok(Applied::Done)
        }
        Op::Claim { session, force } => claim(step, *session, *force),
        Op::Decline { session } => decline(step, *session),
        Op::Yield { session } => {
            let row = attachments::find(step.state, *session)?.clone();
            attachments::end(step, &row, "yielded");
            // A source that is not ready has yet to fence its own predecessor.
            settle(step, row.volume, row.state == AttachState::Ready);
            Ok(Applied::Done)
        }
        Op::SkipSnapshot { session, cause } => skip_snapshot(step, *session, cause),
    }
}

fn skip_snapshot(step: &mut Step<'_>, session: SessionId, cause: &str) -> Outcome {
    let id = attachments::volume_of(step.state, session)?;
    let tables = &step.state.snapshots;
    match tables.named(id, &snapshot_name(session)).map(|(key, _)| tables.cuts.contains(&key.id)) {
        Some(false) => return Ok(Applied::Unchanged),
        Some(true) => snapshot::abort_cut_of(step, id),
        None => {}
    }
    let subject = step.state.volume_name(id).to_owned();
    let detail = cause.to_owned();
    let note = Note { actor: "client", reason: "no snapshot", subject, detail };
    step.event(EventKind::HandoverChanged, note);
    Ok(Applied::Done)
}

fn announce(step: &mut Step<'_>, name: &str, host: &str, lifetime_ms: u64) -> Outcome {
    if !HOST_BYTES.contains(&host.len()) {
        return Err(Rejected::invalid("the destination's host name must have 1 to 255 bytes"));
    }
    if !LIFETIME_MS.contains(&lifetime_ms) {
        return Err(Rejected::invalid("an announcement must expire in 1 second to 24 hours"));
    }
    let mut volume = volumes::named(step.state, name)?;
    let id = volume.id;
    let Some(source) = step.state.lock_holder(id) else { return Ok(Applied::Unchanged) };
    // An idle guest may already run at the destination, so its attachment is never replaced.
    if let Some((destination, handover)) = step.state.incoming(id).zip(volume.handover.as_ref()) {
        return Err(Rejected::conflict(format!(
            "volume {name:?} is already being handed over to host {:?}; if that migration has failed, run `tidewater \
             attach detach {}`, and if it has succeeded, `tidewater attach detach {}`",
            handover.host, destination.session.0, source.session.0
        )));
    }
    let host = host.to_owned();
    let expires_ms = step.now_ms.saturating_add(lifetime_ms);
    volume.handover =
        Some(Box::new(Handover { host, expires_ms, stage: Stage::Announced, tenure: 0 }));
    step.state.volumes.insert(id, volume);
    record(step, id, "announced");
    Ok(Applied::Done)
}

fn withdraw(step: &mut Step<'_>, name: &str, host: &str) -> Outcome {
    let volume = volumes::named(step.state, name)?;
    // After a claim, the source may already have stopped for good.
    let is_open = |h: &Handover| h.host.eq_ignore_ascii_case(host) && h.stage != Stage::Claimed;
    if !volume.handover.as_deref().is_some_and(is_open) {
        return Ok(Applied::Unchanged);
    }
    if let Some(destination) = step.state.incoming(volume.id).cloned() {
        attachments::end(step, &destination, "the handover was withdrawn");
    }
    finish(step, volume.id, "withdrawn");
    Ok(Applied::Done)
}

/// Attaches the destination, which uses up the announcement.
pub(super) fn admit(step: &mut Step<'_>, id: VolumeId, args: &Attach) -> SessionId {
    let session = attachments::insert(step, id, args, 0, true);
    if let Some(handover) = handover_mut(step, id) {
        handover.stage = Stage::Outgoing;
        handover.tenure = HANDED_OVER | session.0;
    }
    session
}

fn claim(step: &mut Step<'_>, session: SessionId, force: bool) -> Outcome {
    let row = attachments::find(step.state, session)?.clone();
    let Some(source) = step.state.lock_holder(row.volume).filter(|_| row.is_incoming()).cloned()
    else {
        return Ok(Applied::Unchanged);
    };
    if step.state.handover(row.volume).is_some_and(|handover| handover.stage == Stage::Declined) {
        return Err(Rejected::conflict(format!(
            "host {:?} is still using the volume, and keeps it until its client disconnects",
            source.holder.host
        )));
    }
    if force {
        attachments::end(step, &source, "did not yield");
        settle(step, row.volume, false);
    } else if let Some(handover) = handover_mut(step, row.volume) {
        handover.stage = Stage::Claimed;
    }
    Ok(Applied::Done)
}

fn decline(step: &mut Step<'_>, session: SessionId) -> Outcome {
    let id = attachments::volume_of(step.state, session)?;
    let is_source = step.state.lock_holder(id).is_some_and(|source| source.session == session);
    if !is_source || step.state.handover(id).is_none_or(|h| h.stage != Stage::Claimed) {
        return Ok(Applied::Unchanged);
    }
    if let Some(handover) = handover_mut(step, id) {
        handover.stage = Stage::Declined;
    }
    record(step, id, "declined");
    Ok(Applied::Done)
}

/// Completes or cancels a handover if its source or destination has ended. A source is fenced unless it `has_drained`.
pub(super) fn settle(step: &mut Step<'_>, id: VolumeId, has_drained: bool) {
    let Some(&Handover { stage, tenure, .. }) = step.state.handover(id) else { return };
    match (step.state.lock_holder(id).is_some(), step.state.incoming(id).map(|row| row.session)) {
        (true, Some(_)) => {}
        (true, None) if stage == Stage::Announced => {}
        (_, None) => finish(step, id, "cancelled"),
        (false, Some(session)) => {
            if !has_drained {
                attachments::raise_token(step, id);
                step.state.index.fencing.insert(session);
            }
            if let Some(row) = step.state.attachments.get_mut(&session) {
                row.state = if has_drained { AttachState::Ready } else { AttachState::Fencing };
            }
            if let Some(volume) = step.state.volumes.get_mut(&id) {
                volume.tenure = tenure;
            }
            finish(step, id, "completed");
        }
    }
}

fn handover_mut<'a>(step: &'a mut Step<'_>, id: VolumeId) -> Option<&'a mut Handover> {
    step.state.volumes.get_mut(&id)?.handover.as_deref_mut()
}

fn finish(step: &mut Step<'_>, id: VolumeId, reason: &str) {
    record(step, id, reason);
    if let Some(volume) = step.state.volumes.get_mut(&id) {
        volume.handover = None;
    }
}

fn record(step: &mut Step<'_>, id: VolumeId, reason: &str) {
    let Some((volume, handover)) = step.state.volumes.get(&id).zip(step.state.handover(id)) else {
        return;
    };
    let subject = volume.name.clone();
    let detail = format!("to host {:?}", handover.host);
    step.event(EventKind::HandoverChanged, Note { actor: "client", reason, subject, detail });
}
