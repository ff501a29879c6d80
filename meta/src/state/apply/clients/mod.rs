#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Stores and clears the marks of gateways' clients.

#[cfg(test)]
mod tests;

use tidewater_proto::{ids::VolumeId, rpc::ClientState};

use super::Step;
use crate::state::{
    ClusterState,
    clients::{Mark, Op, Stage, Update},
    outcome::{Applied, Outcome, Rejected},
};

/// The most marks per name: one for each connection of a gateway, and as many again for interrupted connections.
const NAME_MARKS_MAX: usize = 512;
const MARKS_MAX: usize = 65_536;
/// Enough for `VOLUME@SNAPSHOT`.
const TEXT_BYTES_MAX: usize = 512;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Update(args) => update(step.state, args),
        Op::Forget { volume, client } => forget(step.state, volume, client),
    }
}

fn update(state: &mut ClusterState, args: &Update) -> Outcome {
    let is_valid =
        |text: &str| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    if !is_valid(&args.volume)
        || !args.marks.iter().all(|mark| is_valid(&mark.client) && is_valid(&mark.identity))
    {
        return Err(Rejected::invalid(format!(
            "the names in a client's mark must have 1 to {TEXT_BYTES_MAX} bytes, and no control characters"
        )));
    }
    let stored = state.client_marks(&args.volume).len();
    let mut marks = args.applied_to(state.client_marks(&args.volume));
    if marks.len() > stored {
        if marks.len() > room(state, stored) {
            // Losing a forgotten mark is safe: at worst, its gateway stores it again.
            marks.retain(|mark| mark.stage != Stage::Forgotten);
            if marks.len() > stored && count(state) + marks.len() - stored > MARKS_MAX {
                drop_forgotten(state);
            }
        }
        // No mark is evicted, because its client would then count as new.
        let stored = state.client_marks(&args.volume).len();
        marks.truncate(room(state, stored));
    }
    Ok(if store(state, &args.volume, marks) { Applied::Done } else { Applied::Unchanged })
}

fn count(state: &ClusterState) -> usize {
    state.clients.marks.values().map(Vec::len).sum()
}

/// The most marks that a name with `stored` marks may have.
fn room(state: &ClusterState, stored: usize) -> usize {
    NAME_MARKS_MAX.min(stored + MARKS_MAX.saturating_sub(count(state)))
}

fn store(state: &mut ClusterState, name: &str, marks: Vec<Mark>) -> bool {
    state.clients.marks.set(name.to_owned(), (!marks.is_empty()).then_some(marks))
}

/// Applies `change` to the marks of every name that has a mark which `is_affected`.
fn change_all(
    state: &mut ClusterState,
    is_affected: impl Fn(&Mark) -> bool,
    change: impl Fn(&mut Vec<Mark>),
) {
    let rows = state.clients.marks.iter().filter(|(_, marks)| marks.iter().any(&is_affected));
    let rows: Vec<_> = rows.map(|(name, marks)| (name.clone(), marks.clone())).collect();
    for (name, mut marks) in rows {
        change(&mut marks);
        store(state, &name, marks);
    }
}

fn drop_forgotten(state: &mut ClusterState) {
    let is_forgotten = |mark: &Mark| mark.stage == Stage::Forgotten;
    change_all(state, is_forgotten, |marks| marks.retain(|mark| !is_forgotten(mark)));
}

/// Makes all clients of a volume's live contents stale, including those that expect other writers.
pub(super) fn invalidate(state: &mut ClusterState, volume: VolumeId) {
    let is_live =
        |mark: &Mark| mark.volume == volume && mark.snapshot == 0 && mark.stage == Stage::Recorded;
    change_all(state, is_live, |marks| {
        marks.iter_mut().filter(|mark| is_live(mark)).for_each(|mark| mark.stage = Stage::Stale);
    });
}

fn forget(state: &mut ClusterState, name: &str, client: &str) -> Outcome {
    let mut marks = state.client_marks(name).to_vec();
    let mut is_found = false;
    // Keep current marks: they lock nobody out, and may protect a running client.
    for mark in &mut marks {
        if mark.client == client && state.client_state(name, mark) != ClientState::Current {
            mark.stage = Stage::Forgotten;
            is_found = true;
        }
    }
    if !is_found {
        return Err(Rejected::not_found(format!(
            "volume {name:?} has no stale client {client:?}; `tidewater attach clients` lists the clients"
        )));
    }
    Ok(if store(state, name, marks) { Applied::Done } else { Applied::Unchanged })
}
