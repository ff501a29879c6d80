//! An agent's background work: heartbeats to the meta leader, and storage probes.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_proto::{
    gate_lease::{LEASE_MS, PROBE_SUFFIX, RENEW_MS},
    meta_client::MetaError,
    reason::Reason,
    rpc,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::gate::Gate;
use crate::{Cluster, Kind, Open, Volume, keys::refusal, relay::lease::now_ms};

pub(super) const RENEW: Duration = Duration::from_millis(RENEW_MS);
/// Concurrent requests that place segments.
const PLACEMENTS_MAX: usize = 8;

/// State that an agent shares with its tasks.
pub(super) struct Link {
    pub(super) cluster: Cluster,
    pub(super) gate: Arc<Gate>,
    /// The next heartbeat. A change is sent at once.
    pub(super) report: watch::Sender<rpc::AgentHeartbeatRequest>,
    /// The latest reply.
    pub(super) view: watch::Sender<rpc::AgentHeartbeatReply>,
    /// Send time of the last successful storage probe, or 0.
    pub(super) storage_ms: AtomicU64,
    /// Time of the last reply from the leader.
    pub(super) answered_ms: AtomicU64,
    pub(super) key_directory: Option<PathBuf>,
}

pub(super) enum Probe {
    /// A primary confirmed the token in reply to a request that was sent after this time.
    Confirmed {
        sent_ms: u64,
    },
    Unanswered,
    Fenced,
}

impl Link {
    pub(super) async fn heartbeat(&self) -> Result<(), MetaError> {
        let mut request = self.report.borrow().clone();
        let storage_ms = self.storage_ms.load(Relaxed);
        request.storage_age_ms = (storage_ms != 0).then(|| now_ms().saturating_sub(storage_ms));
        request.seen_generation = self.view.borrow().generation;
        request.seen_phase = self.view.borrow().phase;
        request.plaintext_redirectors = self.gate.plaintext_hosts.list();
        let reply = self.cluster.with_short_timeouts().agent_heartbeat(request).await?;
        self.answered_ms.store(now_ms(), Relaxed);
        self.gate.security.learn(reply.gate_access());
        self.view.send_replace(reply);
        Ok(())
    }

    /// Sends heartbeats back to back. The leader paces them by delaying its replies.
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let mut report = self.report.subscribe();
        let mut failing = false;
        loop {
            report.mark_unchanged();
            let sent = tokio::select! {
                sent = self.heartbeat() => sent,
                _ = report.changed() => continue,
            };
            match &sent {
                Err(error) if !failing => tracing::warn!(%error, "heartbeats fail"),
                Ok(()) if failing => tracing::info!("heartbeats resumed"),
                _ => {}
            }
            failing = sent.is_err();
            if failing {
                sleep(RENEW).await;
            }
        }
    }

    pub(super) async fn probe(&self, volume: &Volume) -> Probe {
        let sent_ms = now_ms();
        match timeout(Duration::from_millis(LEASE_MS), volume.confirm_token()).await {
            Ok(Ok(true)) => {
                self.storage_ms.fetch_max(sent_ms, Relaxed);
                Probe::Confirmed { sent_ms }
            }
            Ok(Err(error)) if matches!(error.kind, Kind::Fenced | Kind::NoVolume) => Probe::Fenced,
            Ok(_) | Err(_) => Probe::Unanswered,
        }
    }

    pub(super) fn volumes(&self) -> Vec<String> {
        self.view.borrow().spec.as_ref().map(|spec| spec.volumes.clone()).unwrap_or_default()
    }

    /// Probes the first volume through a read-only attachment, so that the leader knows whether this agent
    /// could serve. Holds the attachment in `slot` for [`Agent::leave`](super::Agent::leave).
    pub(super) async fn probe_storage(self: Arc<Self>, slot: watch::Sender<Option<Volume>>) {
        loop {
            let volumes = self.volumes();
            match self.open_for_probes(&volumes).await {
                Ok(volume) => {
                    slot.send_replace(Some(volume.clone()));
                    while self.volumes() == volumes {
                        let next = Instant::now() + RENEW;
                        // The holder's lease renewals are its probes.
                        let is_holder = self.gate.current.borrow().lease.is_open();
                        if !is_holder && matches!(self.probe(&volume).await, Probe::Fenced) {
                            break;
                        }
                        sleep_until(next).await;
                    }
                    slot.send_replace(None);
                }
                Err(error) => tracing::warn!(%error, "cannot probe the storage"),
            }
            sleep(4 * RENEW).await;
        }
    }

    async fn open_for_probes(
        &self,
        volumes: &[String],
    ) -> Result<Volume, Box<dyn std::error::Error + Send + Sync>> {
        for volume in volumes {
            self.place(volume).await?;
        }
        let report = self.report.borrow().clone();
        let instance = report.instance + PROBE_SUFFIX;
        // A killed standby must not leave its probe behind. One that was only cut off attaches again.
        let options = Open::read_only()
            .program(report.program, instance)
            .take_over_own()
            .expiring()
            .ciphertext();
        let first = volumes.first().ok_or("the program has no volume")?;
        Ok(self.cluster.volume(first).open(options).await?)
    }

    /// Finds a missing or wrong key now, instead of during a failover.
    pub(super) async fn check_keys(&self, volumes: Vec<String>) -> Result<(), MetaError> {
        for volume in volumes {
            let Some(directory) = &self.key_directory else {
                let request = rpc::GetVolumeRequest { name: volume.clone() };
                if self.cluster.get_volume(request).await.is_ok_and(|row| !row.master_id.is_empty())
                {
                    let message = format!(
                        "volume {volume:?} is encrypted, but the agent has no key directory (--key-dir)"
                    );
                    return Err(refusal(Reason::KeyRequired, message));
                }
                continue;
            };
            match self.cluster.check_key_directory(&volume, directory).await {
                Err(error) if !error.is_transient() => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Places every segment of a volume, because I/O to an unplaced segment would need the meta nodes.
    pub(super) async fn place(&self, name: &str) -> Result<(), MetaError> {
        let request = rpc::GetVolumeRequest { name: name.to_owned() };
        let volume = self.cluster.get_volume(request).await?;
        let count = volume.size_bytes.div_ceil(volume.segment_bytes.max(1)) as u32;
        if volume.segments >= count {
            return Ok(());
        }
        let request = |index| rpc::SegmentRequest { volume: volume.id, index, session: 0 };
        let place = |index| self.cluster.ensure_segment(request(index));
        let placed = stream::iter(0..count).map(place).buffer_unordered(PLACEMENTS_MAX);
        placed.try_for_each(|_| async { Ok(()) }).await
    }
}
