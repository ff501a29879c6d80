//! The leader's side of volume snapshots: drives cuts. A *cut* is one attempt to snapshot every segment of some
//! volumes at a consistent point. Its phases reach the primaries in their segment records, and `schedule::snapshot`
//! judges their reports. See docs/internals/snapshots.md.
//!
//! A failover does not itself abort a cut. `schedule::repair` replaces the primary, its successor finds the cut in
//! the record, and earlier reports still count. If a segment stays unavailable:
//!
//! | phase | client writes to other segments | result |
//! | --- | --- | --- |
//! | before the cut, during a failover | continue | the request fails after `READY_TIMEOUT` |
//! | `Prepare` | continue | `Abort` once the reports stall, and the request fails |
//! | `Hold` | wait at their primaries | `Restart` under a new id, or `Abort` after `ATTEMPTS_MAX` attempts |

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tidewater_proto::{ids::VolumeId, rpc};
use tokio::{sync::watch, time::sleep};

use crate::{
    consensus::{Consensus, Failure, Reply},
    raft::live::View,
    schedule::snapshot::{Cuts, HOLD_MS_MAX, Progress, hold_ms},
    state::{
        ClusterState,
        apply::snapshot::check_begin,
        command::Command,
        outcome::{Applied, Rejected},
        snapshot::{Begin, Op},
    },
    sync::lock,
};

/// A request fails after this many cuts have missed their deadline.
const ATTEMPTS_MAX: u32 = 3;
/// Limit on proposals for one request, including those that lose the race against another cut.
const PROPOSALS_MAX: usize = 64;
/// How long an attempt waits for failovers.
const READY_TIMEOUT: Duration = Duration::from_secs(7);
/// Interval between checks of a cut's deadline while no report arrives.
const DEADLINE_CHECK: Duration = Duration::from_millis(50);
const TICK: Duration = Duration::from_millis(250);

/// The outcome of a request, once it is known.
type Decided = Option<Result<u64, Rejected>>;

/// Leader-local snapshot state.
#[derive(Default)]
pub(crate) struct Snapshotter {
    cuts: Mutex<Cuts>,
    reported: watch::Sender<()>,
    /// The requests in progress, by idempotency key. An entry whose sender is gone is stale.
    requests: Mutex<BTreeMap<u64, watch::Receiver<Decided>>>,
}

impl Snapshotter {
    /// Registers a request. If a request with the same key is already in progress, returns the channel for its outcome instead.
    fn claim(&self, request: u64) -> Result<watch::Sender<Decided>, watch::Receiver<Decided>> {
        let mut requests = lock(&self.requests);
        requests.retain(|_, outcome| outcome.has_changed().is_ok());
        if let Some(outcome) = requests.get(&request).filter(|_| request != 0) {
            return Err(outcome.clone());
        }
        let (sender, outcome) = watch::channel(None);
        requests.insert(request, outcome);
        Ok(sender)
    }

    pub(crate) fn report(&self, state: &ClusterState, reports: &[rpc::SnapshotReport]) {
        let mut cuts = lock(&self.cuts);
        for report in reports {
            cuts.report(state, report);
        }
        self.reported.send_replace(());
    }
}

/// The id of the finished snapshot that an earlier attempt of this request created.
fn created_by(state: &ClusterState, args: &Begin) -> Option<u64> {
    let (key, row) = state.snapshot_named(args.volumes.first()?, &args.name).ok()?;
    let is_ours = args.request != 0 && row.request == args.request;
    (is_ours && !state.snapshots.cuts.contains(&key.id)).then_some(key.id)
}

/// Whether a cut has a chance to finish. It would hold writes in vain during a failover.
///
/// An unreachable primary passes this check until its segment gets a new epoch.
fn is_served(state: &ClusterState, volume: VolumeId) -> bool {
    state.segments_of(volume, 0).all(|record| record.is_served() || record.active.is_none())
}

/// Creates a snapshot and returns its id. `args.hold_ms` is ignored.
///
/// A client repeats its request while a slow cut is in progress. Those copies share the outcome of the first.
pub(crate) async fn create(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    args: Begin,
) -> Reply<u64> {
    let decided = loop {
        match snapshotter.claim(args.request) {
            Ok(decided) => break decided,
            Err(mut first) => {
                let outcome = first.wait_for(Option::is_some).await.map(|found| found.clone());
                if let Ok(Some(outcome)) = outcome {
                    return Ok(outcome?);
                }
            }
        }
    };
    let result = drive(consensus, snapshotter, &args).await;
    match &result {
        Ok(id) => drop(decided.send_replace(Some(Ok(*id)))),
        Err(Failure::Rejected(rejected)) => drop(decided.send_replace(Some(Err(rejected.clone())))),
        Err(_) => {}
    }
    result
}

