#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Attachments and fencing tokens (INV-FENCE).
//!
//! | event | token |
//! | --- | --- |
//! | exclusive attach | raised |
//! | shared attach, the last writer was exclusive | raised |
//! | forced detach, or an attach that takes over | raised |
//! | expiry or resumption of a writer | raised |
//! | a handover whose source has not yielded | raised |
//! | any other attach or detach | kept |
//!
//! An exclusive attachment excludes other writers. A reader is compatible with every mode, unless it excludes writers.
//! Remaining attachments receive the new token when it is raised.

use std::cmp::Ordering;

use tidewater_proto::ids::{SessionId, Token, VolumeId};

use super::{Step, events::Note, handover, old_logs, standby::guards, volumes};
use crate::state::{
    ClusterState,
    command::{Attach, Terms},
    outcome::{Applied, Limit, Outcome, Rejected},
    rows::{AttachMode, AttachState, AttachmentRow, EventKind, Liveness, Process},
};

const ATTACHMENTS_MAX: usize = 1024;
/// Number of ended attach request ids retained per volume.
const ENDED_MAX: usize = 32;
const REQUEST_BYTES_MAX: usize = 255;

/// Builds a rejection that identifies the volume's current holder.
pub(super) fn held_by(held: &AttachmentRow) -> Rejected {
    Rejected::Attached {
        session: held.session,
        program: held.holder.program.clone(),
        instance: held.holder.instance.clone(),
        host: held.holder.host.clone(),
    }
}

pub(super) fn find(state: &ClusterState, session: SessionId) -> Result<&AttachmentRow, Rejected> {
    state.attachments.get(&session).ok_or(Rejected::UnknownSession { session })
}

/// The volume whose live contents `session` has attached.
pub(super) fn volume_of(state: &ClusterState, session: SessionId) -> Result<VolumeId, Rejected> {
    let row = state.attachments.get(&session).filter(|row| row.snapshot == 0);
    row.map(|row| row.volume).ok_or(Rejected::UnknownSession { session })
}

fn reads(mode: AttachMode) -> bool {
    mode == AttachMode::ReadOnly
}

/// Whether `held` cannot coexist with a new attachment in `mode`.
pub(crate) fn conflict(held: &AttachmentRow, mode: AttachMode, excludes_writers: bool) -> bool {
    match (reads(held.mode), reads(mode)) {
        (true, true) => false,
        (true, false) => held.excludes_writers,
        (false, true) => excludes_writers,
        (false, false) => held.mode == AttachMode::Exclusive || mode == AttachMode::Exclusive,
    }
}

