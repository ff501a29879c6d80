//! Encodes and thaws the test volume throughout a run, so that faults strike bases in every state.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use tidewater_client::{Cluster, MetaError, rpc};

use crate::{
    history::{CodedOf, Op},
    recorder::Recorder,
    workload::VOLUME,
};

/// Leaves one of the five servers as a spare.
const SCHEME: rpc::ErasureScheme = rpc::ErasureScheme { data: 2, parity: 2 };
const COLD_AFTER_MS: u64 = 500;
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
enum Order {
    /// Code the chunks that the workload leaves alone.
    Policy,
    /// Also code chunks that are being written.
    Encode,
    Thaw,
}

/// Each order, and the seconds until the next. The period shares no factor with the workers' rest period.
const CYCLE: [(Order, u64); 3] = [(Order::Policy, 8), (Order::Encode, 6), (Order::Thaw, 3)];

/// Gives the orders of [`CYCLE`] until `stop` is set, and records how much data is coded and thawed.
pub(crate) fn encode_and_thaw(
    recorder: &Recorder,
    endpoints: &[String],
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(CALL_TIMEOUT).build()?;
    runtime.block_on(async {
        let mut totals = CodedOf::default();
        let mut has_policy = false;
        for (order, seconds) in CYCLE.into_iter().cycle() {
            let until = Instant::now() + Duration::from_secs(seconds);
            let mut is_given = false;
            while Instant::now() < until {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                // Failures are routine under faults. The next poll repeats the order.
                has_policy = has_policy || give(&cluster, Order::Policy).await.is_ok();
                is_given = is_given || give(&cluster, order).await.is_ok();
                if let Some(now) = coded_mib(&cluster).await
                    && totals.observe(now)
                {
                    recorder.nemesis(Op::Coded, totals.to_string());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    });
    Ok(())
}

async fn give(cluster: &Cluster, order: Order) -> Result<rpc::CodingStatus, MetaError> {
    let volume = VOLUME.to_owned();
    match order {
        Order::Policy => {
            let scheme = Some(SCHEME);
            let cold_after_ms = Some(COLD_AFTER_MS);
            let policy = Some(rpc::ErasurePolicy { scheme, cold_after_ms });
            cluster.set_erasure_policy(rpc::SetErasurePolicyRequest { volume, policy }).await
        }
        Order::Encode => cluster.encode_volume(rpc::EncodeVolumeRequest { volume }).await,
        Order::Thaw => cluster.thaw_volume(rpc::ThawVolumeRequest { volume }).await,
    }
}

/// Returns `None` unless every primary has reported, because a new leader would count the others as thawed.
async fn coded_mib(cluster: &Cluster) -> Option<u64> {
    let request = rpc::ListCodingStatusRequest { volume: VOLUME.to_owned() };
    let status = cluster.list_coding_status(request).await.ok()?.volumes.pop()?;
    (status.unreported_segments == 0).then_some(status.coded_bytes >> 20)
}
