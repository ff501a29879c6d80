#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which attachments to fence and which pods to delete on a node whose kubelet is silent.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::ResourceExt as _;
use tidewater_client::rpc;

use super::detector::{KUBELET_SILENCE, has_expired};
use crate::{
    kubernetes::{has_finished, our_source},
    parameters::{EVICT, ON_NODE_LOSS},
};

/// The persistent volumes of all drivers, and the attachments of ours.
pub(super) struct Inventory<'a> {
    /// By `NAMESPACE/CLAIM`.
    claimed: BTreeMap<String, &'a PersistentVolume>,
    /// By node, each with its volume's name.
    attachments: BTreeMap<&'a str, Vec<(&'a str, &'a rpc::Attachment)>>,
}

/// What to do for a lost node, in this order.
#[derive(Debug, Default)]
pub(super) struct NodeLossPlan<'a> {
    /// Volumes, each with a session.
    pub(super) fence: Vec<(&'a str, u64)>,
    pub(super) evict: Vec<&'a Pod>,
}

impl<'a> Inventory<'a> {
    pub(super) fn new(
        persistent: impl IntoIterator<Item = &'a PersistentVolume>,
        volumes: &'a [rpc::Volume],
    ) -> Self {
        let mut claimed = BTreeMap::new();
        let mut ids = BTreeSet::new();
        for volume in persistent {
            ids.extend(our_source(volume).map(|csi| csi.volume_handle.as_str()));
            // A released volume still refers to its old claim, whose name may have been reused.
            let is_bound = volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
            let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            let claim =
                claim.and_then(|claim| claim.namespace.as_deref().zip(claim.name.as_deref()));
            claimed.extend(
                claim.filter(|_| is_bound).map(|(space, name)| (format!("{space}/{name}"), volume)),
            );
        }
        let mut attachments = BTreeMap::<_, Vec<_>>::new();
        for volume in volumes.iter().filter(|volume| ids.contains(volume.name.as_str())) {
            for attachment in &volume.attachments {
                let node =
                    attachment.topology.as_ref().map_or("", |topology| topology.host.as_str());
                attachments.entry(node).or_default().push((volume.name.as_str(), attachment));
            }
        }
        Self { claimed, attachments }
    }

    fn attachments_on(&self, node: &str) -> &[(&'a str, &'a rpc::Attachment)] {
        self.attachments.get(node).map_or(&[], Vec::as_slice)
    }

    /// Whether the heartbeats of all attachments on `node` have expired. Otherwise only its kubelet is down.
    pub(super) fn is_lost(&self, node: &str, kubelet_silence: Duration) -> bool {
        let holders = self.attachments_on(node);
        // If the node has no attachments, the kubelet's silence is the only evidence that the node is lost.
        (!holders.is_empty() || kubelet_silence >= KUBELET_SILENCE)
            && holders.iter().all(|(_, holder)| has_expired(holder.heartbeat_age_ms))
    }

    /// Plans for a lost node that has these pods.
    pub(super) fn plan(&self, node: &str, pods: &'a [Pod]) -> NodeLossPlan<'a> {
        let running = pods.iter().filter(|pod| !has_finished(pod));
        let (mut evict, mut staying): (Vec<_>, Vec<_>) =
            running.partition(|pod| may_evict(pod, &self.volumes_of(pod)));
        // A pod that stays must find its volumes intact if the node returns, so the pods that share them stay too.
        let mut kept = BTreeSet::new();
        while let Some(pod) = staying.pop() {
            kept.extend(self.ids_of(pod));
            staying.extend(evict.extract_if(.., |other| !kept.is_disjoint(&self.ids_of(other))));
        }
        let unused = self.attachments_on(node).iter().filter(|(volume, _)| !kept.contains(volume));
        NodeLossPlan {
            fence: unused.map(|&(volume, holder)| (volume, holder.session)).collect(),
            evict,
        }
    }

    /// The pod's Tidewater volumes.
    fn ids_of(&self, pod: &Pod) -> BTreeSet<&'a str> {
        let ours = self.volumes_of(pod).into_iter().flatten().filter_map(our_source);
        ours.map(|csi| csi.volume_handle.as_str()).collect()
    }

    /// The volume of each of the pod's claims, or `None` for a claim that is not bound.
    fn volumes_of(&self, pod: &Pod) -> Vec<Option<&'a PersistentVolume>> {
        let namespace = pod.namespace().unwrap_or_default();
        let mounts = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let claims = mounts.filter_map(|mount| match &mount.persistent_volume_claim {
            Some(claim) => Some(claim.claim_name.clone()),
            None => mount.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), mount.name)),
        });
        claims.map(|claim| self.claimed.get(&format!("{namespace}/{claim}")).copied()).collect()
    }
}

