//! Migrates the test volume again and again, and rolls about half of the moves back.
//!
//! This runs on its own thread. In a lane of the injector, a call that waits for a meta leader would delay the end
//! of the fault that removed the leader.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidewater_client::{Cluster, rpc};
use tokio::time::sleep;

use super::impact::END;
use crate::{history::Op, recorder::Recorder, workload::VOLUME};

/// The fault kind under which the history records a migration.
pub(super) const KIND: &str = "migrate";
const ACTOR: &str = "jepsen";
const REPLICAS: usize = 3;
/// A start waits for fresh telemetry, and may span an election. If it times out, its migration runs unrecorded.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Shorter than the leader's planning interval, so that polling sees most states.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const QUIET_MS: std::ops::Range<u64> = 300..2_000;
const PROBATION_MS: std::ops::Range<u64> = 500..2_000;
/// The states that allow a rollback.
const REVERSIBLE: [&str; 5] = ["planned", "copying", "verifying", "switching", "probation"];

/// Runs migrations until `stop` is set. The last one may still be running then.
///
/// Each completed move sets `planners_turn`, and the next one waits until that is cleared.
pub(crate) fn migrate(
    recorder: &Recorder,
    endpoints: &[String],
    seed: u64,
    planners_turn: &AtomicBool,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(CALL_TIMEOUT).build()?;
    let mut random = StdRng::seed_from_u64(seed);
    runtime.block_on(async {
        let mut rolls_back = random.random::<bool>();
        while !stop.load(Ordering::Relaxed) {
            if !planners_turn.load(Ordering::Relaxed)
                && let Some(migration) = start(&cluster, &mut random).await
            {
                let id = migration.id;
                let in_flight = recorder.in_flight();
                let text = format!("{KIND} the volume (migration {id})");
                recorder.nemesis(Op::Fault, format!("{text}; {in_flight} in flight"));
                let state = REVERSIBLE[random.random_range(0..REVERSIBLE.len())];
                let last = follow(&cluster, migration, rolls_back.then_some(state), stop).await;
                rolls_back = last.state == "done";
                planners_turn.store(rolls_back, Ordering::Relaxed);
                let states: Vec<_> = last.transitions.into_iter().map(|step| step.state).collect();
                let states = states.join(" > ");
                let hits = last.segment_count;
                recorder.nemesis(Op::Heal, format!("{END}{text}; {states}; {hits} hits"));
            }
            sleep(Duration::from_millis(random.random_range(QUIET_MS))).await;
        }
    });
    Ok(())
}

/// Starts a move to random servers. Returns `None` if it is refused, which is common during other faults.
async fn start(cluster: &Cluster, random: &mut StdRng) -> Option<rpc::Migration> {
    let mut servers = cluster.list_servers(rpc::Empty {}).await.ok()?.servers;
    servers.retain(|server| server.alive && !server.cordoned);
    servers.shuffle(random);
    // Empty servers go first, so that there is something to copy.
    servers.sort_by_key(|server| server.segments > 0);
    let ids = servers.into_iter().filter_map(|server| Some(server.address?.server));
    let request = rpc::StartMigrationRequest {
        volume: VOLUME.to_owned(),
        servers: ids.take(REPLICAS).collect(),
        probation_ms: Some(random.random_range(PROBATION_MS)),
        actor: ACTOR.to_owned(),
        request: random.random(),
        ..Default::default()
    };
    cluster.start_migration(request).await.ok()
}

/// Polls a migration until it ends, and requests a rollback once it has reached `roll_back_in`.
async fn follow(
    cluster: &Cluster,
    mut migration: rpc::Migration,
    roll_back_in: Option<&str>,
    stop: &AtomicBool,
) -> rpc::Migration {
    while migration.ended_ms.is_none() && !stop.load(Ordering::Relaxed) {
        let request = rpc::MigrationRequest { id: migration.id, actor: ACTOR.to_owned() };
        let is_due = migration.transitions.iter().any(|step| Some(&*step.state) == roll_back_in);
        if is_due && REVERSIBLE.contains(&&*migration.state) {
            // The next poll shows whether the request has to be repeated.
            drop(cluster.roll_back_migration(request.clone()).await);
        }
        sleep(POLL_INTERVAL).await;
        migration = cluster.get_migration(request).await.unwrap_or(migration);
    }
    migration
}
