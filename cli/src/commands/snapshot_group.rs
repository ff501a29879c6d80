//! Clones the snapshots that were taken together.

use std::collections::{BTreeSet, HashMap};

use tidewater_client::{Cluster, rpc};
use tidewater_proto::labels::Labels;

use crate::{
    commands::{Context, new_volume::Wanted, repeat::Changed, volume},
    failure::{Code, Failure},
    output::escaped,
};

const PLACEHOLDER: &str = "{}";
/// A suffix would leave the clones under the prefixes of their originals' policies.
const DEFAULT_PATTERN: &str = "scratch/{}";

/// Points out that a command covers only one volume of a group. `action` is a verb, such as "clones".
pub(super) async fn note_others(cluster: &Cluster, snapshot: rpc::SnapshotRequest, action: &str) {
    let own = snapshot.volume.clone();
    let group = cluster.list_snapshot_group(snapshot).await.unwrap_or_default().snapshots;
    let others: Vec<_> =
        group.into_iter().map(|one| one.volume).filter(|name| *name != own).collect();
    if !others.is_empty() {
        let others = escaped(&others.join(", "));
        eprintln!(
            "note: the snapshot was taken together with {others}; --group {action} all of them"
        );
    }
}

/// The leader accepts a repeated request, so this needs no `--if-not-exists`.
pub(super) async fn clone(
    context: &Context,
    snapshot: rpc::SnapshotRequest,
    pattern: Option<&str>,
    labels: Labels,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let pattern = pattern.unwrap_or(DEFAULT_PATTERN);
    if !pattern.contains(PLACEHOLDER) {
        return Err(Failure::new(Code::Usage, "with --group, the new name must contain {}")
            .hint("'test/{}' adds a prefix to each original name"));
    }
    let group = cluster.list_snapshot_group(snapshot).await?.snapshots;
    let names: HashMap<_, _> = group
        .iter()
        .map(|one| (one.volume_id, pattern.replace(PLACEHOLDER, &one.volume)))
        .collect();
    let clones: BTreeSet<_> = names.values().cloned().collect();
    let snapshot_id = group.first().map_or(0, |one| one.id);
    let mut changed = false;
    for one in &group {
        let parent = Some(format!("{}@{}", one.volume, one.name));
        let wanted = Wanted { parent, labels: labels.clone(), ..Wanted::default() };
        changed |= wanted.find(cluster, &names[&one.volume_id]).await?.is_none();
    }
    cluster.clone_snapshot_group(rpc::CloneGroupRequest { snapshot_id, names, labels }).await?;

    let mut views = Vec::new();
    let mut policies = BTreeSet::new();
    for name in clones {
        let item = volume::VolumeView::from(&volume::get(context, &name).await?);
        views.push(Changed { item, changed });
        let covering = cluster.list_policies(rpc::ListPoliciesRequest { volume: name }).await?;
        policies.extend(covering.policies.into_iter().map(|policy| policy.name));
    }
    for policy in policies {
        eprintln!("note: policy {policy} covers the new names, so it also protects the clones");
    }
    context.output.list(&views)
}
