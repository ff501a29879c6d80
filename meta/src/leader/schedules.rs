//! Runs the snapshot schedules on the leader, and reports those that fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tidewater_proto::ids::VolumeId;
use tokio::time::sleep;

use super::snapshot::{Snapshotter, create};
use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    health::detector::Millis,
    schedule::{
        retention::Retention,
        snapshot::{Due, due},
    },
    state::{
        apply::snapshot::check_begin,
        command::Command,
        snapshot::{Begin, Op},
    },
};

const TICK: Duration = Duration::from_millis(250);
/// Scheduled snapshots taken at a time.
const CONCURRENT_MAX: usize = 8;
/// Backoff after a snapshot failed midway. It is long because each attempt pauses the volume's writes.
const CUT_BACKOFF: Millis = 60_000;
/// Backoff after a failure that did not pause writes.
const REFUSAL_BACKOFF: Millis = 2_000;

/// The latest run of a schedule, which failed.
struct Failed {
    message: String,
    retry_at: Millis,
}

/// Never returns.
pub(crate) async fn run(consensus: &Consensus, warnings: &Warnings, snapshotter: &Snapshotter) {
    let mut failed = BTreeMap::<VolumeId, Failed>::new();
    let mut retention = Retention::default();
    loop {
        sleep(TICK).await;
        if consensus.led_term().is_none() || consensus.check_decides().is_err() {
            (failed, retention) = Default::default();
            continue;
        }
        let blocked = retention.blocked(&consensus.view().state, consensus.now());
        warnings.set(Finding::SnapshotRetentionBlocked, blocked);
        let mut runs = due(&consensus.view().state, consensus.wall_ms());
        let ids: BTreeSet<_> = runs.iter().map(|due| due.id).collect();
        failed.retain(|id, _| ids.contains(id));
        report(consensus, warnings, &failed);
        runs.retain(|due| failed.get(&due.id).is_none_or(|last| consensus.now() >= last.retry_at));
        let mut runs = stream::iter(runs)
            .map(|due| async move { (due.id, run_one(consensus, snapshotter, &due).await) })
            .buffer_unordered(CONCURRENT_MAX);
        // One slow run must not delay the report of the others for long.
        let mut reported = consensus.now();
        while let Some((id, result)) = runs.next().await {
            match result {
                Ok(()) => failed.remove(&id),
                Err(failure) => failed.insert(id, failure),
            };
            if consensus.now() >= reported + REFUSAL_BACKOFF {
                reported = consensus.now();
                report(consensus, warnings, &failed);
            }
        }
    }
}

fn report(consensus: &Consensus, warnings: &Warnings, failed: &BTreeMap<VolumeId, Failed>) {
    let view = consensus.view();
    let found = failed.iter().filter_map(|(id, failed)| {
        Some((view.state.volumes.get(id)?.name.clone(), failed.message.clone()))
    });
    warnings.set(Finding::SnapshotScheduleFailing, found);
}

/// Deletes the expired snapshots and creates the next. A failed deletion does not prevent the snapshot.
async fn run_one(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    due: &Due,
) -> Result<(), Failed> {
    let failed = |message, backoff| Failed { message, retry_at: consensus.now() + backoff };
    let mut deleted = Ok(());
    for name in &due.expired {
        let volume = due.volume.clone();
        let actor = "schedule".to_owned();
        let delete = Op::Delete { volume, name: name.clone(), actor };
        if let Err(error) = consensus.propose(Command::Snapshot(delete)).await {
            let message = format!("cannot delete the expired snapshot {name:?}: {error}");
            deleted = Err(failed(message, REFUSAL_BACKOFF));
            break;
        }
    }
    if due.create {
        let volumes = vec![due.volume.clone()];
        let name = format!("auto-{}", consensus.wall_ms() / 1_000);
        let begin = Begin { volumes, name, scheduled: true, ..Begin::default() };
        let what = "cannot create the scheduled snapshot";
        let checked = check_begin(&consensus.view().state, &begin);
        checked.map_err(|error| failed(format!("{what}: {error}"), REFUSAL_BACKOFF))?;
        let created = create(consensus, snapshotter, begin).await;
        created.map_err(|error| failed(format!("{what}: {error}"), CUT_BACKOFF))?;
    }
    deleted
}
