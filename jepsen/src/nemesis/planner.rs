//! Runs the planner in auto mode throughout a run, gives it cause to act, and counts its decisions.
//!
//! Request rates differ too much between machines to overload a server reliably. Instead, one chunkserver is too
//! slow for the volume's SLO at any rate. The planner and the operator take turns, because a volume has one migration
//! at a time. The SLO applies only in the planner's turn, and the operator's moves return replicas to that server.
//! At the start of the planner's turn, primaries are moved to the slow server, so that the planner has some to hand over.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use tidewater_client::{Cluster, MetaCode, MetaError, rpc};

use super::Nemesis;
use crate::{
    history::{DecisionsOf, Op},
    recorder::Recorder,
    workload::VOLUME,
};

const SLO_P99: Duration = Duration::from_millis(5);
/// The planner's turn ends with its first copy, or after this long.
const TURN_MAX: Duration = Duration::from_secs(20);
/// Maximum wait for a handover in each turn, before the SLO is set and copies are allowed.
const HANDOVER_WAIT: Duration = Duration::from_secs(8);
const BUDGET_BYTES: u64 = 1 << 40;
const ACTOR: &str = "jepsen";
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STOP_ATTEMPTS: usize = 5;

/// The latency injected into each disk operation of the slow server.
///
/// A missed SLO causes copies, but a handover needs a busy server. With 5 ms, that takes about 600 requests per second,
/// which a slow machine does not reach. The runs that must see a handover therefore get slower devices. Still slower
/// ones would make a copy to that server take minutes.
pub(crate) fn added_latency(nemesis: Nemesis) -> Duration {
    Duration::from_millis(if nemesis == Nemesis::Migrations { 15 } else { 5 })
}

/// Keeps the planner in auto mode until `stop` is set. Clears `planners_turn` when its turn ends.
pub(crate) fn drive_planner(
    recorder: &Recorder,
    endpoints: &[String],
    slow_server: u64,
    planners_turn: &AtomicBool,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(CALL_TIMEOUT).build()?;
    runtime.block_on(async {
        let mut turn_began = Instant::now();
        let mut counted = DecisionsOf::default();
        let mut configured = None;
        let mut has_slo = false;
        let mut last_id = 0;
        let mut at_start = counted;
        // Failures are routine under faults. The next poll repeats the call.
        while !stop.load(Ordering::Relaxed) {
            let is_turn = planners_turn.load(Ordering::Relaxed);
            if !is_turn {
                turn_began = Instant::now();
                at_start = counted;
            }
            let wants_slo =
                counted.handovers > at_start.handovers || turn_began.elapsed() > HANDOVER_WAIT;
            let may_copy = wants_slo || !is_turn;
            if configured != Some(may_copy) {
                configured = set_mode(&cluster, "auto", may_copy).await.then_some(may_copy);
            }
            if !may_copy {
                drop(lead(&cluster, slow_server).await);
            }
            if wants_slo != has_slo && set_slo(&cluster, wants_slo).await {
                has_slo = wants_slo;
            }
            if has_slo {
                // The operator's migrations pin the volume.
                let request =
                    rpc::UnpinVolumeRequest { volume: VOLUME.to_owned(), actor: ACTOR.to_owned() };
                drop(cluster.unpin_volume(request).await);
            }
            let listed = cluster.list_decisions(rpc::Empty {}).await.unwrap_or_default().decisions;
            let before = last_id;
            for decision in listed.iter().filter(|d| d.id > before && d.state == "started") {
                counted.handovers += usize::from(decision.migration.is_none());
                counted.copies += usize::from(decision.migration.is_some());
                last_id = last_id.max(decision.id);
            }
            if last_id > before {
                recorder.nemesis(Op::State, counted.to_string());
            }
            if wants_slo && (counted.copies > at_start.copies || turn_began.elapsed() > TURN_MAX) {
                planners_turn.store(false, Ordering::Relaxed);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The final reads choose the primaries themselves.
        for _ in 0..STOP_ATTEMPTS {
            if set_mode(&cluster, "off", true).await {
                break;
            }
        }
    });
    Ok(())
}

/// Makes `server` the primary of each segment that has a replica on it.
async fn lead(cluster: &Cluster, server: u64) -> Result<(), MetaError> {
    let request = rpc::GetVolumeRequest { name: VOLUME.to_owned() };
    let volume = cluster.get_volume(request).await?.id;
    let request = rpc::ListSegmentsRequest { volume, ..Default::default() };
    for segment in cluster.list_segments(request).await?.segments {
        if segment.members.iter().any(|m| m.server == server && m.replica != segment.primary) {
            let index = segment.index;
            let actor = ACTOR.to_owned();
            let request = rpc::MovePrimaryRequest { volume, index, to_server: server, actor };
            cluster.move_primary(request).await?;
        }
    }
    Ok(())
}

async fn set_mode(cluster: &Cluster, mode: &str, may_copy: bool) -> bool {
    let request = rpc::SetPredictSettingsRequest {
        mode: Some(mode.to_owned()),
        interval_ms: Some(1_000),
        cooldown_ms: Some(0),
        probation_ms: Some(500),
        budget_bytes_per_day: Some(if may_copy { BUDGET_BYTES } else { 0 }),
        actor: ACTOR.to_owned(),
        ..Default::default()
    };
    cluster.set_predict_settings(request).await.is_ok()
}

async fn set_slo(cluster: &Cluster, is_wanted: bool) -> bool {
    let volume = VOLUME.to_owned();
    let actor = ACTOR.to_owned();
    if is_wanted {
        let slo =
            rpc::Slo { volume, p99_us: Some(SLO_P99.as_micros() as u64), ..Default::default() };
        cluster.set_slo(rpc::SetSloRequest { slo: Some(slo), actor }).await.is_ok()
    } else {
        let cleared =
            cluster.clear_slo(rpc::ClearSloRequest { volume, actor, ..Default::default() });
        // An earlier call may have cleared it without an answer.
        cleared.await.err().is_none_or(|error| error.code == MetaCode::NotFound)
    }
}
