//! Creates and expires the snapshots taken during a lock handover, after the source's last write and before the
//! destination's first.
//!
//! Sessions recognise a migration that copies a volume onto itself only by its pattern. If they miss one, the snapshot
//! allows its writes to be undone.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::{SessionId, VolumeId};
use tokio::time::{sleep, timeout};

use super::snapshot::{Snapshotter, create};
use crate::{
    consensus::{Consensus, Failure, Reply},
    health::clocks::SteadyClock,
    reports::Fleet,
    schedule::{Overview, migration::request::usable_bytes},
    state::{
        ClusterState,
        command::Command,
        handover::{self, snapshot_name},
        snapshot::{Begin, Op},
    },
};

/// The longest that a destination's first write waits for the snapshot.
const WAIT: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(250);
const KEEP_MS: u64 = 24 * 3_600_000;
/// The most handover snapshots that a volume keeps.
const KEPT_MAX: usize = 4;
/// A server with less usable space than this causes handover snapshots to be deleted. It exceeds the data that a server
/// can receive between reporting its space and the deletion.
const MARGIN_BYTES: u64 = 1 << 30;

/// Snapshots the volume that `session` has just received, or records why that has failed.
pub(crate) async fn preserve(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    session: SessionId,
) -> Reply<()> {
    let volume = {
        let state = &consensus.view().state;
        state.attachments.get(&session).map(|row| state.volume_name(row.volume).to_owned())
    };
    let Some(volume) = volume else { return Ok(()) };
    let volumes = vec![volume];
    let name = snapshot_name(session);
    let begin = Begin { volumes, name, request: session.0, ..Begin::default() };
    let cause = match timeout(WAIT, create(consensus, snapshotter, begin)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(Failure::Rejected(rejected))) => rejected.to_string(),
        Ok(Err(failure)) => return Err(failure),
        Err(_) => format!("the snapshot took longer than {} s", WAIT.as_secs()),
    };
    consensus.propose(Command::Handover(handover::Op::SkipSnapshot { session, cause })).await?;
    Ok(())
}

/// Whether a server of `volume` has so little space that keeping the handover snapshots could fill it.
fn lacks_space(state: &ClusterState, overview: &Overview, volume: VolumeId) -> bool {
    let margin = state.volumes.get(&volume).map_or(0, |row| row.size_bytes.min(MARGIN_BYTES));
    let mut tight = state.servers.values().filter(|row| usable_bytes(row, overview) < margin);
    tight.any(|row| {
        let first = tidewater_proto::ids::SegmentId { volume, index: 0 };
        state.index.on_server_from(row.id, first).next().is_some_and(|next| next.volume == volume)
    })
}

/// The commands that delete the handover snapshots that are due. Each command's actor field holds the reason for the audit event.
fn deletions(
    state: &ClusterState,
    clock: &SteadyClock,
    lacks_space: impl Fn(VolumeId) -> bool,
) -> Vec<Command> {
    let tables = &state.snapshots;
    let mut volumes = BTreeMap::<_, Vec<_>>::new();
    for (&key, row) in tables.rows.iter().filter(|(_, row)| row.precedes_handover()) {
        volumes.entry(key.volume).or_default().push((key, row));
    }
    volumes.retain(|id, _| !state.index.trashed.contains(id));
    let mut commands = Vec::new();
    for (id, snapshots) in volumes {
        let is_tight = lacks_space(id);
        for (newer, (key, row)) in snapshots.into_iter().rev().enumerate() {
            let has_expired = newer >= KEPT_MAX
                || clock.has_passed(row.created_ms.saturating_add(KEEP_MS), KEEP_MS);
            let is_used = || {
                tables.cuts.contains(&key.id)
                    || state.jobs.rows.contains(&id)
                    || state.attachments_of(id).any(|reader| reader.snapshot == key.id)
                    || tables.clones.values().any(|clone| clone.parent == key)
            };
            if (has_expired || is_tight) && !is_used() {
                let actor = if has_expired { "expiry" } else { "low-space" }.to_owned();
                let volume = state.volume_name(id).to_owned();
                let name = row.name.clone();
                commands.push(Command::Snapshot(Op::Delete { volume, name, actor }));
            }
        }
    }
    commands
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, fleet: &Fleet) {
    let mut clock = SteadyClock::new(consensus.now(), consensus.wall_ms());
    loop {
        sleep(TICK).await;
        clock.observe(consensus.now(), consensus.wall_ms());
        if consensus.led_term().is_none() {
            continue;
        }
        let due = {
            let state = &consensus.view().state;
            deletions(state, &clock, |id| lacks_space(state, &fleet.overview(), id))
        };
        for command in due {
            consensus.attempt(command, "cannot delete the snapshot of a handover").await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::outcome::Applied,
        testing::{World, volume},
    };

    #[test]
    fn only_snapshots_of_handovers_expire_by_number_age_and_space() {
        let mut world = World::new(0);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        for session in 1..=6 {
            // The first snapshot is an operator's.
            let request = if session == 1 { 999 } else { session };
            let volumes = vec!["v".to_owned()];
            let name = snapshot_name(SessionId(session));
            let begin = Begin { volumes, name, request, hold_ms: 1, ..Begin::default() };
            let Ok(Applied::Id(id)) = world.run(Command::Snapshot(Op::Begin(begin))) else {
                panic!("the cut has not begun");
            };
            world.run(Command::Snapshot(Op::Finish { id })).unwrap();
        }
        let due_after = |elapsed, wall_ms, is_tight| {
            let mut clock = SteadyClock::new(0, 0);
            clock.observe(elapsed, wall_ms);
            let describe = |command| match command {
                Command::Snapshot(Op::Delete { name, actor, .. }) => format!("{name} {actor}"),
                other => panic!("{other:?}"),
            };
            deletions(&world.state, &clock, |_| is_tight)
                .into_iter()
                .map(describe)
                .collect::<Vec<_>>()
        };
        let due = |elapsed, is_tight| due_after(elapsed, elapsed, is_tight);
        assert_eq!(
            due_after(1, 200 * KEEP_MS, false),
            ["before-handover-2 expiry"],
            "a clock step"
        );
        assert_eq!(due(KEEP_MS, false), ["before-handover-2 expiry"]);
        assert_eq!(due(2 * KEEP_MS, false).len(), 5);
        assert_eq!((due(0, true).len(), &*due(0, true)[0]), (5, "before-handover-6 low-space"));
    }
}
