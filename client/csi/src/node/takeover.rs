//! Obtains a volume that has another holder. Only a holder that is gone is fenced.
//!
//! A forced detach names a session, and a holder that restarts gets a new one. So a holder that has come back since it
//! was judged is never fenced.

use std::time::{Duration, Instant};

use kube::ResourceExt as _;
use tidewater_client::{Cluster, Handover, MetaCode, MetaError, rpc};
use tidewater_mount::Holder;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::volumes::{Staging, Volumes};
use crate::{kubernetes::has_finished, status::code_of};

/// Silence after which a heartbeat has expired. Holders send one every 2 s.
const EXPIRY: Duration = Duration::from_secs(12);
/// The minimum time to watch a holder before fencing it, because an outage of the meta nodes also makes heartbeats look old.
const WATCH_MIN: Duration = Duration::from_secs(4);
const WATCH_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, PartialEq, Eq)]
enum HolderLiveness {
    Alive,
    Undecided,
    Expired,
}

fn age(attachment: &rpc::Attachment) -> Option<Duration> {
    attachment.heartbeat_age_ms.map(Duration::from_millis)
}

/// Judges a holder by the age of its heartbeat at the previous poll (`before`) and at this one (`now`). `watched` is the time
/// since the first poll. A holder that sends no heartbeats cannot be judged, and counts as alive.
fn judge(before: Option<Duration>, now: Option<Duration>, watched: Duration) -> HolderLiveness {
    match now {
        Some(age) if now >= before && age >= EXPIRY && watched >= WATCH_MIN => {
            HolderLiveness::Expired
        }
        Some(_) if now >= before && watched < WATCH_MAX => HolderLiveness::Undecided,
        _ => HolderLiveness::Alive,
    }
}

async fn attachments(cluster: &Cluster, volume: &str) -> Result<Vec<rpc::Attachment>, MetaError> {
    Ok(cluster.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?.attachments)
}

async fn fence(cluster: &Cluster, attachment: &rpc::Attachment) -> Result<(), MetaError> {
    let force = attachment.mode() != rpc::AttachMode::ReadOnly;
    let request = rpc::DetachRequest { session: attachment.session, force, request: String::new() };
    match cluster.detach(request).await {
        Err(error) if ![MetaCode::NotFound, MetaCode::Unknown].contains(&error.code) => Err(error),
        _ => Ok(()),
    }
}

/// Fails while a pod on the silent holder's node has the volume. Kubernetes replaces the pods of a Deployment without
/// waiting for them to stop.
async fn check_abandoned(
    volumes: &Volumes,
    volume: &str,
    holder: &rpc::Attachment,
) -> Result<(), Status> {
    let node = holder.topology.as_ref().map_or("", |topology| topology.host.as_str());
    if node.is_empty() || node == volumes.node {
        return Ok(());
    }
    let claim = volumes.workloads.claim(volume, node).await.map_err(|error| {
        Status::unavailable(format!(
            "cannot stage volume {volume:?}: cannot list its pods on node {node:?}: {error}; check the \
             plugin's access to the Kubernetes API"
        ))
    })?;
    let Some(pod) = claim.pods.iter().find(|pod| !has_finished(pod)) else { return Ok(()) };
    Err(Status::failed_precondition(format!(
        "cannot stage volume {volume:?}: it has `onNodeLoss: wait`, and a pod may still run on the silent node \
         {node:?}; if that node is down, run `kubectl -n {} delete pod {} --force`",
        pod.namespace().unwrap_or_default(),
        pod.name_any()
    )))
}

