//! Creates and deletes the snapshot behind each `VolumeSnapshotContent` of this driver.
//!
//! The cluster's snapshot controller creates those objects, and copies their status to the `VolumeSnapshot`.

use std::{sync::Arc, time::Duration};

use k8s_openapi::{ClusterResourceScope, apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{
        ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta, Patch, PatchParams,
    },
};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Request;

use super::{
    finalizer,
    reconcile::{self, Context, Error, within},
};
use crate::{
    DRIVER,
    spec::{self, controller_server::Controller as _},
};

const GROUP: &str = "snapshot.storage.k8s.io";
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The snapshot controller sets this once the `VolumeSnapshot` is deleted and no claim is being restored from it.
const RELEASED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(default)]
struct Content {
    metadata: ObjectMeta,
    spec: Value,
    status: Value,
}

impl k8s_openapi::Resource for Content {
    const API_VERSION: &'static str = "snapshot.storage.k8s.io/v1";
    const GROUP: &'static str = GROUP;
    const KIND: &'static str = "VolumeSnapshotContent";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "volumesnapshotcontents";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for Content {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Create {
        volume: String,
        name: String,
    },
    /// Look up a pre-provisioned snapshot by its id, and record its status.
    Import(String),
    Delete(String),
    /// Delete a snapshot that may have been created, but was never recorded.
    Abandon {
        volume: String,
        name: String,
    },
    /// Let the object go, and keep the snapshot.
    Retain,
}

fn decide(content: &Content) -> Option<Step> {
    let Content { metadata, spec, status } = content;
    if spec["driver"] != DRIVER {
        return None;
    }
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    // The standard sidecar chooses the same name, so either can continue the other's work.
    let name = text(&spec["volumeSnapshotRef"]["uid"]).map(|uid| format!("snapshot-{uid}"));
    let is_released = name.is_none() || content.annotations().contains_key(RELEASED);
    let requested = text(&spec["source"]["volumeHandle"]).zip(name);
    let recorded = text(&status["snapshotHandle"]);
    if metadata.deletion_timestamp.is_some() {
        if !finalizer::is_set(content, FINALIZER) {
            return None;
        }
        if is_released {
            let abandon = requested.map(|(volume, name)| Step::Abandon { volume, name });
            let delete = recorded.map(Step::Delete).or(abandon);
            return delete.filter(|_| spec["deletionPolicy"] == "Delete").or(Some(Step::Retain));
        }
    }
    let import = recorded.or(text(&spec["source"]["snapshotHandle"])).map(Step::Import);
    let create = requested.map(|(volume, name)| Step::Create { volume, name });
    import.or(create).filter(|_| status["readyToUse"] != true)
}

/// Runs the loop whenever the snapshot CRDs are installed.
pub(super) async fn run(context: &Arc<Context>) {
    let contents = Api::<Content>::all(context.client.clone());
    loop {
        until_installed(&contents, true).await;
        tracing::info!("serving volume snapshots");
        tokio::select! {
            () = reconcile::all(context, reconcile).1 => {}
            () = until_installed(&contents, false) => tracing::info!("the snapshot CRDs were removed"),
        }
    }
}

async fn until_installed(contents: &Api<Content>, wanted: bool) {
    loop {
        let is_installed = match within(
            DISCOVERY_INTERVAL,
            contents.list(&ListParams::default().limit(1)),
        )
        .await
        {
            Ok(_) => true,
            Err(Error::Kubernetes(kube::Error::Api(status))) if status.code == 404 => false,
            Err(error) => {
                tracing::warn!(%error, "cannot look for volume snapshots");
                !wanted
            }
        };
        if is_installed == wanted {
            return;
        }
        sleep(DISCOVERY_INTERVAL).await;
    }
}

async fn reconcile(content: Arc<Content>, context: Arc<Context>) -> Result<(), Error> {
    let reason = match decide(&content) {
        None => return Ok(()),
        Some(Step::Create { .. } | Step::Import(_)) => "SnapshotCreationFailed",
        Some(_) => "SnapshotDeleteError",
    };
    let object = content.object_ref(&());
    let name = content.name_any();
    context.reporting(object, reason, Box::pin(settle(&context, &name))).await
}

async fn settle(context: &Context, name: &str) -> Result<(), Error> {
    let contents = Api::<Content>::all(context.client.clone());
    // The cache may miss a change of policy that was meant to save the snapshot.
    let Some(content) = contents.get_opt(name).await? else { return Ok(()) };
    match decide(&content) {
        None => return Ok(()),
        Some(Step::Create { volume, name }) => {
            // The snapshot controller adds the finalizer too, but a deletion before then would leak the snapshot.
            let content = finalizer::set(&contents, content, FINALIZER, true).await?;
            return record(&contents, &content, create(context, &content, volume, name).await)
                .await;
        }
        Some(Step::Import(id)) => {
            return record(&contents, &content, find(context, id).await).await;
        }
        Some(Step::Delete(snapshot_id)) => {
            let request = Request::new(spec::DeleteSnapshotRequest { snapshot_id });
            context.controller.delete_snapshot(request).await?;
        }
        Some(Step::Abandon { volume, name }) => {
            context.controller.abandon_snapshot(&volume, &name).await?;
        }
        Some(Step::Retain) => {}
    }
    finalizer::set(&contents, content, FINALIZER, false).await?;
    Ok(())
}

