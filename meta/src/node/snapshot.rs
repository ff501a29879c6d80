//! The leader's side of volume snapshots: drives cuts.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tidewater_proto::{ids::VolumeId, rpc};
use tokio::{sync::watch, time::sleep};

use super::{Node, group::Group as _, live::View};
use crate::{
    schedule::snapshot::{Cuts, Progress, deadline},
    service::failure::Failure,
    state::{
        State,
        apply::snapshot::check_begin,
        command::Command,
        outcome::{Applied, Rejected},
        snapshot::{Begin, Op},
    },
};

/// The longest hold of each attempt at a cut. A hold normally ends much sooner, when the cut is committed.
const HOLDS_MS: [u32; 3] = [1_000, 2_000, 4_000];
/// Limit on proposals for one request, including those that lose the race against another cut.
const PROPOSALS_MAX: usize = 64;
/// How long an attempt waits for failovers and for other cuts of the same volumes.
const READY_TIMEOUT: Duration = Duration::from_secs(7);
const TICK: Duration = Duration::from_millis(250);

/// Leader-local snapshot state.
#[derive(Default)]
pub(crate) struct Snapshotter {
    cuts: Mutex<Cuts>,
    reported: watch::Sender<()>,
}

impl Snapshotter {
    fn cuts(&self) -> MutexGuard<'_, Cuts> {
        self.cuts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn report(&self, state: &State, reports: &[rpc::SnapshotReport]) {
        let mut cuts = self.cuts();
        for report in reports {
            cuts.report(state, report);
        }
        self.reported.send_replace(());
    }
}

/// The id of the finished snapshot that an earlier copy of this request created.
fn created_by(state: &State, args: &Begin) -> Option<u64> {
    let (key, row) = state.snapshot_named(args.volumes.first()?, &args.name).ok()?;
    let is_ours = args.request != 0 && row.request == args.request;
    (is_ours && !state.snapshots.cuts.contains(&key.id)).then_some(key.id)
}

/// Whether a cut can begin and has a chance to finish. A cut would hold writes in vain during a failover.
fn is_ready_for_cut(state: &State, volume: VolumeId) -> bool {
    state.snapshots.cut_of(volume).is_none()
        && state.segments_of(volume, 0).all(|record| record.is_served() || record.active.is_none())
}

/// Creates a snapshot and returns its id. `args.hold_ms` is ignored.
pub(crate) async fn create(node: &Node, args: Begin) -> Result<u64, Failure> {
    let (mut late, mut failed) = (None, 0);
    for _ in 0..PROPOSALS_MAX {
        let Some(&hold_ms) = HOLDS_MS.get(failed) else { break };
        node.linearized().await?;
        let ready = |view: &View| {
            if let Some(id) = created_by(&view.state, &args) {
                return Some(Ok(Some(id)));
            }
            match check_begin(&view.state, &args) {
                Ok(volumes) => {
                    volumes.iter().all(|v| is_ready_for_cut(&view.state, v.id)).then_some(Ok(None))
                }
                Err(rejected) => Some(Err(rejected)),
            }
        };
        match node.wait_until(READY_TIMEOUT, "active primaries", ready).await {
            Ok(Ok(Some(id))) => return Ok(id),
            Ok(Ok(None)) => {}
            Ok(Err(rejected)) => return Err(rejected.into()),
            Err(Failure::Waiting { .. }) => break,
            Err(failure) => return Err(failure),
        }
        match attempt(node, Begin { hold_ms, ..args.clone() }).await {
            Ok((id, Progress::Consistent)) => return Ok(id),
            Ok((_, Progress::NoSpace(segment))) => {
                return Err(Rejected::NoSpaceForSnapshot { segment }.into());
            }
            Ok((_, Progress::Late(segment))) => (late, failed) = (segment, failed + 1),
            Ok((_, Progress::Awaits(_))) | Err(Failure::Rejected(Rejected::NotReady)) => {}
            Err(failure) => return Err(failure),
        }
    }
    let cause = late.map_or_else(
        || "the metadata cluster is slow or a segment has no active primary".to_owned(),
        |segment| format!("segment {segment} did not commit its marker in time"),
    );
    let message = format!("no snapshot was taken, because {cause}; see `tidewater health`");
    Err(Rejected::conflict(message).into())
}

async fn attempt(node: &Node, args: Begin) -> Result<(u64, Progress), Failure> {
    let mut reported = node.snapshotter.reported.subscribe();
    let (proposed, hold_ms) = (node.now(), args.hold_ms);
    let applied = node.propose(Command::Snapshot(Op::Begin(args))).await?;
    let Applied::Id(id) = applied else { return Err(Failure::Unexpected { applied }) };
    let progress = loop {
        let progress = {
            let view = node.live.read();
            let cuts = node.snapshotter.cuts();
            cuts.progress(&view.state, id, proposed, node.now())
        };
        if !matches!(progress, Progress::Awaits(_)) {
            break progress;
        }
        let left = deadline(proposed, hold_ms).saturating_sub(node.now());
        tokio::select! {
            _ = reported.changed() => {}
            () = sleep(Duration::from_millis(left)) => {}
            () = node.closing.cancelled() => return Err(Failure::Stopping),
        }
    };
    let op = if progress == Progress::Consistent { Op::Finish { id } } else { Op::Abort { id } };
    node.propose(Command::Snapshot(op)).await?;
    Ok((id, progress))
}

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    let both = async { tokio::join!(abort_orphans(&node), super::schedules::run(&node)) };
    node.closing.run_until_cancelled(Box::pin(both)).await;
}

async fn abort_orphans(node: &Node) {
    loop {
        sleep(TICK).await;
        let aborts = {
            let view = node.live.read();
            node.snapshotter.cuts().orphans(&view.state, node.now())
        };
        for abort in aborts.into_iter().filter(|_| node.raft.led_term().is_some()) {
            if let Err(error) = node.propose(abort).await {
                tracing::debug!(%error, "cannot abort an abandoned snapshot");
            }
        }
    }
}
