//! Makes drains wait while the cluster needs their node.
//!
//! Drains skip the servers' daemon sets, so each server's node gets an idle pod, whose eviction a budget can refuse.

mod objects;
mod plan;

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::{
    api::{
        core::v1::{Node, Pod, PodTemplate},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{DeleteParams, EvictParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::json;
use tidewater_client::{Cluster, rpc};
use tokio::time::{Instant, sleep, timeout};

use self::plan::{CLOSED, Change, Drain, Host};
use super::reconcile::{Error, within};
use crate::metrics::METRICS;

/// The chart's pod template.
const TEMPLATE: &str = "tidewater-guard";
const COMPONENT: &str = "app.kubernetes.io/component";
const INTERVAL: Duration = Duration::from_secs(2);
const META_TIMEOUT: Duration = Duration::from_secs(5);
const PASS_TIMEOUT: Duration = Duration::from_secs(20);

/// What a pass knows about a node.
#[derive(Default)]
struct Entry {
    host: Host,
    guard: Option<Pod>,
    meta_ip: String,
}

struct Guards<'a> {
    cluster: &'a Cluster,
    templates: Api<PodTemplate>,
    budgets: Api<PodDisruptionBudget>,
    pods: Api<Pod>,
    nodes: Api<Node>,
}

pub(super) async fn run(client: &Client, namespace: &str, cluster: &Cluster) {
    let guards = Guards {
        cluster,
        templates: Api::namespaced(client.clone(), namespace),
        budgets: Api::namespaced(client.clone(), namespace),
        pods: Api::namespaced(client.clone(), namespace),
        nodes: Api::all(client.clone()),
    };
    loop {
        let began = Instant::now();
        if let Err(error) = within(PASS_TIMEOUT, Box::pin(guards.pass())).await {
            if !error.is_race() {
                tracing::warn!(%error, "cannot update the drain guards");
                METRICS.count_event("DrainGuardFailed");
            }
            // If this fails too, the next pass repeats it.
            drop(within(META_TIMEOUT, guards.close()).await);
        }
        // The meta leader reads every segment for a check, so a large cluster is checked less often.
        sleep((4 * began.elapsed()).clamp(INTERVAL, 4 * INTERVAL)).await;
    }
}

impl Guards<'_> {
    async fn pass(&self) -> Result<(), Error> {
        let missing = || Error::Refused(format!("there is no pod template {TEMPLATE:?}"));
        let template = self.templates.get_opt(TEMPLATE).await?.ok_or_else(missing)?;
        if template.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        // The budgets are read first, so that any eviction that the pass misses makes their update fail.
        let blocked = self.budget(&template, Drain::Blocked).await?;
        let allowed = self.budget(&template, Drain::Allowed).await?;
        let mut entries = self.observe(&template, &allowed).await?;
        self.judge(&mut entries).await;
        let hosts = || entries.values().map(|entry| &entry.host);
        METRICS.nodes_needed.set(hosts().map(|host| i64::from(!host.obstacle.is_empty())).sum());
        for (mut budget, drain) in [(allowed, Drain::Allowed), (blocked, Drain::Blocked)] {
            let wanted = IntOrString::Int(plan::min_available(hosts(), drain));
            if budget.spec.get_or_insert_default().min_available.replace(wanted.clone())
                != Some(wanted)
            {
                self.budgets.replace(&budget.name_any(), &PostParams::default(), &budget).await?;
            }
        }
        for (node, entry) in &entries {
            if let Err(error) = self.update(&template, node, entry).await.map_err(Error::from)
                && !error.is_race()
            {
                tracing::warn!(node, %error, "cannot update a drain guard");
                METRICS.count_event("DrainGuardFailed");
            }
        }
        let is_due = |entry: &&Entry| {
            !entry.host.is_leaving
                && entry
                    .host
                    .guard
                    .is_some_and(|guard| guard.is_outdated && guard.drain == Drain::Allowed)
        };
        if let Some(pod) = entries.values().find(is_due).and_then(|entry| entry.guard.as_ref()) {
            // The node is unguarded until its new guard runs, so the budget must agree. A refusal is normal.
            drop(
                timeout(INTERVAL, self.pods.evict(&pod.name_any(), &EvictParams::default())).await,
            );
        }
        Ok(())
    }

    async fn close(&self) -> kube::Result<()> {
        let name = format!("{TEMPLATE}-{}", Drain::Allowed.label());
        let patch = Patch::Merge(json!({ "spec": { "minAvailable": CLOSED } }));
        self.budgets.patch(&name, &PatchParams::default(), &patch).await.map(drop)
    }

    async fn budget(
        &self,
        template: &PodTemplate,
        drain: Drain,
    ) -> kube::Result<PodDisruptionBudget> {
        let new = objects::new_budget(template, drain);
        match self.budgets.get_opt(&new.name_any()).await? {
            Some(budget) => Ok(budget),
            None => self.budgets.create(&PostParams::default(), &new).await,
        }
    }

    async fn observe(
        &self,
        template: &PodTemplate,
        allowed: &PodDisruptionBudget,
    ) -> kube::Result<BTreeMap<String, Entry>> {
        let selector =
            format!("app.kubernetes.io/name=tidewater,{COMPONENT} in (meta,chunkserver,guard)");
        let mut entries = BTreeMap::<_, Entry>::new();
        for pod in self.pods.list(&ListParams::default().labels(&selector)).await? {
            let Some(node) = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()) else {
                continue;
            };
            let entry = entries.entry(node).or_default();
            match pod.labels().get(COMPONENT).map(String::as_str) {
                Some("guard") => {
                    entry.host.guard = Some(objects::read_guard(&pod, template, allowed));
                    entry.guard = Some(pod);
                }
                Some("meta") => {
                    entry.host.has_server = true;
                    entry.meta_ip =
                        pod.status.and_then(|status| status.host_ip).unwrap_or_default();
                }
                _ => entry.host.has_server = true,
            }
        }
        for (node, Entry { host, .. }) in &mut entries {
            // No other decision depends on the node, so a pass over a healthy cluster reads none.
            if host.is_absent() || host.guard.is_some_and(|guard| guard.is_outdated) {
                host.is_leaving =
                    self.nodes.get_opt(node).await?.as_ref().is_none_or(objects::is_leaving);
            }
        }
        Ok(entries)
    }

    /// Asks the meta leader which nodes it needs. Without an answer, all are needed.
    async fn judge(&self, entries: &mut BTreeMap<String, Entry>) {
        let hosts = entries.iter().map(|(name, entry)| rpc::OutageHost {
            name: name.clone(),
            meta_ip: entry.meta_ip.clone(),
            absent: entry.host.is_absent(),
        });
        let call = self.cluster.check_outage(rpc::CheckOutageRequest { hosts: hosts.collect() });
        let (obstacles, failure) = match timeout(META_TIMEOUT, call).await {
            Ok(Ok(reply)) => (reply.obstacles, "incomplete reply".to_owned()),
            Ok(Err(error)) => (Vec::new(), error.to_string()),
            Err(_) => (Vec::new(), "timed out".to_owned()),
        };
        let mut obstacles = obstacles.into_iter();
        for entry in entries.values_mut() {
            entry.host.obstacle =
                obstacles.next().unwrap_or_else(|| format!("cannot ask the meta nodes: {failure}"));
        }
    }

    async fn update(&self, template: &PodTemplate, node: &str, entry: &Entry) -> kube::Result<()> {
        let name = entry.guard.as_ref().map(Pod::name_any).unwrap_or_default();
        let reason = &entry.host.obstacle;
        let is_stale = |pod: &Pod| pod.annotations().get(objects::REASON) != Some(reason);
        let mut metadata = json!({ "annotations": { objects::REASON: reason } });
        match entry.host.change() {
            Some(Change::Create) => {
                let pod = objects::new_pod(template, node);
                return self.pods.create(&PostParams::default(), &pod).await.map(drop);
            }
            Some(Change::Delete) => {
                return self.pods.delete_opt(&name, &DeleteParams::default()).await.map(drop);
            }
            Some(Change::Label(drain)) => {
                tracing::info!(node, drain = drain.label(), reason, "updating a drain guard");
                metadata["labels"] = json!({ objects::DRAIN: drain.label() });
            }
            None if entry.guard.as_ref().is_some_and(is_stale) => {}
            None => return Ok(()),
        }
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        self.pods.patch(&name, &PatchParams::default(), &patch).await.map(drop)
    }
}
