//! Starts the background tasks of a meta node, each with the handles that it uses.

use std::{sync::Arc, time::Duration};

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::task::JoinHandle;

use super::{
    change_log, membership, preference, prober, pulse, renewal, revocations, succession, watchdog,
};
use crate::{
    config::MetaConfig,
    consensus::Consensus,
    issuer::custody,
    leader::{
        erasure, failover, handover, health, holders, host_names, inventory, jobs, join_tokens,
        placement, planning, schedules, snapshot, space, tiering, upgrade, voters, webhooks,
        witnesses,
    },
    predictor::{self, Loops},
    raft::store::Store,
    service::handles::Handles,
    telemetry,
    threads::Executors,
};

/// Returns the tasks with their names. Each returns once the node is closing.
pub(super) fn spawn_all(
    handles: &Arc<Handles>,
    store: Store,
    executors: &Executors,
) -> Vec<(JoinHandle<()>, &'static str)> {
    // Runs a loop with the named handles, and drops it at shutdown.
    macro_rules! until_closing {
        ($($run:ident)::+($($handle:ident),+ $(; $other:expr)?)) => {{
            let all = Arc::clone(handles);
            tokio::spawn(async move {
                let run = Box::pin($($run)::+($(&all.$handle,)+ $($other)?));
                all.consensus.closing.run_until_cancelled(run).await;
            })
        }};
    }
    let all = Arc::clone(handles);
    let loops = Loops {
        predictor: Arc::clone(&handles.predictor),
        consensus: Arc::clone(&handles.consensus),
        fleet: Arc::clone(&handles.fleet),
        standbys: Box::new(move |state, term| {
            all.failover.standbys(state, term, all.consensus.now())
        }),
        telemetry: Arc::clone(&handles.telemetry),
        warnings: Arc::clone(&handles.warnings),
        dir: handles.config.dir.clone(),
    };
    let all = Arc::clone(handles);
    let probed_store = store.clone();
    let membership = async move { membership::run(&all.consensus, &all.warnings, store).await };
    let all = Arc::clone(handles);
    let telemetry = async move {
        let estimates = || all.predictor.estimates();
        telemetry::run(&all.consensus, &all.telemetry, &all.warnings, &estimates).await;
    };
    let on_work_threads = executors.work.enter();
    let mut tasks = vec![
        (
            until_closing!(planning::run(consensus, config, fleet, telemetry, warnings, absence)),
            "leader loop",
        ),
        (until_closing!(upgrade::run(consensus, fleet, warnings)), "upgrade"),
        (until_closing!(create_snapshots(consensus, config)), "snapshots"),
        (until_closing!(change_log::run(consensus, fleet, reviewer)), "change log"),
        (
            until_closing!(placement::run(
                consensus, config, fleet, telemetry, predictor, warnings
            )),
            "placement",
        ),
        (until_closing!(snapshot::abort_orphans(consensus, snapshotter)), "volume snapshots"),
        (until_closing!(schedules::run(consensus, warnings, snapshotter)), "snapshot schedules"),
        (until_closing!(handover::run(consensus, fleet)), "handover snapshots"),
        (until_closing!(jobs::run(consensus, warnings, jobs)), "jobs"),
        (until_closing!(join_tokens::run(consensus)), "join tokens"),
        (until_closing!(holders::run(consensus, clients, warnings)), "attachment expiry"),
        (until_closing!(host_names::run(consensus, config, probed)), "host names"),
        (until_closing!(inventory::run(consensus, fleet, clients, probed)), "inventory"),
        (until_closing!(webhooks::run(consensus, reviewer, warnings, deliveries)), "webhooks"),
        (until_closing!(voters::run(consensus)), "voters"),
        (until_closing!(space::run(consensus, fleet, telemetry, warnings)), "space forecast"),
        (until_closing!(tiering::run(consensus, warnings, tiering)), "tiering"),
        (
            until_closing!(erasure::run(consensus, fleet, telemetry, predictor, warnings, coding)),
            "erasure coding",
        ),
        (until_closing!(failover::run(consensus, warnings, failover)), "failover"),
        (until_closing!(revocations::run(consensus)), "revocation lists"),
        (until_closing!(renewal::run(consensus)), "certificate renewal"),
        (until_closing!(custody::run(consensus, issuing, warnings)), "issuing key"),
        (until_closing!(health::run(consensus, fleet, warnings, probed)), "health"),
        (until_closing!(witnesses::run(consensus, config, probed)), "witness roles"),
        (until_closing!(preference::run(consensus, config)), "preferred leader"),
        // These have work to finish at shutdown, so they watch for it themselves.
        (tokio::spawn(membership), "membership"),
        (tokio::spawn(telemetry), "telemetry"),
        (tokio::spawn(predictor::run(Arc::new(loops))), "predictor"),
    ];
    drop(on_work_threads);
    let on_heartbeat_thread = executors.heartbeats.enter();
    tasks.push((until_closing!(pulse::run(consensus, fleet)), "pulse"));
    drop(on_heartbeat_thread);
    // These run beside Raft, so they must not lock the state.
    tasks.extend([
        (until_closing!(adapt_timing(consensus)), "timing"),
        (until_closing!(prober::run(consensus)), "link probes"),
        (until_closing!(succession::run(consensus)), "leader succession"),
        (until_closing!(watchdog::run(consensus; probed_store)), "disk watchdog"),
        (tokio::spawn(close(Arc::clone(&handles.consensus))), "shutdown"),
    ]);
    tasks
}

async fn adapt_timing(consensus: &Consensus) {
    consensus.peers.timing.run(&consensus.raft).await;
}

/// Stops the Raft core at shutdown, releasing its handle on the data directory.
async fn close(consensus: Arc<Consensus>) {
    consensus.closing.cancelled().await;
    if let Err(error) = consensus.raft.shutdown().await {
        tracing::warn!(%error, "raft did not shut down cleanly");
    }
}

/// Takes periodic snapshots even if the log is short, because backups are copied from the latest snapshot.
async fn create_snapshots(consensus: &Consensus, config: &MetaConfig) {
    let interval = Duration::from_millis(config.snapshot_interval_ms);
    loop {
        tokio::time::sleep(interval).await;
        let is_due = {
            let metrics = consensus.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.last_applied > metrics.snapshot
        };
        if is_due && let Err(error) = consensus.raft.trigger().snapshot().await {
            tracing::warn!(%error, "cannot trigger the periodic snapshot");
        }
    }
}
