//! Names the program of a pod after its workload, and finds the pod for which a volume is staged.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{Node, Pod},
};
use kube::{Api, Client, api::ObjectMeta};
use serde::{Deserialize, Serialize};
use tidewater_mount::Holder;
use tokio::{sync::OnceCell, time::timeout};

use super::claim::Claim;
use crate::kubernetes::has_finished;

/// A stage goes ahead without a workload if the API server takes longer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const NAME_BYTES_MAX: usize = 255;

/// A pod, as the kubelet names it in a publish call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct PodName {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

impl PodName {
    pub(super) fn of_context(context: &BTreeMap<String, String>) -> Option<Self> {
        let field = |name| {
            context
                .get(&format!("csi.storage.k8s.io/pod.{name}"))
                .filter(|text| !text.is_empty())
                .cloned()
        };
        Some(Self { namespace: field("namespace")?, name: field("name")?, uid: field("uid")? })
    }
}

pub(super) struct Workloads {
    /// `None` under another orchestrator.
    api: Option<Client>,
    node: String,
    prefix: String,
    /// The node's labels.
    labels: OnceCell<BTreeMap<String, String>>,
}

/// The kind and name of the object that controls another.
fn controller(object: &ObjectMeta) -> Option<(String, String)> {
    let owner =
        object.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    Some((owner.kind.clone(), owner.name.clone()))
}

/// The workload of a pod, as far as the pod shows it. A Deployment names its replica sets after their template's hash.
fn workload(pod: &ObjectMeta) -> (String, String) {
    let own = || ("Pod".to_owned(), pod.name.clone().unwrap_or_default());
    let (kind, name) = controller(pod).unwrap_or_else(own);
    let hash = pod.labels.as_ref().and_then(|labels| labels.get("pod-template-hash"));
    match hash.and_then(|hash| name.strip_suffix(hash.as_str())?.strip_suffix('-')) {
        Some(deployment) if kind == "ReplicaSet" => {
            ("Deployment".to_owned(), deployment.to_owned())
        }
        _ => (kind, name),
    }
}

pub(super) fn has_ended(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() || has_finished(pod)
}

impl Workloads {
    pub(super) fn new(api: Option<Client>, node: String, prefix: String) -> Self {
        Self { api, node, prefix, labels: OnceCell::new() }
    }

    fn holder(&self, program: &str, instance: &str) -> Holder {
        let label = |name: &str| self.labels.get().and_then(|labels| labels.get(name)).cloned();
        let mut holder = Holder::default();
        holder.program = format!("{}{program}", self.prefix);
        holder.program.truncate(holder.program.floor_char_boundary(NAME_BYTES_MAX));
        instance.clone_into(&mut holder.instance);
        holder.region = label("topology.kubernetes.io/region").unwrap_or_default();
        holder.zone = label("topology.kubernetes.io/zone").unwrap_or_default();
        holder.host.clone_from(&self.node);
        holder
    }

    async fn instance(&self, api: &Client, pod: &ObjectMeta) -> kube::Result<Holder> {
        if !self.labels.initialized() {
            let node = Api::<Node>::all(api.clone()).get(&self.node).await?;
            drop(self.labels.set(node.metadata.labels.unwrap_or_default()));
        }
        let namespace = pod.namespace.as_deref().unwrap_or_default();
        let mut owner = workload(pod);
        if owner.0 == "Job" {
            let job = Api::<Job>::namespaced(api.clone(), namespace).get_opt(&owner.1).await?;
            owner = job.and_then(|job| controller(&job.metadata)).unwrap_or(owner);
        }
        let program = format!("{namespace}/{}/{}", owner.0.to_lowercase(), owner.1);
        Ok(self.holder(&program, pod.name.as_deref().unwrap_or_default()))
    }

    /// The program instance that a pod is, or `None` if the pod has been deleted.
    pub(super) async fn of_pod(&self, pod: &PodName) -> anyhow::Result<Option<Holder>> {
        let PodName { namespace, name, uid } = pod;
        let Some(api) = &self.api else {
            return Ok(Some(self.holder(&format!("{namespace}/pod/{name}"), name)));
        };
        let lookup = async {
            let found = Api::<Pod>::namespaced(api.clone(), namespace).get_opt(name).await?;
            match found.filter(|found| found.metadata.uid.as_ref() == Some(uid)) {
                Some(found) => self.instance(api, &found.metadata).await.map(Some),
                None => Ok(None),
            }
        };
        Ok(timeout(LOOKUP_TIMEOUT, lookup).await??)
    }

    pub(super) async fn claim(&self, volume: &str, node: &str) -> anyhow::Result<Claim> {
        let Some(api) = &self.api else { return Ok(Claim::default()) };
        Ok(timeout(LOOKUP_TIMEOUT, Box::pin(Claim::find(api, volume, node))).await??)
    }

    /// The owner of a volume's attachment: a pod that has its claim, or else the node.
    pub(super) async fn holder_of(&self, claim: &Claim) -> Holder {
        let fallback = || self.holder("node", &self.node);
        let user = claim.pods.iter().min_by_key(|pod| has_ended(pod));
        let Some((api, pod)) = self.api.as_ref().zip(user) else { return fallback() };
        let found = async {
            anyhow::Ok(timeout(LOOKUP_TIMEOUT, self.instance(api, &pod.metadata)).await??)
        };
        found.await.unwrap_or_else(|error| {
            tracing::warn!(pod = pod.metadata.name, %error, "cannot find a pod's workload; its load counts for the node");
            fallback()
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn workload_is_the_controller_and_a_replica_set_stands_for_its_deployment() {
        for (kind, name, is_controller, expected) in [
            ("ReplicaSet", "web-5d9c", true, ("Deployment", "web")),
            ("ReplicaSet", "alone", true, ("ReplicaSet", "alone")),
            ("StatefulSet", "db-5d9c", true, ("StatefulSet", "db-5d9c")),
            ("ConfigMap", "settings", false, ("Pod", "p")),
        ] {
            let owner = json!({"apiVersion": "v1", "uid": "1", "kind": kind, "name": name, "controller": is_controller});
            let pod = json!({"name": "p", "labels": {"pod-template-hash": "5d9c"}, "ownerReferences": [owner]});
            let (kind, name) = workload(&serde_json::from_value(pod).unwrap());
            assert_eq!((kind.as_str(), name.as_str()), expected);
        }
    }
}