/// Attaches a volume's live contents, or its snapshot with the id `snapshot` unless that is 0. A reader of a standby
/// gets the snapshot that it holds.
pub(super) fn attach(step: &mut Step<'_>, args: &Attach, snapshot: u64) -> Outcome {
    if args.request.len() > REQUEST_BYTES_MAX {
        return Err(Rejected::BadName);
    }
    // Check for a retry first, because the volume may have been renamed since.
    if let Some(&session) = step.state.index.requests.get(&args.request) {
        adopt(step, session, args.liveness);
        return Ok(Applied::Session(session));
    }
    let volume = volumes::named(step.state, &args.volume)?;
    if !args.request.is_empty() && volume.ended.contains(&args.request) {
        return Err(Rejected::RequestEnded);
    }
    super::failover::check_attach(step.state, volume.id, args)?;
    let wants_live = snapshot == 0;
    let snapshot = if wants_live { guards::admit(step.state, volume.id, args)? } else { snapshot };
    let has_same_target = |a: &AttachmentRow| {
        a.snapshot == snapshot || wants_live && guards::is_superseded(step.state, a)
    };
    let held: Vec<_> = step.state.attachments_of(volume.id).cloned().collect();
    let Terms { replaces, excludes_writers, silent, .. } = &args.terms;
    let conflicts = |a: &AttachmentRow| conflict(a, args.mode, *excludes_writers && snapshot == 0);
    // One holder may have a reader and a writer, so neither replaces the other unless they conflict.
    let is_own = |a: &AttachmentRow| {
        args.take_over_own
            && a.holder.is_same(&args.holder)
            && replaces.as_ref().is_none_or(|gone| gone.contains(&a.session))
            && (reads(a.mode) == reads(args.mode) && has_same_target(a) || conflicts(a))
    };
    let (conflicting, staying): (Vec<_>, Vec<_>) =
        held.into_iter().partition(|a| conflicts(a) || is_own(a));
    let is_gone = |a: &AttachmentRow| is_own(a) || silent.contains(&a.session);
    let may_end = |a: &AttachmentRow| args.take_over || is_gone(a);
    if let Some(old) = conflicting.iter().find(|a| may_end(a) && volume.is_continued(a, args)) {
        return Ok(Applied::Session(replace(step, old, args, "taken over")));
    }
    if volume.expects(args, step.now_ms) && !conflicting.iter().all(is_gone) {
        return Ok(Applied::Session(handover::admit(step, volume.id, args)));
    }
    if let Some(first) = conflicting.iter().find(|a| !may_end(a)) {
        return Err(held_by(first));
    }
    // Killed readers remain attached, so the limit must not lock out an exclusive writer.
    if staying.len() >= ATTACHMENTS_MAX && args.mode != AttachMode::Exclusive {
        return Err(Rejected::LimitReached { what: Limit::Attachments, limit: ATTACHMENTS_MAX });
    }
    for old in &conflicting {
        let is_silent = silent.contains(&old.session);
        end(step, old, if is_silent { "taken over after silence" } else { "taken over" });
    }
    handover::settle(step, volume.id, false);
    let raise = match args.mode {
        AttachMode::Exclusive => true,
        AttachMode::Shared => volume.exclusive_last || !conflicting.is_empty(),
        AttachMode::ReadOnly => conflicting.iter().any(|old| !reads(old.mode)),
    };
    if raise {
        raise_token(step, volume.id);
    }
    Ok(Applied::Session(begin(step, volume.id, args, snapshot)))
}

/// The attachment whose request id has the same key as `request`, which has the form `KEY/NUMBER`.
pub(crate) fn with_key<'a>(state: &'a ClusterState, request: &str) -> Option<&'a AttachmentRow> {
    let key = &request[..=request.rfind('/')?];
    let (found, session) = state.index.requests.range(key.to_owned()..).next()?;
    state.attachments.get(session).filter(|_| found.starts_with(key))
}

/// Hands an attachment to the next process of its holder. An attachment that has ended cannot be resumed, because
/// another writer may have made the holder's cache stale.
pub(super) fn resume(step: &mut Step<'_>, request: &str, process: Option<&Process>) -> Outcome {
    if request.len() > REQUEST_BYTES_MAX {
        return Err(Rejected::BadName);
    }
    let Some(old) = with_key(step.state, request).cloned() else {
        return Err(Rejected::conflict("the volume was taken over or detached"));
    };
    match request.cmp(&old.request) {
        Ordering::Equal => return Ok(Applied::Session(old.session)),
        // The late request of a dead process must not fence its successor.
        Ordering::Less => return Err(Rejected::RequestEnded),
        Ordering::Greater => {}
    }
    let args = Attach {
        volume: step.state.volume_name(old.volume).to_owned(),
        mode: old.mode,
        holder: old.holder.clone(),
        take_over: false,
        take_over_own: false,
        request: request.to_owned(),
        liveness: old.liveness,
        terms: Terms {
            process: process.cloned().map(Box::new),
            excludes_writers: old.excludes_writers,
            standby_role: old.standby_role,
            ..Terms::default()
        },
    };
    Ok(Applied::Session(replace(step, &old, &args, "resumed")))
}

/// Replaces an attachment with that of its holder's next process, which keeps its role in a handover.
fn replace(step: &mut Step<'_>, old: &AttachmentRow, args: &Attach, reason: &str) -> SessionId {
    end(step, old, reason);
    if old.is_incoming() {
        return insert(step, old.volume, args, 0, true);
    }
    if !reads(old.mode) {
        raise_token(step, old.volume);
    }
    begin(step, old.volume, args, old.snapshot)
}

