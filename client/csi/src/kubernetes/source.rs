//! Resolves the data source of a claim: another claim, or a volume snapshot.

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use kube::{Api, ResourceExt as _, api::DynamicObject};

use super::{
    claims::bound_to,
    our_source,
    reconcile::{Context, Error},
    snapshots::resource,
};
use crate::{
    DRIVER,
    spec::{
        VolumeContentSource,
        volume_content_source::{SnapshotSource, Type, VolumeSource},
    },
};

const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
const SNAPSHOT: (&str, &str) = ("snapshot.storage.k8s.io", "VolumeSnapshot");
/// An annotation of a snapshot's content. Only an admin can set it, because contents have no namespace.
const ALLOWS_MODE_CHANGE: &str = "snapshot.storage.kubernetes.io/allow-volume-mode-change";

#[derive(Default)]
pub(super) struct Source {
    pub(super) content: Option<VolumeContentSource>,
    /// The source's file system, if it is known.
    pub(super) file_system: Option<String>,
}

/// Whether the source is of another kind, whose own controller provides the volume.
pub(super) fn has_populator(wanted: &PersistentVolumeClaimSpec) -> bool {
    wanted.data_source_ref.as_ref().is_some_and(|source| {
        let kind = (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str());
        kind != CLAIM && kind != SNAPSHOT
    })
}

pub(super) async fn resolve(
    context: &Context,
    claim: &PersistentVolumeClaim,
) -> Result<Source, Error> {
    // The API server copies `dataSource` into this field.
    let Some((wanted, source)) =
        claim.spec.as_ref().and_then(|s| Some((s, s.data_source_ref.as_ref()?)))
    else {
        return Ok(Source::default());
    };
    let namespace = claim.namespace().unwrap_or_default();
    let found = if source.namespace.as_ref().is_some_and(|other| *other != namespace) {
        Err("is in another namespace")
    } else if source.kind == CLAIM.1 {
        of_claim(context, &namespace, &source.name).await?
    } else {
        of_snapshot(context, &namespace, &source.name).await?
    };
    let checked = found.and_then(|(source, mode)| {
        if mode.is_some() && mode != wanted.volume_mode {
            Err("has another volumeMode")
        } else {
            Ok(source)
        }
    });
    checked.map_err(|problem| {
        Error::Refused(format!("the source {} {:?} {problem}", source.kind, source.name))
    })
}

/// A source with its volume mode, or what is wrong with it.
type Found = Result<(Source, Option<String>), &'static str>;

async fn of_claim(context: &Context, namespace: &str, name: &str) -> kube::Result<Found> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), namespace);
    let Some(claim) = claims.get_opt(name).await? else { return Ok(Err("does not exist")) };
    let Some(volume) = bound_to(&claim) else { return Ok(Err("is not bound yet")) };
    let volume = Api::<PersistentVolume>::all(context.client.clone()).get_opt(volume).await?;
    Ok(volume.map_or(Err("is not bound yet"), |volume| volume_source(&claim, &volume)))
}

