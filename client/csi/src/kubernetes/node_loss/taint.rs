//! Keeps new pods off a lost node. Kubernetes takes 40 to 50 s to do so, and would meanwhile send evicted pods back.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Taint};
use kube::{
    Api, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::json;

const KEY: &str = "csi.tidewater.dev/lost";

fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

fn is_tainted(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.key == KEY)
}

pub(super) async fn tainted(nodes: &Api<Node>) -> kube::Result<BTreeSet<String>> {
    let all = nodes.list(&ListParams::default()).await?.items;
    Ok(all.into_iter().filter(is_tainted).map(|node| node.name_any()).collect())
}

/// Adds or removes the taint, unless the node has been deleted.
pub(super) async fn set(nodes: &Api<Node>, name: &str, present: bool) -> kube::Result<()> {
    let node = nodes.get_opt(name).await?;
    let Some(node) = node.filter(|node| is_tainted(node) != present) else { return Ok(()) };
    let mut taints = taints(&node).to_vec();
    taints.retain(|taint| taint.key != KEY);
    if present {
        let key = KEY.to_owned();
        let effect = "NoSchedule".to_owned();
        taints.push(Taint { key, effect, ..Taint::default() });
    }
    // The patch replaces the whole list, so it must fail if another controller has changed the node.
    let version = node.resource_version();
    let patch = json!({ "metadata": { "resourceVersion": version }, "spec": { "taints": taints } });
    nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}