/// Starts monitoring an attachment's heartbeats when its agent adopts it. A promotion creates unmonitored attachments,
/// because the agent may run any release.
fn adopt(step: &mut Step<'_>, session: SessionId, liveness: Liveness) {
    let attachments = &mut step.state.attachments;
    if liveness != Liveness::Unmonitored
        && attachments.get(&session).is_some_and(|row| row.liveness == Liveness::Unmonitored)
        && let Some(row) = attachments.get_mut(&session)
    {
        row.liveness = liveness;
    }
}

/// Gives a volume an exclusive attachment, and ends those that conflict with it.
pub(super) fn seize(step: &mut Step<'_>, id: VolumeId, args: &Attach) -> SessionId {
    let held = step.state.attachments_of(id);
    let conflicting: Vec<_> = held.filter(|a| conflict(a, args.mode, false)).cloned().collect();
    for old in &conflicting {
        end(step, old, "taken over");
    }
    handover::settle(step, id, false);
    raise_token(step, id);
    begin(step, id, args, 0)
}

/// Creates an attachment, and records it as the volume's last writer if it is one.
fn begin(step: &mut Step<'_>, id: VolumeId, args: &Attach, snapshot: u64) -> SessionId {
    if let Some(volume) = step.state.volumes.get_mut(&id).filter(|_| !reads(args.mode)) {
        volume.exclusive_last = args.mode == AttachMode::Exclusive;
        volume.tenure = match args.terms.tenure.filter(|_| volume.exclusive_last) {
            Some(tenure) if tenure != 0 && tenure == volume.tenure => tenure,
            Some(_) => volume.token.0,
            None => 0,
        };
    }
    let session = insert(step, id, args, snapshot, false);
    if !reads(args.mode) {
        super::failover::note_writer(step.state, id, args, session);
    }
    session
}

/// Creates the attachment row with the volume's current token.
pub(super) fn insert(
    step: &mut Step<'_>,
    id: VolumeId,
    args: &Attach,
    snapshot: u64,
    is_incoming: bool,
) -> SessionId {
    let session = SessionId(step.draw(|c| &mut c.session));
    let token = step.state.volumes.get(&id).map_or(Token(0), |volume| volume.token);
    let state = if is_incoming {
        AttachState::Incoming
    } else if is_fenced(step.state, id, token) {
        AttachState::Ready
    } else {
        AttachState::Fencing
    };
    let row = AttachmentRow {
        session,
        volume: id,
        mode: args.mode,
        holder: args.holder.clone(),
        token,
        state,
        request: args.request.clone(),
        created_ms: step.now_ms,
        snapshot,
        liveness: args.liveness,
        process: args.terms.process.clone(),
        excludes_writers: args.terms.excludes_writers && reads(args.mode) && snapshot == 0,
        standby_role: args.terms.standby_role.filter(|_| snapshot == 0),
    };
    let role = if is_incoming { " incoming" } else { "" };
    let detail =
        format!("{} {:?} {token}{role}", label(step.state, session), args.mode).to_lowercase();
    step.event(EventKind::Attached, note(&row, &args.volume, "", detail));
    if !args.request.is_empty() {
        step.state.index.requests.insert(args.request.clone(), session);
    }
    if state == AttachState::Fencing {
        step.state.index.fencing.insert(session);
    }
    step.state.attachments.insert(session, row);
    step.state.index.attached.insert((id, session));
    session
}

/// Names a session in an event.
fn label(state: &ClusterState, session: SessionId) -> String {
    if old_logs::spells_out_sessions(state) {
        format!("session {}", session.0)
    } else {
        session.to_string()
    }
}

fn note<'a>(row: &'a AttachmentRow, volume: &str, reason: &'a str, detail: String) -> Note<'a> {
    let actor = if row.holder.program.is_empty() { "client" } else { &row.holder.program };
    Note { actor, reason, subject: volume.to_owned(), detail }
}

