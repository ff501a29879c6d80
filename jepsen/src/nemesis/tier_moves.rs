//! Changes the cluster's tier policy throughout a run, so that faults strike chunks that are moving between devices.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tidewater_client::{Cluster, rpc};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const PHASE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Low enough to leave the disks to the workload.
const MOVE_BYTES_PER_SECOND: u64 = 16 << 20;

/// Cycles through a pin to SSD, automatic promotion and a pin to NVMe until `stop` is set.
pub(crate) fn move_tiers(endpoints: &[String], stop: &AtomicBool) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(CALL_TIMEOUT).build()?;
    runtime.block_on(async {
        for pin in [rpc::Tier::Ssd, rpc::Tier::Unspecified, rpc::Tier::Nvme].into_iter().cycle() {
            let policy = Some(rpc::TierPolicy {
                pin: pin.into(),
                move_bytes_per_second: Some(MOVE_BYTES_PER_SECOND),
                ..rpc::TierPolicy::default()
            });
            let request = rpc::SetTierPolicyRequest { scope: None, policy, actor: "jepsen".into() };
            // Failures are routine under faults, and only prolong the previous phase.
            drop(cluster.set_tier_policy(request).await);
            for _ in 0..PHASE.as_millis() / POLL_INTERVAL.as_millis() {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    });
    Ok(())
}
