#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Sets and lifts pins, which keep a volume's replicas where a migration put them.

#[cfg(test)]
mod tests;

use tidewater_proto::ids::VolumeId;

use super::{Step, events::Note, old_logs};
use crate::state::{
    ClusterState,
    migration::{Home, MigrationRow, Phase, Reason},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

/// Pins the volume of a migration that can no longer roll back.
pub(super) fn pin_after(state: &mut ClusterState, row: &MigrationRow) {
    let pins = match row.spec.reason {
        Reason::Manual => true,
        Reason::Rebalance => false,
        _ => !old_logs::leaves_planner_moves_unpinned(state),
    };
    let homes = &mut state.migrations.homes;
    let volume = row.spec.volume;
    if pins && (row.home != Home::Anywhere || !homes.contains(&volume)) {
        homes.insert(volume, row.home.clone());
    }
}

pub(super) fn unpin(step: &mut Step<'_>, name: &str, actor: &str) -> Outcome {
    let volume = super::volumes::named(step.state, name)?.id;
    let running = step.state.migrations.running.get(&volume);
    if let Some(MigrationRow { id, .. }) =
        running.filter(|row| row.spec.reason == Reason::Manual && row.phase.can_roll_back())
    {
        return Err(Rejected::conflict(format!(
            "cannot unpin volume {name:?}: migration {id} would pin it again; wait for it or roll it back"
        )));
    }
    if !step.state.migrations.homes.contains(&volume) {
        return Ok(Applied::Unchanged);
    }
    lift(step, volume, actor, "");
    Ok(Applied::Done)
}

fn lift(step: &mut Step<'_>, volume: VolumeId, actor: &str, reason: &str) {
    step.state.migrations.homes.remove(&volume);
    let subject = step.state.volume_name(volume).to_owned();
    step.event(EventKind::VolumeUnpinned, Note { actor, reason, subject, detail: String::new() });
}

/// Reduces the pins that were set below level 2 to those that an operator set.
pub(super) fn lift_planner_pins(step: &mut Step<'_>) {
    let pins = step.state.migrations.homes.iter().map(|(&volume, home)| (volume, home.clone()));
    for (volume, home) in pins.collect::<Vec<_>>() {
        match operator_pin(step.state, volume, home) {
            Some(home) => step.state.migrations.homes.insert(volume, home),
            None => lift(step, volume, "operator", "set by the planner before the upgrade"),
        }
    }
}

/// The part of the pin `home` that an operator is responsible for.
///
/// A move of the entire volume replaced the pin, and a partial move only created a missing one. So the last entire
/// move decides, but an operator's partial move after it still pins the volume in place.
fn operator_pin(state: &ClusterState, volume: VolumeId, home: Home) -> Option<Home> {
    let has_pinned = |row: &&MigrationRow| {
        row.spec.volume == volume
            && row.spec.reason != Reason::Rebalance
            && row.entered_ms(Phase::Retiring).is_some()
    };
    let moves: Vec<_> = state.migrations.all().filter(has_pinned).collect();
    let is_manual = |row: &&MigrationRow| row.spec.reason == Reason::Manual;
    let last_entire = moves.iter().rposition(|row| row.home != Home::Anywhere);
    let is_from_planner = match (last_entire, &home) {
        (Some(index), _) => !is_manual(&moves[index]),
        // The planner never named a tier.
        (None, Home::Tier(_)) => false,
        (None, Home::Servers(_)) => has_forgotten_planner_move(state, volume),
        (None, Home::Anywhere) => {
            !moves.iter().all(is_manual) || has_forgotten_planner_move(state, volume)
        }
    };
    if !is_from_planner {
        return Some(home);
    }
    moves[last_entire.unwrap_or(0)..].iter().any(is_manual).then_some(Home::Anywhere)
}

/// Whether the planner may have moved `volume` in a migration that the history no longer holds.
fn has_forgotten_planner_move(state: &ClusterState, volume: VolumeId) -> bool {
    let decisions = &state.predict.decisions;
    if (decisions.len() as u64) < state.predict_totals().decisions {
        // The oldest decisions have been dropped too. Use the volume's `acted_ms`, which never expires but is also set by a veto.
        return state.standing(volume).acted_ms.is_some();
    }
    let own = decisions.iter().filter(|(_, row)| row.recommendation.volume == volume);
    own.filter_map(|(_, row)| row.migration).any(|id| state.migrations.get(id).is_none())
}
