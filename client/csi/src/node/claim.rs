//! What a stage call omits: the volume's access modes after the first, and the pods that use the volume.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use kube::{Api, Client, ResourceExt as _, api::ListParams};

use super::workload::has_ended;
use crate::kubernetes::our_source;

/// A volume's claim, as one node uses it. The default stands for a volume without a known claim.
#[derive(Default)]
pub(super) struct Claim {
    name: String,
    modes: Vec<String>,
    /// The node's pods that have the claim.
    pub(super) pods: Vec<Pod>,
}

impl Claim {
    pub(super) async fn find(api: &Client, volume: &str, node: &str) -> kube::Result<Self> {
        let found = persistent_volume(api, volume).await?;
        let spec = found.and_then(|found| found.spec).unwrap_or_default();
        let Some((namespace, name)) = spec.claim_ref.and_then(|to| to.namespace.zip(to.name))
        else {
            return Ok(Self::default());
        };
        let there = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let mut pods = Api::<Pod>::namespaced(api.clone(), &namespace).list(&there).await?.items;
        pods.retain(|pod| uses(pod, &name).next().is_some());
        Ok(Self { name, modes: spec.access_modes.unwrap_or_default(), pods })
    }

    pub(super) fn allows(&self, mode: &str) -> bool {
        self.modes.iter().any(|allowed| allowed == mode)
    }

    /// Whether the node's pods only read, or `None` unless the access modes leave that choice to the pods.
    pub(super) fn is_only_read(&self) -> Option<bool> {
        let is_writable = self.modes.iter().any(|mode| mode.starts_with("ReadWrite"));
        let mut running = self.pods.iter().filter(|pod| !has_ended(pod));
        (is_writable && self.allows("ReadOnlyMany"))
            .then(|| running.all(|pod| uses(pod, &self.name).all(|used| is_read_only(pod, used))))
    }
}

/// The pod's volumes that refer to `claim`.
fn uses<'a>(pod: &'a Pod, claim: &'a str) -> impl Iterator<Item = &'a Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(move |volume| match &volume.persistent_volume_claim {
        Some(source) => source.claim_name == claim,
        // Kubernetes names the claim of an ephemeral volume after its pod.
        None => {
            volume.ephemeral.is_some() && format!("{}-{}", pod.name_any(), volume.name) == claim
        }
    })
}

fn is_read_only(pod: &Pod, volume: &Volume) -> bool {
    let containers = pod
        .spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let mut mounts = mounts.filter(|mount| mount.name == volume.name).peekable();
    volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true))
        || mounts.peek().is_some() && mounts.all(|mount| mount.read_only == Some(true))
}

/// A provisioned volume's name ends with that of its object. Only a static one has to be searched for.
async fn persistent_volume(api: &Client, volume: &str) -> kube::Result<Option<PersistentVolume>> {
    let is_own = |found: &PersistentVolume| {
        our_source(found).is_some_and(|source| source.volume_handle == volume)
    };
    let all = Api::<PersistentVolume>::all(api.clone());
    if let Some(start) = volume.rfind("pvc-")
        && let Ok(found) = all.get(&volume[start..]).await
        && is_own(&found)
    {
        return Ok(Some(found));
    }
    let mut page = ListParams::default().limit(500);
    loop {
        let listed = all.list(&page).await?;
        page.continue_token = listed.metadata.continue_.filter(|token| !token.is_empty());
        let found = listed.items.into_iter().find(is_own);
        if found.is_some() || page.continue_token.is_none() {
            return Ok(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_uses_its_named_and_its_ephemeral_claims() {
        let volumes = json!([
            {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "b", "ephemeral": {}},
            {"name": "c", "emptyDir": {}},
        ]);
        let pod =
            json!({"metadata": {"name": "p"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let used = ["data", "p-a", "p-b", "p-c"].map(|claim| uses(&pod, claim).next().is_some());
        assert_eq!(used, [true, false, true, false]);
    }

    #[test]
    fn pods_choose_between_reading_and_writing_in_either_order_of_the_modes() {
        let choice = |modes: &[&str], in_source: bool, in_mounts: &[bool]| {
            let mount = |flag: &bool| json!({"name": "v", "mountPath": "/", "readOnly": flag});
            let container = json!({"name": "c", "volumeMounts": in_mounts.iter().map(mount).collect::<Vec<_>>()});
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data", "readOnly": in_source}});
            let pod = json!({"spec": {"containers": [container], "volumes": [volume]}});
            let modes = modes.iter().map(|&mode| mode.to_owned()).collect();
            let pods = vec![serde_json::from_value(pod).unwrap()];
            Claim { name: "data".to_owned(), modes, pods }.is_only_read()
        };
        for modes in [["ReadWriteOnce", "ReadOnlyMany"], ["ReadOnlyMany", "ReadWriteOnce"]] {
            assert_eq!(choice(&modes, true, &[false]), Some(true));
            assert_eq!(choice(&modes, false, &[true]), Some(true));
            assert_eq!(choice(&modes, false, &[true, false]), Some(false));
            assert_eq!(choice(&modes, false, &[]), Some(false));
            assert_eq!(choice(&modes[..1], true, &[]), None);
        }
    }
}
