//! Adds and removes finalizers.

use std::fmt::Debug;

use k8s_openapi::serde::de::DeserializeOwned;
use kube::{
    Api, Resource, ResourceExt as _,
    api::{Patch, PatchParams},
};
use serde_json::json;

pub(super) fn is_set(object: &impl Resource, finalizer: &str) -> bool {
    object.finalizers().iter().any(|other| other == finalizer)
}

/// Adds or removes `finalizer`, and returns the new object. Fails if `object` is out of date.
pub(super) async fn set<K: Resource + Clone + Debug + DeserializeOwned>(
    api: &Api<K>,
    object: K,
    finalizer: &str,
    present: bool,
) -> kube::Result<K> {
    if is_set(&object, finalizer) == present {
        return Ok(object);
    }
    let mut finalizers = object.finalizers().to_vec();
    finalizers.retain(|other| other != finalizer);
    finalizers.extend(present.then(|| finalizer.to_owned()));
    let version = object.resource_version();
    let patch = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
}
