//! The guards' pods and disruption budgets, as Kubernetes stores them.

use k8s_openapi::{
    api::{
        core::v1::{Node, Pod, PodTemplate},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec},
    },
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use kube::{Resource as _, ResourceExt as _, api::ObjectMeta};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use super::plan::{CLOSED, Drain, Guard, Phase};
use crate::kubernetes::has_finished;

pub(super) const DRAIN: &str = "csi.tidewater.dev/drain";
pub(super) const REASON: &str = "csi.tidewater.dev/reason";
const REVISION: &str = "csi.tidewater.dev/revision";
/// Autoscalers set these taints instead of cordoning the node.
const REMOVAL_TAINTS: [&str; 3] =
    ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "karpenter.sh/disruption"];
/// Keeps a guard's name within the limit of 253 bytes.
const NODE_NAME_BYTES_MAX: usize = 128;

pub(super) fn is_leaving(node: &Node) -> bool {
    let spec = node.spec.clone().unwrap_or_default();
    node.metadata.deletion_timestamp.is_some()
        || spec.unschedulable == Some(true)
        || spec.taints.iter().flatten().any(|taint| REMOVAL_TAINTS.contains(&taint.key.as_str()))
}

fn hash(text: &str) -> String {
    format!("{:016x}", xxh3_64(text.as_bytes()))
}

fn revision(template: &PodTemplate) -> String {
    hash(&json!(template.template).to_string())
}

/// The owner deletes the object when the chart is uninstalled, and lets `kubectl drain` evict a pod without `--force`.
fn owned(template: &PodTemplate, suffix: &str, rest: ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: Some(format!("{}-{suffix}", template.name_any())),
        owner_references: template.controller_owner_ref(&()).map(|owner| vec![owner]),
        ..rest
    }
}

pub(super) fn new_pod(template: &PodTemplate, node: &str) -> Pod {
    let wanted = template.template.clone().unwrap_or_default();
    let suffix = if node.len() > NODE_NAME_BYTES_MAX { hash(node) } else { node.to_owned() };
    let metadata = owned(template, &suffix, wanted.metadata.unwrap_or_default());
    let mut pod = Pod { metadata, spec: wanted.spec, status: None };
    // With an affinity instead, an autoscaler would find no other place for the pod, and never remove its node.
    pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
    pod.labels_mut().insert(DRAIN.to_owned(), Drain::Blocked.label().to_owned());
    pod.annotations_mut().insert(REVISION.to_owned(), revision(template));
    pod
}

pub(super) fn new_budget(template: &PodTemplate, drain: Drain) -> PodDisruptionBudget {
    let match_labels = Some([(DRAIN.to_owned(), drain.label().to_owned())].into());
    PodDisruptionBudget {
        metadata: owned(template, drain.label(), ObjectMeta::default()),
        spec: Some(PodDisruptionBudgetSpec {
            min_available: Some(IntOrString::Int(CLOSED)),
            selector: Some(LabelSelector { match_labels, match_expressions: None }),
            ..PodDisruptionBudgetSpec::default()
        }),
        status: None,
    }
}

pub(super) fn read_guard(
    pod: &Pod,
    template: &PodTemplate,
    allowed: &PodDisruptionBudget,
) -> Guard {
    let status = pod.status.clone().unwrap_or_default();
    let admitted = allowed.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let phase = if pod.metadata.deletion_timestamp.is_some()
        || admitted.is_some_and(|pods| pods.contains_key(&pod.name_any()))
    {
        Phase::Evicted
    } else if has_finished(pod) {
        Phase::Finished
    } else if status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True") {
        Phase::Ready
    } else {
        Phase::Unready
    };
    let label = pod.labels().get(DRAIN).map(String::as_str);
    let drain = Drain::ALL.into_iter().find(|drain| Some(drain.label()) == label);
    let is_outdated = pod.annotations().get(REVISION) != Some(&revision(template));
    Guard { drain: drain.unwrap_or(Drain::Released), phase, is_outdated }
}
