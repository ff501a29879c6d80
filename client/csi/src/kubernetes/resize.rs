//! Grows the volume of a claim whose request has been raised. The kubelet finishes the work on the node.

use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    apimachinery::pkg::apis::meta::v1::Time,
    jiff::Timestamp,
};
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{Patch, PatchParams},
    runtime::events::EventType,
};
use serde_json::json;

use super::{
    claims::{bound_to, requested_bytes},
    our_source, quantity,
    reconcile::{Context, Error},
};
use crate::spec::CapacityRange;

pub(super) async fn resize(context: &Context, claim: &PersistentVolumeClaim) -> Result<(), Error> {
    let (Some(wanted), Some(status), Some(name)) = (&claim.spec, &claim.status, bound_to(claim))
    else {
        return Ok(());
    };
    let requested = requested_bytes(wanted);
    let capacity = quantity::storage(status.capacity.as_ref());
    let is_met = |capacity: i64| requested.as_ref().is_ok_and(|&bytes| bytes <= capacity);
    if status.phase.as_deref() != Some("Bound") || capacity.is_none_or(is_met) {
        return Ok(());
    }
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    let Some(volume) = volumes.get_opt(name).await? else { return Ok(()) };
    let (Some(csi), Some(spec)) = (our_source(&volume), &volume.spec) else { return Ok(()) };
    let required_bytes = requested?;
    let is_grown = quantity::storage(spec.capacity.as_ref()) >= Some(required_bytes);
    let phase =
        status.allocated_resource_statuses.as_ref().and_then(|phases| phases.get("storage"));
    if is_grown && phase.is_some_and(|phase| phase.starts_with("NodeResize")) {
        return Ok(());
    }

    let range = CapacityRange { required_bytes, limit_bytes: 0 };
    let bytes = context.controller.expand(&csi.volume_handle, range).await?;
    let size = quantity::resources(bytes.cast_signed());
    let patch = json!({ "spec": { "capacity": size } });
    volumes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;

    // The kubelet acts when the volume is larger than the claim's capacity and the claim has this status. The version
    // keeps the patch from undoing a resize that the kubelet has already finished.
    let patch = json!({
        "metadata": { "resourceVersion": claim.resource_version() },
        "status": {
            "allocatedResources": size,
            "allocatedResourceStatuses": { "storage": "NodeResizePending" },
            "conditions": [{
                "type": "FileSystemResizePending",
                "status": "True",
                "lastTransitionTime": Time(Timestamp::now()),
                "message": "The volume has grown. The resize ends on the node while a pod uses the claim.",
            }],
        },
    });
    let namespace = claim.namespace().unwrap_or_default();
    let claims = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), &namespace);
    claims
        .patch_status(&claim.name_any(), &PatchParams::default(), &Patch::Strategic(patch))
        .await?;
    let object = claim.object_ref(&());
    let note = format!("the volume has grown to {bytes} bytes");
    context.events.record(&object, EventType::Normal, "FileSystemResizeRequired", note).await;
    Ok(())
}