/// Whether the pod has opted in, and a second instance of it could not corrupt any of its volumes.
fn may_evict(pod: &Pod, volumes: &[Option<&PersistentVolume>]) -> bool {
    let opts_in = |volume: &PersistentVolume| {
        let attributes = our_source(volume).and_then(|csi| csi.volume_attributes.as_ref());
        attributes.and_then(|all| all.get(ON_NODE_LOSS)).is_some_and(|value| value == EVICT)
    };
    // Another driver's volume cannot be fenced, so it must be one that several nodes may use.
    let is_shared = |volume: &PersistentVolume| {
        let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        our_source(volume).is_none() && modes.all(|mode| mode.ends_with("Many"))
    };
    // Deleting a pod helps only if its controller creates another one elsewhere.
    let controller = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    controller.is_some_and(|owner| !["DaemonSet", "Node"].contains(&owner.kind.as_str()))
        && volumes.iter().any(|volume| volume.is_some_and(opts_in))
        && volumes.iter().all(|volume| volume.is_some_and(|v| opts_in(v) || is_shared(v)))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::DRIVER;

    /// Volumes whose claims have the same names: name, driver, `onNodeLoss` and access mode.
    const VOLUMES: [(&str, &str, &str, &str); 5] = [
        ("evict", DRIVER, EVICT, "ReadWriteOnce"),
        ("second", DRIVER, EVICT, "ReadWriteOnce"),
        ("wait", DRIVER, "wait", "ReadWriteOnce"),
        ("local", "other", EVICT, "ReadWriteOnce"),
        ("nfs", "other", "", "ReadWriteMany"),
    ];

    fn persistent() -> Vec<PersistentVolume> {
        let volumes = VOLUMES.map(|(name, driver, option, mode)| {
            json!({
                "spec": {
                    "accessModes": [mode],
                    "claimRef": { "namespace": "ns", "name": name },
                    "csi": { "driver": driver, "volumeHandle": name, "volumeAttributes": { ON_NODE_LOSS: option } },
                },
                "status": { "phase": "Bound" },
            })
        });
        volumes.map(|volume| from_value(volume).unwrap()).into()
    }

    fn attached(name: &str, node: &str, heartbeat_age_ms: Option<u64>) -> rpc::Volume {
        let topology = Some(rpc::Topology { host: node.to_owned(), ..rpc::Topology::default() });
        let holder = rpc::Attachment { topology, heartbeat_age_ms, ..rpc::Attachment::default() };
        rpc::Volume { name: name.to_owned(), attachments: vec![holder], ..rpc::Volume::default() }
    }

    /// Returns the fenced volumes and the evicted pods. A pod is written as its claims, joined by `+`.
    fn plan(pods: &[&str]) -> (String, String) {
        plan_for(pods, &json!([{ "kind": "StatefulSet", "controller": true }]))
    }

    fn plan_for(pods: &[&str], owners: &serde_json::Value) -> (String, String) {
        let pod = |name: &&str| {
            let mount =
                |claim| json!({ "name": claim, "persistentVolumeClaim": { "claimName": claim } });
            let spec = json!({ "containers": [], "volumes": name.split('+').map(mount).collect::<Vec<_>>() });
            let metadata = json!({ "namespace": "ns", "name": name, "ownerReferences": owners });
            from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
        };
        let pods: Vec<Pod> = pods.iter().map(pod).collect();
        let volumes =
            ["evict", "second", "wait", "static"].map(|name| attached(name, "a", Some(12_000)));
        let persistent = persistent();
        let NodeLossPlan { fence, evict } = Inventory::new(&persistent, &volumes).plan("a", &pods);
        let fenced: Vec<_> = fence.iter().map(|&(volume, _)| volume).collect();
        let evicted: Vec<_> = evict.iter().map(|pod| pod.name_any()).collect();
        (fenced.join(" "), evicted.join(" "))
    }

    #[test]
    fn a_pod_moves_only_if_none_of_its_volumes_can_be_corrupted() {
        for (pods, fenced, evicted) in [
            (&["evict", "second+nfs", "wait"][..], "evict second", "evict second+nfs"),
            (&["evict+wait", "second+local"], "", ""),
            (&["evict+unbound", "nfs", "wait"], "second", ""),
            (&["evict+wait", "evict+second"], "", ""),
            (&["evict+wait", "evict+second", "second"], "", ""),
            (&[], "evict second wait", ""),
        ] {
            assert_eq!(plan(pods), (fenced.to_owned(), evicted.to_owned()), "{pods:?}");
        }
    }

    #[test]
    fn a_pod_that_nothing_would_replace_keeps_its_volume() {
        let daemon_set = json!([{ "kind": "DaemonSet", "controller": true }]);
        for owners in [json!([]), json!([{ "kind": "ConfigMap" }]), daemon_set] {
            assert_eq!(plan_for(&["evict"], &owners), ("second wait".to_owned(), String::new()));
        }
    }

    #[test]
    fn a_late_kubelet_alone_does_not_make_a_node_lost() {
        let inventory = Inventory::new([], &[]);
        assert!(!inventory.is_lost("a", Duration::from_secs(14)));
        assert!(inventory.is_lost("a", Duration::from_secs(15)));
    }

    #[test]
    fn one_live_holder_shows_that_the_node_is_not_lost() {
        let persistent = persistent();
        for (node, age, is_lost) in [
            ("a", Some(7_999), false),
            ("a", None, false),
            ("a", Some(8_000), true),
            ("b", Some(0), true),
        ] {
            let volumes = [attached("evict", "a", Some(60_000)), attached("wait", node, age)];
            assert_eq!(
                Inventory::new(&persistent, &volumes).is_lost("a", Duration::from_secs(11)),
                is_lost,
                "{node} {age:?}"
            );
        }
    }
}