async fn drive(consensus: &Consensus, snapshotter: &Snapshotter, args: &Begin) -> Reply<u64> {
    let mut late = None;
    let mut failed = 0;
    for _ in 0..PROPOSALS_MAX {
        if failed >= ATTEMPTS_MAX {
            break;
        }
        consensus.linearized().await?;
        let mut is_queued = false;
        let ready = |view: &View| {
            let state = &view.state;
            if let Some(id) = created_by(state, args) {
                return Some(Ok(Some(id)));
            }
            let volumes = match check_begin(state, args) {
                Ok(volumes) => volumes,
                Err(rejected) => return Some(Err(rejected)),
            };
            let are_served = volumes.iter().all(|volume| is_served(state, volume.id));
            is_queued =
                are_served && volumes.iter().any(|v| state.snapshots.cut_of(v.id).is_some());
            (are_served && !is_queued).then_some(Ok(None))
        };
        match consensus.wait_until(READY_TIMEOUT, "active primaries", ready).await {
            Ok(Ok(Some(id))) => return Ok(id),
            Ok(Ok(None)) => {}
            Ok(Err(rejected)) => return Err(rejected.into()),
            // Keep waiting behind another cut of these volumes, which will either finish or be aborted.
            Err(Failure::Waiting { .. }) if is_queued => continue,
            Err(Failure::Waiting { .. }) => break,
            Err(failure) => return Err(failure),
        }
        match prepared_cut(consensus, snapshotter, args, &mut failed).await {
            Ok((id, Progress::Consistent)) => return Ok(id),
            Ok((_, Progress::NoSpace(segment))) => {
                return Err(Rejected::NoSpaceForSnapshot { segment }.into());
            }
            Ok((_, Progress::Late(segment))) => late = segment,
            Ok((_, Progress::Awaits(_) | Progress::Prepared))
            | Err(Failure::Rejected(Rejected::NotReady)) => {}
            Err(failure) => return Err(failure),
        }
    }
    let cause = late.map_or_else(
        || "other snapshots are in progress, the metadata cluster is slow or a segment has no active primary".to_owned(),
        |segment| format!("the primary of segment {segment} did not report in time"),
    );
    let message = format!("no snapshot was taken, because {cause}; see `tidewater health`");
    Err(Rejected::conflict(message).into())
}

fn hold_for(consensus: &Consensus, args: &Begin, failed: u32) -> u32 {
    let state = &consensus.view().state;
    let volumes = args.volumes.iter().filter_map(|name| state.volume_named(name));
    let segments = volumes.map(|volume| state.segments_of(volume.id, 0).count()).sum();
    // The hold is timed from its proposal, but the primaries learn of it only after the commit.
    HOLD_MS_MAX.min(hold_ms(segments, failed) + consensus.commit_allowance().as_millis() as u32)
}

/// Prepares a cut and holds writes for it, and restarts it after a hold that was too short.
async fn prepared_cut(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    args: &Begin,
    failed: &mut u32,
) -> Reply<(u64, Progress)> {
    let mut prepare = Op::Prepare(args.clone());
    loop {
        let (id, progress) = run_phase(consensus, snapshotter, prepare).await?;
        if progress != Progress::Prepared {
            // Here `Late(None)` means that the cut was aborted elsewhere, which costs one attempt. A stalled segment
            // ends the request, because it has already had the time for a failover.
            *failed = if progress == Progress::Late(None) { *failed + 1 } else { ATTEMPTS_MAX };
            return end(consensus, id, progress).await;
        }
        let hold = Op::Hold { id, hold_ms: hold_for(consensus, args, *failed) };
        let progress = match run_phase(consensus, snapshotter, hold).await {
            Ok((_, progress)) => progress,
            Err(refusal @ Failure::Rejected(_)) => {
                consensus.propose(Command::Snapshot(Op::Abort { id })).await?;
                return Err(refusal);
            }
            Err(failure) => return Err(failure),
        };
        let is_late = matches!(progress, Progress::Late(_));
        *failed += u32::from(is_late);
        if !is_late || *failed >= ATTEMPTS_MAX {
            return end(consensus, id, progress).await;
        }
        prepare = Op::Restart { id };
    }
}

/// Proposes a phase of a cut, and waits until the primaries have completed it or it has failed.
async fn run_phase(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    op: Op,
) -> Reply<(u64, Progress)> {
    let mut reported = snapshotter.reported.subscribe();
    let proposed = consensus.now();
    let applied = consensus.propose(Command::Snapshot(op)).await?;
    let Applied::Id(id) = applied else { return Err(Failure::Unexpected { applied }) };
    loop {
        let progress = {
            let view = consensus.view();
            let mut cuts = lock(&snapshotter.cuts);
            cuts.observe(&view.state, id, consensus.now());
            cuts.progress(&view.state, id, proposed, consensus.now())
        };
        if !matches!(progress, Progress::Awaits(_)) {
            return Ok((id, progress));
        }
        tokio::select! {
            _ = reported.changed() => {}
            () = sleep(DEADLINE_CHECK) => {}
            () = consensus.closing.cancelled() => return Err(Failure::Stopping),
        }
    }
}

async fn end(consensus: &Consensus, id: u64, progress: Progress) -> Reply<(u64, Progress)> {
    let op = if progress == Progress::Consistent { Op::Finish { id } } else { Op::Abort { id } };
    consensus.propose(Command::Snapshot(op)).await?;
    Ok((id, progress))
}

/// Aborts overdue cuts, such as those of a previous leader. Runs on every meta node, but only the leader proposes.
pub(crate) async fn abort_orphans(consensus: &Consensus, snapshotter: &Snapshotter) {
    loop {
        sleep(TICK).await;
        let aborts = {
            let view = consensus.view();
            lock(&snapshotter.cuts).orphans(&view.state, consensus.now())
        };
        for abort in aborts.into_iter().filter(|_| consensus.led_term().is_some()) {
            consensus.attempt(abort, "cannot abort an abandoned snapshot").await;
        }
    }
}