/// Whether every placed segment's primary has acknowledged `token` in the current epoch.
pub(crate) fn is_fenced(state: &ClusterState, volume: VolumeId, token: Token) -> bool {
    let first = tidewater_proto::ids::SegmentId { volume, index: 0 };
    let last = tidewater_proto::ids::SegmentId { volume, index: u32::MAX };
    // A settled segment is active with the volume's token.
    state
        .index
        .unsettled
        .range(first..=last)
        .filter_map(|&segment| state.segment(segment))
        .all(|record| record.is_active() && record.active.is_some_and(|(_, acked)| acked >= token))
}

pub(super) fn ready(step: &mut Step<'_>, session: SessionId, token: Token) -> Outcome {
    let row = find(step.state, session)?;
    if row.state == AttachState::Ready {
        return Ok(Applied::Unchanged);
    }
    // The token may have been raised again since this was proposed.
    if row.is_incoming() || row.token != token || !is_fenced(step.state, row.volume, row.token) {
        return Err(Rejected::NotReady);
    }
    if let Some(row) = step.state.attachments.get_mut(&session) {
        row.state = AttachState::Ready;
    }
    step.state.index.fencing.remove(&session);
    Ok(Applied::Session(session))
}

pub(super) fn detach(step: &mut Step<'_>, session: SessionId, force: bool) -> Outcome {
    let row = find(step.state, session)?.clone();
    end(step, &row, if force { "forced" } else { "detached" });
    // The destination of a handover has written nothing, so detaching it must not fence the source.
    if force && !row.is_incoming() {
        raise_token(step, row.volume);
        // Reset the tenure, so that the fenced writer's clients cannot reconnect as if nothing had happened.
        if !reads(row.mode)
            && let Some(volume) = step.state.volumes.get_mut(&row.volume)
        {
            volume.tenure = 0;
        }
    }
    handover::settle(step, row.volume, false);
    Ok(Applied::Done)
}

/// Ends those of `sessions` that are expiring. A reader's expiry keeps the token: the volume's writer would
/// otherwise depend on the meta nodes to learn the new one.
pub(super) fn expire(step: &mut Step<'_>, sessions: &[SessionId]) -> Applied {
    let mut applied = Applied::Unchanged;
    for session in sessions {
        let row = step.state.attachments.get(session);
        let Some(row) = row.filter(|row| row.liveness == Liveness::Expiring).cloned() else {
            continue;
        };
        end(step, &row, "expired");
        if !reads(row.mode) {
            raise_token(step, row.volume);
        }
        handover::settle(step, row.volume, false);
        applied = Applied::Done;
    }
    applied
}

pub(super) fn end(step: &mut Step<'_>, row: &AttachmentRow, reason: &str) {
    step.state.attachments.remove(&row.session);
    super::attribution::release(step, &row.holder);
    step.state.index.fencing.remove(&row.session);
    step.state.index.attached.remove(&(row.volume, row.session));
    if !row.request.is_empty() {
        step.state.index.requests.remove(&row.request);
    }
    let mut name = String::new();
    if let Some(volume) = step.state.volumes.get_mut(&row.volume) {
        name.clone_from(&volume.name);
        if !row.request.is_empty() {
            volume.ended.push(row.request.clone());
            let surplus = volume.ended.len().saturating_sub(ENDED_MAX);
            volume.ended.drain(..surplus);
        }
    }
    let detail = label(step.state, row.session);
    step.event(EventKind::Detached, note(row, &name, reason, detail));
}

/// Increments the fencing token of the volume, its segment records and its remaining attachments.
pub(super) fn raise_token(step: &mut Step<'_>, id: VolumeId) {
    let Some(volume) = step.state.volumes.get_mut(&id) else { return };
    volume.token.0 += 1;
    let token = volume.token;
    let sessions: Vec<_> = step.state.attachments_of(id).map(|a| a.session).collect();
    for session in sessions {
        if let Some(row) = step.state.attachments.get_mut(&session) {
            row.token = token;
        }
    }
    for mut record in step.records_of(id) {
        record.token = token;
        step.put_segment(record);
    }
}
