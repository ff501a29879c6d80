//! Applies the reclaim policy of the persistent volumes that this driver has provisioned.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{DeleteParams, Preconditions},
};

use super::{
    finalizer, our_source,
    reconcile::{Context, Error},
};
use crate::DRIVER;

/// Keeps a persistent volume that is deleted before its claim, until its reclaim policy has been applied.
pub(super) const FINALIZER: &str = "csi.tidewater.dev/reclaim";
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

#[derive(Debug, PartialEq, Eq)]
enum Reclaim {
    /// Delete the volume with this id, and then the object.
    Delete(String),
    /// Let the object go, and keep the data.
    Retain,
}

fn decide(volume: &PersistentVolume) -> Option<Reclaim> {
    let id = &our_source(volume)?.volume_handle;
    let policy = volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref();
    let deletes = policy == Some("Delete")
        && volume.annotations().get(PROVISIONED_BY).is_some_and(|name| name == DRIVER);
    let is_held =
        volume.metadata.deletion_timestamp.is_some() && finalizer::is_set(volume, FINALIZER);
    match volume.status.as_ref()?.phase.as_deref()? {
        "Released" if deletes => Some(Reclaim::Delete(id.clone())),
        // The claim still exists, and the policy may change before it goes.
        "Pending" | "Bound" => None,
        _ => is_held.then_some(Reclaim::Retain),
    }
}

pub(super) async fn reconcile(
    volume: Arc<PersistentVolume>,
    context: Arc<Context>,
) -> Result<(), Error> {
    if decide(&volume).is_none() {
        return Ok(());
    }
    let object = volume.object_ref(&());
    let name = volume.name_any();
    context.reporting(object, "VolumeFailedDelete", Box::pin(reclaim(&context, &name))).await
}

async fn reclaim(context: &Context, name: &str) -> Result<(), Error> {
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    // The cache may miss a change of policy that was meant to save the data.
    let Some(volume) = volumes.get_opt(name).await? else { return Ok(()) };
    let Some(decision) = decide(&volume) else { return Ok(()) };
    if let Reclaim::Delete(id) = &decision {
        context.controller.delete(id).await?;
    }
    let volume = finalizer::set(&volumes, volume, FINALIZER, false).await?;
    if volume.metadata.deletion_timestamp.is_none() {
        let same = Preconditions { uid: volume.uid(), resource_version: None };
        volumes.delete_opt(name, &DeleteParams::default().preconditions(same)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_released_volume_that_we_provisioned_with_the_delete_policy_is_deleted() {
        let decide = |phase: &str, policy: &str, provisioner: &str, is_deleted: bool| {
            let volume = json!({
                "metadata": {
                    "annotations": { PROVISIONED_BY: provisioner },
                    "finalizers": [FINALIZER],
                    "deletionTimestamp": is_deleted.then_some("2026-01-01T00:00:00Z"),
                },
                "spec": {
                    "csi": { "driver": DRIVER, "volumeHandle": "csi/a" },
                    "persistentVolumeReclaimPolicy": policy,
                },
                "status": { "phase": phase },
            });
            decide(&from_value(volume).unwrap())
        };
        for is_deleted in [false, true] {
            let delete = Some(Reclaim::Delete("csi/a".to_owned()));
            assert_eq!(decide("Released", "Delete", DRIVER, is_deleted), delete);
            assert_eq!(decide("Bound", "Delete", DRIVER, is_deleted), None);
            let retain = is_deleted.then_some(Reclaim::Retain);
            assert_eq!(decide("Released", "Retain", DRIVER, is_deleted), retain);
            assert_eq!(decide("Released", "Delete", "an admin", is_deleted), retain);
            assert_eq!(decide("Available", "Delete", DRIVER, is_deleted), retain);
        }
    }
}