/// Watches the volume's writer until it detaches, sends a heartbeat or expires. An expired writer is fenced, and a live
/// writer of a movable volume becomes the source of a handover.
pub(super) async fn resolve_conflict(volumes: &Volumes, wanted: &Staging) -> Result<(), Status> {
    let cluster = &volumes.cluster;
    let volume = wanted.volume.as_str();
    let failed = |error: MetaError| {
        let why = format!("cannot stage volume {volume:?}: {error}; check `tidewater health`");
        Status::new(code_of(&error), why)
    };
    // A read-only mount excludes writers, as a writer does.
    let is_writer = |found: &rpc::Attachment| {
        found.mode() != rpc::AttachMode::ReadOnly || found.excludes_writers
    };
    let all = attachments(cluster, volume).await.map_err(failed)?;
    let Some(mut writer) = all.into_iter().find(is_writer) else { return Ok(()) };
    let began = Instant::now();
    let mut watched = Duration::ZERO;
    loop {
        sleep(POLL).await;
        let all = attachments(cluster, volume).await.map_err(failed)?;
        let Some(now) = all.into_iter().find(|found| found.session == writer.session) else {
            return Ok(());
        };
        // Counting polls leaves out the time in which the meta nodes did not answer.
        watched += POLL;
        let rpc::Attachment { program, instance, host, session, .. } = &now;
        match judge(age(&writer), age(&now), watched) {
            HolderLiveness::Expired => {
                if wanted.waits_for_lost_node {
                    check_abandoned(volumes, volume, &now).await?;
                }
                tracing::warn!(
                    volume,
                    program,
                    instance,
                    host,
                    "fencing a holder whose heartbeat has expired"
                );
                return fence(cluster, &now).await.map_err(failed);
            }
            HolderLiveness::Undecided if began.elapsed() < 2 * WATCH_MAX => writer = now,
            HolderLiveness::Alive if wanted.is_movable => {
                let handover = Handover::to(&volumes.node);
                return cluster
                    .announce_handover(volume, &handover)
                    .await
                    .map(drop)
                    .map_err(failed);
            }
            HolderLiveness::Undecided | HolderLiveness::Alive => {
                return Err(Status::failed_precondition(format!(
                    "cannot stage volume {volume:?}: host {host:?} is using it, and attached it for instance \
                     {instance:?} of program {program:?}; stop the pods and processes that have it open there, or \
                     fence them with `tidewater attach detach {session}`"
                )));
            }
        }
    }
}

/// Ends this node's attachments of a volume that it does not serve: those of the `ended` holders, and expired ones.
/// After a failure they are left for the next holder to fence.
pub(super) async fn release_own(cluster: &Cluster, volume: &str, node: &str, ended: &[&Holder]) {
    let is_left = |found: &rpc::Attachment| {
        let is_holder =
            |holder: &&Holder| holder.program == found.program && holder.instance == found.instance;
        found.topology.as_ref().is_some_and(|topology| topology.host == node)
            && (ended.iter().any(is_holder) || age(found) >= Some(EXPIRY))
    };
    let release = async {
        for attachment in attachments(cluster, volume).await?.into_iter().filter(is_left) {
            fence(cluster, &attachment).await?;
        }
        Ok::<_, MetaError>(())
    };
    match timeout(RELEASE_TIMEOUT, release).await {
        Ok(Err(error)) if error.code != MetaCode::NotFound => {
            tracing::warn!(volume, %error, "cannot release a dead mount's attachment");
        }
        Err(_) => tracing::warn!(volume, "cannot check for a dead mount's attachment in time"),
        Ok(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_holder_that_stays_silent_while_it_is_watched_expires() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        for (before, now, watched, expected) in [
            (seconds(11), seconds(12), 4, HolderLiveness::Expired),
            (seconds(10), seconds(11), 10, HolderLiveness::Undecided),
            // The meta nodes have just come back.
            (seconds(600), seconds(601), 1, HolderLiveness::Undecided),
            (seconds(601), seconds(0), 2, HolderLiveness::Alive),
            // A new leader counts from its election.
            (seconds(0), seconds(0), 20, HolderLiveness::Alive),
            (None, None, 0, HolderLiveness::Alive),
        ] {
            let verdict = judge(before, now, Duration::from_secs(watched));
            assert_eq!(verdict, expected, "{before:?} {now:?} {watched}");
        }
    }
}
