//! Checks that the gateway on the source of a migration is running.
//!
//! QEMU migrates a vhost-user guest even without that gateway, and may then omit memory or requests. The destination
//! blocks such a guest when it resumes, which for a paused guest is after its source has exited.

use std::time::{Duration, Instant, SystemTime};

use tidewater_client::{Cluster, MetaCode};
use tidewater_proto::rpc;

use crate::failure::{Code, Failure};

/// Time for QEMU to reconnect to a restarted gateway, which for a paused guest takes two connections.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// A gateway sends a heartbeat every 2 s.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Time for several heartbeats, and for a gateway that is being restarted.
const WAIT: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(200);

/// Waits for a new heartbeat of the volume's exclusive holder, because a recent one may have been its last.
pub(super) async fn await_gateway(cluster: &Cluster, volume: &str) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let waited = began.elapsed();
        let request = rpc::GetVolumeRequest { name: volume.to_owned() };
        let attachments = match cluster.get_volume(request).await {
            Ok(found) => found.attachments,
            // A snapshot is not found as a volume.
            Err(error) if error.code == MetaCode::NotFound => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let Some(holder) = attachments.iter().find(|holder| {
            holder.mode() == rpc::AttachMode::Exclusive
                && holder.handover() != rpc::HandoverStage::Incoming
        }) else {
            return Ok(());
        };
        let silence = Duration::from_millis(holder.heartbeat_age_ms.unwrap_or(0));
        let is_running = silence < waited.min(SILENCE_MAX);
        // The leader's clock may be ahead, so a running gateway is accepted at the deadline in any case.
        let attached = SystemTime::UNIX_EPOCH + Duration::from_millis(holder.created_ms);
        let is_settled = attached.elapsed().is_ok_and(|age| age >= RECONNECT_TIME);
        if is_running && (is_settled || waited >= WAIT) {
            return Ok(());
        }
        if waited >= WAIT {
            let host = &holder.host;
            let message = format!(
                "the gateway on host {host:?} is not serving volume {volume:?}, so the guest could lose its memory state"
            );
            return Err(Failure::new(Code::Conflict, message)
                .hint(format!("start the gateway on host {host:?}, and migrate again")));
        }
        tokio::time::sleep(POLL).await;
    }
}
