//! Fences the volumes of a lost node, and lets its pods start elsewhere.
//!
//! Each pass starts from what Kubernetes and Tidewater report, so another controller can continue after any step.

mod detector;
mod plan;
mod taint;

use std::{cell::RefCell, collections::BTreeSet, convert::Infallible, time::Duration};

use futures::{StreamExt as _, stream};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, PersistentVolume, Pod},
};
use kube::{
    Api, Client, Resource as _, ResourceExt as _,
    api::{DeleteParams, ListParams, Preconditions},
    runtime::{events::EventType, reflector::Store},
};
use tidewater_client::{Cluster, rpc};
use tokio::time::{Instant, sleep};

use self::{
    detector::Detector,
    plan::{Inventory, NodeLossPlan},
};
use super::reconcile::{Context, Error, within};
use crate::status::{found, of_meta};

const INTERVAL: Duration = Duration::from_millis(500);
/// The pause between passes while no node is suspected. It can be short, because such a pass makes no calls.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has been silent for this long is examined only every `SLOW_PASSES` passes.
const URGENT_FOR: Duration = Duration::from_mins(1);
const SLOW_PASSES: u64 = 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Attachments that are fenced, or pods that are deleted, at once.
const PARALLEL: usize = 16;

/// What this controller has seen of the kubelets and the meta nodes.
pub(super) struct Observations {
    started: Instant,
    detector: Detector,
}

impl Default for Observations {
    fn default() -> Self {
        Self { started: Instant::now(), detector: Detector::default() }
    }
}

/// Calls `action` with the detector and the time on its clock.
fn with<T>(
    observations: &RefCell<Observations>,
    action: impl FnOnce(&mut Detector, Duration) -> T,
) -> T {
    let Observations { started, detector } = &mut *observations.borrow_mut();
    action(detector, started.elapsed())
}

/// Polls the meta nodes and the kubelets' leases. Unlike a watch, a poll distinguishes a silent node from an outage during which
/// no heartbeat could have been observed.
pub(super) async fn observe(
    client: &Client,
    cluster: &Cluster,
    observations: &RefCell<Observations>,
) -> Infallible {
    tokio::select! {
        never = observe_meta(cluster, observations) => never,
        never = observe_leases(client, observations) => never,
    }
}

async fn observe_meta(cluster: &Cluster, observations: &RefCell<Observations>) -> Infallible {
    loop {
        // Look up the empty volume name as a probe. Even the "not found" reply proves that the leader has a quorum.
        match found(cluster.get_volume(rpc::GetVolumeRequest::default()).await) {
            Ok(_) => with(observations, Detector::meta_answered),
            Err(error) => tracing::warn!(%error, "cannot detect lost nodes without the meta nodes"),
        }
        sleep(INTERVAL).await;
    }
}

async fn observe_leases(client: &Client, observations: &RefCell<Observations>) -> Infallible {
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-node-lease");
    loop {
        match within(CALL_TIMEOUT, leases.list_metadata(&ListParams::default())).await {
            Ok(listed) => {
                let versions = listed
                    .iter()
                    .map(|lease| (lease.name_any(), lease.resource_version().unwrap_or_default()));
                with(observations, |detector, now| detector.leases_listed(versions.collect(), now));
            }
            Err(error) => tracing::warn!(%error, "cannot detect lost nodes without their leases"),
        }
        sleep(INTERVAL).await;
    }
}

/// Acts on lost nodes, and on those that have returned. Only the active controller runs this.
pub(super) async fn evict(
    context: &Context,
    cluster: &Cluster,
    observations: &RefCell<Observations>,
    volumes: Store<PersistentVolume>,
) -> Infallible {
    let nodes = Api::<Node>::all(context.client.clone());
    let tainted = loop {
        match within(CALL_TIMEOUT, taint::tainted(&nodes)).await {
            Ok(tainted) => break tainted,
            Err(error) => tracing::warn!(%error, "cannot list the nodes"),
        }
        sleep(INTERVAL).await;
    };
    let mut evictor = Evictor { context, cluster, observations, volumes, nodes, tainted };
    let mut pass = 0_u64;
    loop {
        evictor.readmit().await;
        if let Err(error) = evictor.examine(pass.is_multiple_of(SLOW_PASSES)).await {
            tracing::warn!(%error, "cannot examine the silent nodes");
        }
        pass += 1;
        let is_idle = evictor.tainted.is_empty() && evictor.suspects().is_empty();
        sleep(if is_idle { IDLE_INTERVAL } else { INTERVAL }).await;
    }
}

