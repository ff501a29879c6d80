#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Keeps every base on healthy servers. Primaries start and finish bases through their [`reports`].
//!
//! | condition | change |
//! | --- | --- |
//! | building, and the epoch has changed or a fragment's server is down | `Drain` |
//! | fragment that is damaged, on a draining server, or on one that is down for the repair delay | `Replace` |
//! | replacement on a server that is down, draining or low on space | `Damaged`, which gives it up |

pub(crate) mod forecast;
pub(crate) mod placement;
pub(crate) mod reports;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    erasure::{Base, BaseId, BaseState, Fragment, Location},
    ids::{ReplicaId, SegmentId, ServerId},
    numeric::Backoff,
    record::SegmentRecord,
};

use self::placement::Pool;
use super::World;
use crate::{
    fleet::{Liveness, Millis},
    state::{command::Command, erasure::Change},
};

/// Maximum segments examined per plan, which holds the state lock. The next plan continues the pass.
const SCAN_MAX: usize = 512;
/// A fragment is given up when the server that writes it has been down this long, or for the repair delay.
const WRITER_DOWN: Millis = 5_000;
/// The pause after the first failed replacement of a fragment. It doubles with each failure.
const RETRY_MIN: Millis = 1_000;
const RETRY_MAX: Millis = 5 * 60_000;

/// The state of fragment repair between plans.
#[derive(Clone, Debug, Default)]
pub(super) struct FragmentRepair {
    /// The next segment of an unfinished pass.
    resume_at: SegmentId,
    /// For each column that has had a replacement lately: when the next may start, and the last pause.
    retries: BTreeMap<(BaseId, usize), (Millis, Millis)>,
}

/// The segments that may need a change, in order from `first`, up to one more than [`SCAN_MAX`].
fn suspects(world: &World<'_>, first: SegmentId) -> Vec<SegmentId> {
    let index = &world.state.index.erasure;
    let limit = SCAN_MAX + 1;
    let mut segments: BTreeSet<_> = index.unsettled.range(first..).take(limit).copied().collect();
    for server in index.servers().filter(|&s| is_gone(world, s) || world.is_draining(s)) {
        segments.extend(index.on_server(server, first).take(limit));
    }
    segments.into_iter().take(limit).collect()
}

fn is_down_for(world: &World<'_>, server: ServerId, time: Millis) -> bool {
    matches!(world.liveness(server), Liveness::Dead { .. }) && world.dead_for(server) >= time
}

fn is_gone(world: &World<'_>, server: ServerId) -> bool {
    is_down_for(world, server, world.rebuild_delay(server))
}

fn has_stopped_writing(world: &World<'_>, server: ServerId) -> bool {
    is_down_for(world, server, WRITER_DOWN.min(world.timeouts.repair_delay))
}

impl FragmentRepair {
    pub(super) fn plan(&mut self, world: &World<'_>) -> Vec<Command> {
        let mut segments = suspects(world, self.resume_at);
        self.resume_at = segments.get(SCAN_MAX).copied().unwrap_or_default();
        segments.truncate(SCAN_MAX);
        self.retries.retain(|_, &mut (at, pause)| world.now < at + 2 * pause + RETRY_MAX);
        let mut commands = Vec::new();
        if segments.is_empty() {
            return commands;
        }
        let mut pool = Pool::new(world.state, world.spares);
        for record in segments.into_iter().filter_map(|segment| world.state.segment(segment)) {
            for base in &record.coding.bases {
                let changes = match base.state {
                    BaseState::Building => abandon(world, record, base).into_iter().collect(),
                    BaseState::Ready | BaseState::Draining => {
                        self.repair(world, &mut pool, record, base.clone())
                    }
                };
                commands.extend(changes.into_iter().map(|change| change.of(record.segment)));
            }
        }
        commands
    }

    /// Plans the replacements of a base. `base` is a copy, in which the chosen servers are noted.
    fn repair(
        &mut self,
        world: &World<'_>,
        pool: &mut Pool<'_>,
        record: &SegmentRecord,
        mut base: Base,
    ) -> Vec<Change> {
        // A damaged fragment counts as a source, because most of its pieces may be intact.
        let sources = base.fragments.iter().filter(|f| !world.is_dead(f.server)).count();
        let mut changes = Vec::new();
        for (column, is_lost) in by_urgency(world, &base) {
            let fragment = base.fragments[column];
            if let Some(new) = fragment.replacement {
                let is_unfit =
                    world.is_draining(new.server) || world.servers[new.server].disks.is_low;
                if is_unfit || has_stopped_writing(world, new.server) {
                    changes.push(Change::Damaged { base: base.id, fragment: new.id });
                }
                continue;
            }
            let Some(reason) = reason_to_replace(world, &fragment) else { continue };
            let can_copy = !fragment.damaged && !world.is_dead(fragment.server);
            let has_source = can_copy || sources >= usize::from(base.scheme.data);
            let (retry_at, pause) =
                self.retries.get(&(base.id, column)).copied().unwrap_or_default();
            if fragment.hash.is_none() || !has_source || world.now < retry_at {
                continue;
            }
            let Some(to) = pool.replace(&base, column, record.replicas, is_lost) else { continue };
            pool.take(&[to]);
            let pause = Backoff::new(RETRY_MIN, RETRY_MAX).after(pause);
            self.retries.insert((base.id, column), (world.now + pause, pause));
            let old = fragment.id;
            let reason = reason.to_owned();
            changes.push(Change::Replace { base: base.id, column, old, to, reason });
            let id = ReplicaId(u64::MAX);
            base.fragments[column].replacement = Some(Location { id, server: to });
        }
        changes
    }
}

/// Returns each column and whether its fragment is lost. Lost ones come first, so that they get the spare servers.
fn by_urgency(world: &World<'_>, base: &Base) -> Vec<(usize, bool)> {
    let is_lost = |fragment: &Fragment| fragment.damaged || is_gone(world, fragment.server);
    let mut columns: Vec<_> = base.fragments.iter().map(is_lost).enumerate().collect();
    columns.sort_by_key(|&(_, is_lost)| !is_lost);
    columns
}

fn reason_to_replace(world: &World<'_>, fragment: &Fragment) -> Option<&'static str> {
    if fragment.damaged {
        Some("the fragment is damaged")
    } else if is_gone(world, fragment.server) {
        Some("its server is down")
    } else {
        world.is_draining(fragment.server).then_some("its server is draining")
    }
}

/// Gives up a build that cannot finish.
fn abandon(world: &World<'_>, record: &SegmentRecord, base: &Base) -> Option<Change> {
    if base.epoch != record.epoch {
        return Some(Change::drain(base, "the epoch changed during the build"));
    }
    let is_stuck = base.fragments.iter().any(|f| has_stopped_writing(world, f.server));
    is_stuck.then(|| Change::drain(base, "a fragment's server went down during the build"))
}