fn volume_source(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Found {
    let spec = volume.spec.clone().unwrap_or_default();
    // A claim can name anybody's volume. Only the volume's reference back shows that it owns the data.
    if spec.claim_ref.and_then(|owner| owner.uid) != claim.uid() {
        return Err("is not bound yet");
    }
    let csi = our_source(volume).ok_or("is not a Tidewater volume")?;
    let content = Type::Volume(VolumeSource { volume_id: csi.volume_handle.clone() });
    let content = Some(VolumeContentSource { r#type: Some(content) });
    Ok((Source { content, file_system: csi.fs_type.clone() }, spec.volume_mode))
}

async fn of_snapshot(context: &Context, namespace: &str, name: &str) -> kube::Result<Found> {
    let snapshots = resource(SNAPSHOT.1, "volumesnapshots");
    let contents = resource("VolumeSnapshotContent", "volumesnapshotcontents");
    let snapshots =
        Api::<DynamicObject>::namespaced_with(context.client.clone(), namespace, &snapshots);
    let contents = Api::<DynamicObject>::all_with(context.client.clone(), &contents);
    let Some(snapshot) = snapshots.get_opt(name).await? else { return Ok(Err("does not exist")) };
    let Some(content) = text(&snapshot, "/status/boundVolumeSnapshotContentName") else {
        return Ok(Err("is not ready yet"));
    };
    let content = contents.get_opt(content).await?;
    Ok(content.map_or(Err("is not ready yet"), |content| snapshot_source(&snapshot, &content)))
}

fn snapshot_source(snapshot: &DynamicObject, content: &DynamicObject) -> Found {
    if text(content, "/spec/volumeSnapshotRef/uid") != snapshot.metadata.uid.as_deref() {
        return Err("is not bound to its content");
    }
    if text(content, "/spec/driver") != Some(DRIVER) {
        return Err("is not a Tidewater snapshot");
    }
    let is_ready = snapshot.data["status"]["readyToUse"] == true;
    let id =
        text(content, "/status/snapshotHandle").filter(|_| is_ready).ok_or("is not ready yet")?;
    let kind = Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() });
    let source =
        Source { content: Some(VolumeContentSource { r#type: Some(kind) }), file_system: None };
    let allows_change = content.annotations().get(ALLOWS_MODE_CHANGE).is_some_and(|v| v == "true");
    let mode = text(content, "/spec/sourceVolumeMode").filter(|_| !allows_change);
    Ok((source, mode.map(str::to_owned)))
}

fn text<'a>(object: &'a DynamicObject, pointer: &str) -> Option<&'a str> {
    object.data.pointer(pointer)?.as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_source_volume_must_be_bound_to_the_source_claim() {
        let volume = from_value(json!({ "spec": {
            "claimRef": { "uid": "owner" },
            "csi": { "driver": DRIVER, "volumeHandle": "csi/a", "fsType": "xfs" },
        }}));
        let volume = volume.unwrap();
        let claim = |uid| from_value(json!({ "metadata": { "uid": uid } })).unwrap();
        let (source, _) = volume_source(&claim("owner"), &volume).unwrap();
        assert_eq!(source.file_system.as_deref(), Some("xfs"));
        assert!(volume_source(&claim("other"), &volume).is_err());
    }

    #[test]
    fn only_the_snapshot_content_annotation_allows_a_volume_mode_change() {
        let mode = |allowed: &str| {
            let snapshot = json!({ "metadata": { "uid": "u" }, "status": { "readyToUse": true } });
            let content = json!({
                "metadata": { "annotations": { ALLOWS_MODE_CHANGE: allowed } },
                "spec": { "driver": DRIVER, "volumeSnapshotRef": { "uid": "u" }, "sourceVolumeMode": "Block" },
                "status": { "snapshotHandle": "csi/a@csi-s" },
            });
            let [snapshot, content] = [snapshot, content].map(|value| from_value(value).unwrap());
            snapshot_source(&snapshot, &content).unwrap().1
        };
        assert_eq!([mode("true"), mode("false")], [None, Some("Block".to_owned())]);
    }

    #[test]
    fn a_snapshot_must_be_ready_bound_and_ours() {
        let object = |value: Value| from_value::<DynamicObject>(value).unwrap();
        let resolve = |uid: &str, ready: bool, driver: &str| {
            let snapshot = json!({ "metadata": { "uid": uid }, "status": { "readyToUse": ready } });
            let content = json!({
                "metadata": {},
                "spec": { "driver": driver, "volumeSnapshotRef": { "uid": "owner" } },
                "status": { "snapshotHandle": "csi/a@csi-s" },
            });
            let found = snapshot_source(&object(snapshot), &object(content));
            found.ok().and_then(|(source, _)| source.content?.r#type)
        };
        let expected = Type::Snapshot(SnapshotSource { snapshot_id: "csi/a@csi-s".to_owned() });
        assert_eq!(resolve("owner", true, DRIVER), Some(expected));
        assert_eq!(resolve("other", true, DRIVER), None);
        assert_eq!(resolve("owner", false, DRIVER), None);
        assert_eq!(resolve("owner", true, "other"), None);
    }
}