/// Describes a kind of the snapshot API.
pub(super) fn resource(kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, "v1", kind), plural)
}

async fn create(
    context: &Context,
    content: &Content,
    source_volume_id: String,
    name: String,
) -> Result<spec::Snapshot, Error> {
    let mut request = spec::CreateSnapshotRequest { source_volume_id, name, parameters: [].into() };
    if let Some(name) = content.spec["volumeSnapshotClassName"].as_str() {
        let kind = resource("VolumeSnapshotClass", "volumesnapshotclasses");
        let class =
            Api::<DynamicObject>::all_with(context.client.clone(), &kind).get_opt(name).await?;
        let class =
            class.ok_or_else(|| Error::Refused(format!("there is no snapshot class {name:?}")))?;
        request.parameters =
            serde_json::from_value(class.data["parameters"].clone()).unwrap_or_default();
    }
    ready(context.controller.create_snapshot(Request::new(request)).await?.into_inner().snapshot)
}

async fn find(context: &Context, snapshot_id: String) -> Result<spec::Snapshot, Error> {
    let missing = Error::Refused(format!("there is no snapshot {snapshot_id:?}"));
    let request =
        spec::ListSnapshotsRequest { snapshot_id, ..spec::ListSnapshotsRequest::default() };
    let mut listed = context.controller.list_snapshots(Request::new(request)).await?.into_inner();
    ready(listed.entries.pop().ok_or(missing)?.snapshot)
}

fn ready(snapshot: Option<spec::Snapshot>) -> Result<spec::Snapshot, Error> {
    let unready =
        || Error::Refused("the snapshot is not ready; see `tidewater snapshot list`".to_owned());
    snapshot.filter(|snapshot| snapshot.ready_to_use).ok_or_else(unready)
}

/// Stores `outcome` in the object's status, and returns its error.
async fn record(
    contents: &Api<Content>,
    content: &Content,
    outcome: Result<spec::Snapshot, Error>,
) -> Result<(), Error> {
    let status = match &outcome {
        Ok(snapshot) => json!({
            "snapshotHandle": snapshot.snapshot_id,
            "creationTime": snapshot.creation_time.map(|at| at.seconds * 1_000_000_000 + i64::from(at.nanos)),
            "restoreSize": snapshot.size_bytes,
            "readyToUse": true,
            "error": null,
        }),
        // Each write triggers another attempt, which would defeat the back-off.
        Err(error)
            if error.is_race()
                || content.status["error"]["message"].as_str() == Some(&error.to_string()) =>
        {
            return outcome.map(drop);
        }
        Err(error) => json!({
            "readyToUse": false,
            "error": { "message": error.to_string(), "time": Time(Timestamp::now()) },
        }),
    };
    let patch =
        json!({ "metadata": { "resourceVersion": content.resource_version() }, "status": status });
    contents
        .patch_status(&content.name_any(), &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    outcome.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested() -> Content {
        let spec = json!({
            "driver": DRIVER,
            "deletionPolicy": "Delete",
            "source": { "volumeHandle": "csi/a" },
            "volumeSnapshotRef": { "uid": "1" },
        });
        let metadata =
            ObjectMeta { finalizers: Some(vec![FINALIZER.to_owned()]), ..ObjectMeta::default() };
        Content { metadata, spec, status: Value::Null }
    }

    #[test]
    fn a_snapshot_is_deleted_only_after_its_release_and_by_policy() {
        let mut content = requested();
        content.status = json!({ "readyToUse": true, "snapshotHandle": "id" });
        assert_eq!(decide(&content), None);
        content.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(decide(&content), None, "the VolumeSnapshot still exists");
        content.annotations_mut().insert(RELEASED.to_owned(), "yes".to_owned());
        assert_eq!(decide(&content), Some(Step::Delete("id".to_owned())));
        content.spec["deletionPolicy"] = json!("Retain");
        assert_eq!(decide(&content), Some(Step::Retain));
        content.spec["driver"] = json!("other");
        assert_eq!(decide(&content), None);
    }

    #[test]
    fn an_unrecorded_snapshot_is_deleted_only_if_the_object_requested_it() {
        let mut created = requested();
        let mut imported = requested();
        imported.spec["source"] = json!({ "snapshotHandle": "id" });
        let volume = "csi/a".to_owned();
        let name = "snapshot-1".to_owned();
        assert_eq!(
            decide(&created),
            Some(Step::Create { volume: volume.clone(), name: name.clone() })
        );
        assert_eq!(decide(&imported), Some(Step::Import("id".to_owned())));
        for content in [&mut created, &mut imported] {
            content.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
            content.annotations_mut().insert(RELEASED.to_owned(), "yes".to_owned());
        }
        assert_eq!(decide(&created), Some(Step::Abandon { volume, name }));
        assert_eq!(decide(&imported), Some(Step::Retain));
    }
}