struct Evictor<'a> {
    context: &'a Context,
    cluster: &'a Cluster,
    observations: &'a RefCell<Observations>,
    volumes: Store<PersistentVolume>,
    nodes: Api<Node>,
    /// The nodes that may have the taint.
    tainted: BTreeSet<String>,
}

impl Evictor<'_> {
    async fn readmit(&mut self) {
        let mut returned = self.tainted.clone();
        with(self.observations, |detector, now| {
            returned.retain(|node| detector.is_alive(node, now));
        });
        for node in returned {
            match within(CALL_TIMEOUT, taint::set(&self.nodes, &node, false)).await {
                Ok(()) => {
                    tracing::info!(node, "a lost node has returned");
                    self.tainted.remove(&node);
                }
                Err(error) => tracing::warn!(node, %error, "cannot remove the taint"),
            }
        }
    }

    /// The nodes whose kubelets are silent, or none while heartbeats cannot be judged.
    fn suspects(&self) -> Vec<(String, Duration)> {
        with(self.observations, |detector, now| {
            if detector.can_judge_holders(now) { detector.silent_nodes(now) } else { Vec::new() }
        })
    }

    async fn examine(&mut self, is_thorough: bool) -> Result<(), Error> {
        let mut suspects = self.suspects();
        suspects.retain(|&(_, silence)| is_thorough || silence < URGENT_FOR);
        if suspects.is_empty() {
            return Ok(());
        }
        let listed = self.cluster.list_volumes(rpc::ListVolumesRequest::default()).await;
        let volumes = listed.map_err(|error| of_meta("list the volumes", &error))?.volumes;
        let persistent = self.volumes.state();
        let inventory = Inventory::new(persistent.iter().map(AsRef::as_ref), &volumes);
        for (node, _) in suspects.iter().filter(|(node, silence)| inventory.is_lost(node, *silence))
        {
            if let Err(error) = self.release(node, &inventory).await {
                tracing::warn!(node, %error, "cannot release the volumes of a lost node");
            }
        }
        Ok(())
    }

    async fn release(&mut self, node: &str, inventory: &Inventory<'_>) -> Result<(), Error> {
        let pods = Api::<Pod>::all(self.context.client.clone());
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let pods = within(CALL_TIMEOUT, pods.list(&on_node)).await?.items;
        let NodeLossPlan { fence, evict } = inventory.plan(node, &pods);
        // The calls since the last check may have spanned an outage, or the node's return.
        if !self.suspects().iter().any(|(suspect, _)| suspect == node) {
            return Ok(());
        }
        if !evict.is_empty() {
            self.tainted.insert(node.to_owned());
            within(CALL_TIMEOUT, taint::set(&self.nodes, node, true)).await?;
        }
        let fences = stream::iter(fence).map(|(volume, session)| self.fence(node, volume, session));
        let results: Vec<_> = fences.buffer_unordered(PARALLEL).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
        let deletions = stream::iter(evict).map(|pod| self.delete(node, pod));
        let results: Vec<_> = deletions.buffer_unordered(PARALLEL).collect().await;
        results.into_iter().collect()
    }

    /// Returns once every primary refuses the session's writes.
    async fn fence(&self, node: &str, volume: &str, session: u64) -> Result<(), Error> {
        let request = rpc::DetachRequest { session, force: true, request: String::new() };
        found(self.cluster.detach(request).await)
            .map_err(|error| of_meta(&format!("fence volume {volume:?}"), &error))?;
        tracing::warn!(node, volume, session, "fenced a volume of a lost node");
        Ok(())
    }

    async fn delete(&self, node: &str, pod: &Pod) -> Result<(), Error> {
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        // The pod is already force-deleted, and remains only because of its finalizers.
        if pod.metadata.deletion_grace_period_seconds == Some(0) {
            return Ok(());
        }
        let pods = Api::<Pod>::namespaced(self.context.client.clone(), &namespace);
        // A stateful set gives the replacement pod the same name. The UID precondition keeps that pod from being deleted.
        let same = Preconditions { uid: pod.uid(), resource_version: None };
        let at_once = DeleteParams::default().grace_period(0).preconditions(same);
        within(CALL_TIMEOUT, pods.delete_opt(&name, &at_once)).await?;
        tracing::warn!(node, namespace, pod = name, "deleted a pod of a lost node");
        let note = format!("node {node} is lost; its volumes were fenced and the pod was deleted");
        self.context
            .events
            .record(&pod.object_ref(&()), EventType::Warning, "NodeLost", note)
            .await;
        Ok(())
    }
}
