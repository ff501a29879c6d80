//! An agent's background work: heartbeats to the meta leader, and storage probes.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use tidewater_proto::{
    gate_lease::{LEASE_MS, PROBE_SUFFIX, RENEW_MS},
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    rpc,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::gate::Gate;
use crate::{Cluster, Kind, Open, Volume, keys::refusal, relay::lease::now_ms, session::Primaries};

pub(super) const RENEW: Duration = Duration::from_millis(RENEW_MS);
/// Concurrent requests that place segments.
const PLACEMENTS_MAX: usize = 8;
/// A volume with more segments is placed as it is written. Placing all of them would delay its first start by minutes,
/// and every failover would have to fence them.
const SEGMENTS_IN_ADVANCE_MAX: u32 = 4_096;

/// State that an agent shares with its tasks.
pub(super) struct Link {
    pub(super) cluster: Cluster,
    pub(super) gate: Arc<Gate>,
    /// The next heartbeat. A change is sent at once.
    pub(super) report: watch::Sender<rpc::AgentHeartbeatRequest>,
    /// The latest reply.
    pub(super) view: watch::Sender<rpc::AgentHeartbeatReply>,
    /// Send time of the last probe that all primaries answered, or 0.
    pub(super) storage_ms: AtomicU64,
    /// Time of the last reply from the leader.
    pub(super) answered_ms: AtomicU64,
    pub(super) key_directory: Option<PathBuf>,
}

pub(super) enum Probe {
    /// The primaries confirmed the token in reply to requests that were sent after this time.
    Confirmed {
        sent_ms: u64,
    },
    Unanswered,
    Fenced,
}

/// Asks `primaries` of each of the `volumes` to confirm the attachment's token.
pub(super) async fn probe(volumes: &[Volume], primaries: Primaries) -> Probe {
    let sent_ms = now_ms();
    let asked: Vec<_> = volumes.iter().map(|volume| volume.confirm_token(primaries)).collect();
    match timeout(Duration::from_millis(LEASE_MS), try_join_all(asked)).await {
        Ok(Ok(answers)) if !answers.contains(&false) => Probe::Confirmed { sent_ms },
        Ok(Err(error)) if matches!(error.kind, Kind::Fenced | Kind::NoVolume) => Probe::Fenced,
        Ok(_) | Err(_) => Probe::Unanswered,
    }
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

    /// Probes every primary of `volumes`, and records a success for the leader. Returns false if an attachment has ended.
    pub(super) async fn check_reach(&self, volumes: &[Volume]) -> bool {
        match probe(volumes, Primaries::All).await {
            Probe::Confirmed { sent_ms } => _ = self.storage_ms.fetch_max(sent_ms, Relaxed),
            Probe::Unanswered => {}
            Probe::Fenced => return false,
        }
        true
    }

    pub(super) fn volumes(&self) -> Vec<String> {
        self.view.borrow().spec.as_ref().map(|spec| spec.volumes.clone()).unwrap_or_default()
    }

    /// Probes the volumes through read-only attachments, so that the leader knows whether this agent
    /// could serve. Holds the attachments in `slot` for [`Agent::leave`](super::Agent::leave).
    pub(super) async fn probe_storage(self: Arc<Self>, slot: watch::Sender<Vec<Volume>>) {
        loop {
            let volumes = self.volumes();
            match self.open_for_probes(&volumes).await {
                Ok(opened) => {
                    slot.send_replace(opened.clone());
                    while self.volumes() == volumes {
                        let next = Instant::now() + RENEW;
                        // The holder probes through its own attachments.
                        let is_holder = self.gate.current.borrow().lease.is_open();
                        if !is_holder && !self.check_reach(&opened).await {
                            break;
                        }
                        sleep_until(next).await;
                    }
                    slot.send_replace(Vec::new());
                }
                Err(error) => tracing::warn!(%error, "cannot probe the storage"),
            }
            sleep(4 * RENEW).await;
        }
    }

    async fn open_for_probes(
        &self,
        volumes: &[String],
    ) -> Result<Vec<Volume>, Box<dyn std::error::Error + Send + Sync>> {
        for volume in volumes {
            self.place_what_fits(volume).await?;
        }
        let report = self.report.borrow().clone();
        let instance = report.instance + PROBE_SUFFIX;
        // A killed standby must not leave its probe behind. One that was only cut off attaches again.
        let options = Open::read_only()
            .program(report.program, instance)
            .take_over_own()
            .expiring()
            .ciphertext();
        if volumes.is_empty() {
            return Err("the program has no volume".into());
        }
        let mut opened = Vec::new();
        for volume in volumes {
            opened.push(self.cluster.volume(volume).open(options.clone()).await?);
        }
        Ok(opened)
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

    /// Like [`Self::place`], but accepts a full cluster. A volume that has grown since its program started must not keep
    /// the program from failing over.
    pub(super) async fn place_what_fits(&self, name: &str) -> Result<(), MetaError> {
        match self.place(name).await {
            Err(error) if error.code == MetaCode::NoRoom => {
                tracing::warn!(volume = name, %error, "some segments stay unplaced");
                // The first segment carries the lease.
                let request = rpc::GetVolumeRequest { name: name.to_owned() };
                let volume = self.cluster.get_volume(request).await?.id;
                let first = rpc::SegmentRequest { volume, index: 0, session: 0 };
                self.cluster.ensure_segment(first).await.map(drop)
            }
            placed => placed,
        }
    }

    /// Places every segment of a volume, because I/O to an unplaced segment would need the meta nodes. Beyond
    /// [`SEGMENTS_IN_ADVANCE_MAX`], places only the first segment, which carries the lease.
    pub(super) async fn place(&self, name: &str) -> Result<(), MetaError> {
        let request = rpc::GetVolumeRequest { name: name.to_owned() };
        let volume = self.cluster.get_volume(request).await?;
        let count = volume.size_bytes.div_ceil(volume.segment_bytes.max(1)) as u32;
        if volume.segments >= count {
            return Ok(());
        }
        let count = if count > SEGMENTS_IN_ADVANCE_MAX { 1 } else { count };
        let request = |index| rpc::SegmentRequest { volume: volume.id, index, session: 0 };
        let place = |index| self.cluster.ensure_segment(request(index));
        let placed = stream::iter(0..count).map(place).buffer_unordered(PLACEMENTS_MAX);
        placed.try_for_each(|_| async { Ok(()) }).await
    }
}
