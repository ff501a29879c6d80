//! Binds a form to the objects that it was opened for. Commands take names, which may pass to other objects meanwhile.

use tidewater_client::{Cluster, MetaCode};
use tidewater_proto::rpc;

use super::{Action, Kind, Values};
use crate::{commands::form, failure::Failure};

/// The ids of the existing volume, snapshot and policy that `values` name, by field, and the policy's revision.
pub(in crate::console) async fn identify(
    cluster: &Cluster,
    action: &Action,
    values: &Values,
) -> Result<Values, Failure> {
    let mut ids = Values::new();
    for field in &action.fields {
        let Some(name) = values.get(field.name).cloned() else { continue };
        let id = match (field.kind, field.name) {
            (Kind::Operand, "volume") => {
                cluster.get_volume(rpc::GetVolumeRequest { name }).await.map(|found| Some(found.id))
            }
            (Kind::Operand, "policy") => {
                let listed = cluster.list_policies(rpc::ListPoliciesRequest::default()).await;
                listed.map(|all| {
                    let policy = all.policies.iter().find(|own| own.name == name)?;
                    ids.insert(form::REVISION.to_owned(), policy.revision.to_string());
                    Some(policy.id)
                })
            }
            (Kind::Snapshot, _) => {
                let volume = values.get("volume").cloned().unwrap_or_default();
                let listed = cluster.list_snapshots(rpc::ListSnapshotsRequest { volume }).await;
                listed
                    .map(|all| all.snapshots.iter().find(|own| own.name == name).map(|own| own.id))
            }
            _ => continue,
        };
        match id {
            Ok(id) => ids.extend(id.map(|id| (field.name.to_owned(), id.to_string()))),
            Err(error) if error.code == MetaCode::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(ids)
}

/// Fails unless the names in `values` still have the `expected` ids. A destructive command also sends the ids with its
/// request, because a name may pass on after this check.
pub(in crate::console) async fn check(
    cluster: &Cluster,
    action: &Action,
    values: &Values,
    expected: &Values,
) -> Result<(), Failure> {
    if expected.is_empty() {
        return Ok(());
    }
    let current = identify(cluster, action, values).await?;
    let changed = expected.iter().find(|(field, id)| current.get(*field) != Some(*id));
    let Some((field, _)) = changed else { return Ok(()) };
    let name = values.get(if field == form::REVISION { "policy" } else { field.as_str() });
    Err(form::outdated(field, name.map_or("", String::as_str)))
}
