//! Gives a pod an event when its volume fails or is full, and evicts the pod if a new mount would help.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, Resource as _, ResourceExt as _,
    api::{DeleteParams, EvictParams, Preconditions},
    runtime::events::EventType,
};
use tidewater_mount::{Capacity, Error, Mount};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::Status;

use super::{
    publications::Publication,
    volumes::Volumes,
    workload::{PodName, has_ended},
};
use crate::{events::Events, operations::Operations};

const PERIOD: Duration = Duration::from_secs(10);
/// Time after which an idle mount is examined again, and a lasting fault is reported again.
const REPEAT: Duration = Duration::from_mins(5);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A file system is full with less available space than this, and than 1 % of its size.
const FULL_BYTES: u64 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    Lost(String),
    Moved,
    ReadOnly,
    ClusterFull,
    Full,
}

impl Fault {
    /// Runs helper processes, which may wait for the file system.
    fn find(mount: &Mount, target: &Path) -> Option<Self> {
        let is_full = |Capacity { bytes, inodes, .. }: Capacity| {
            bytes.available < FULL_BYTES.min(bytes.total / 100)
                || inodes.total > 0 && inodes.available == 0
        };
        if mount.has_moved() {
            Some(Self::Moved)
        } else if let Some(reason) = &mount.reason {
            Some(Self::Lost(Error::Lost(reason.clone()).to_string()))
        } else if mount.has_failed(target) {
            Some(Self::ReadOnly)
        } else if mount.lacks_cluster_space() {
            Some(Self::ClusterFull)
        } else {
            let can_fill = mount.directory.is_some() && !mount.read_only;
            (can_fill && mount.capacity(target).is_ok_and(is_full)).then_some(Self::Full)
        }
    }

    /// The event's reason, the problem and its remedy.
    fn describe(&self) -> [&str; 3] {
        match self {
            Self::Lost(why) => ["VolumeLost", why.as_str(), "replace the pod"],
            Self::Moved => [
                "VolumeMoved",
                "another node has written to it, or it was detached",
                "I/O fails on this node, which is normal after a live migration",
            ],
            Self::ReadOnly => [
                "VolumeReadOnly",
                "the file system no longer accepts writes",
                "read the node's kernel log, and replace the pod",
            ],
            Self::ClusterFull => {
                ["VolumeFull", "the cluster has no space for a write", "check `tidewater health`"]
            }
            Self::Full => [
                "VolumeFull",
                "the file system is out of space or inodes",
                "delete files, or grow the claim",
            ],
        }
    }
}

/// The last examination of a published mount.
struct Examined {
    /// The device's I/O counters.
    activity: Option<String>,
    fault: Option<Fault>,
    /// When `fault` was last reported, or its absence confirmed.
    reported: Instant,
}

fn activity(mount: &Mount) -> Option<String> {
    let device = Path::new("/sys/block").join(mount.device.as_ref()?.file_name()?);
    fs::read_to_string(device.join("stat")).ok()
}

pub(super) struct Monitor {
    api: Client,
    events: Events,
    replaces_pods: bool,
    /// Keeps a file system that hangs from taking more than one thread.
    operations: Operations,
    examined: BTreeMap<PathBuf, Examined>,
}

impl Monitor {
    pub(super) fn new(api: Client, node: String, replaces_pods: bool) -> Self {
        let events = Events::new(api.clone(), node);
        let operations = Operations::default();
        Self { api, events, replaces_pods, operations, examined: BTreeMap::new() }
    }

    pub(super) async fn run(mut self, volumes: Arc<Volumes>) -> Infallible {
        loop {
            sleep(PERIOD).await;
            let volumes = Arc::clone(&volumes);
            let published = spawn_blocking(move || volumes.published()).await.unwrap_or_default();
            self.examined.retain(|path, _| published.iter().any(|(each, _)| each.target == *path));
            for (publication, mount) in published {
                if let Err(error) = Box::pin(self.examine(&publication, mount)).await {
                    tracing::warn!(volume = publication.volume, "cannot monitor a pod: {error:#}");
                }
            }
        }
    }

    async fn examine(&mut self, publication: &Publication, mount: Mount) -> anyhow::Result<()> {
        let Publication { volume, target, pod: Some(pod) } = publication else { return Ok(()) };
        let activity = activity(&mount);
        let last = self.examined.get_mut(target).filter(|last| last.reported.elapsed() < REPEAT);
        if mount.reason.is_none() && last.as_ref().is_some_and(|last| last.activity == activity) {
            return Ok(());
        }
        let path = target.clone();
        let find = async move {
            let found = spawn_blocking(move || Fault::find(&mount, &path)).await;
            found.map_err(|error| Status::internal(error.to_string()))
        };
        let fault = self.operations.run(volume, STEP_TIMEOUT, find).await?;
        if let Some(last) = last.filter(|last| last.fault == fault) {
            last.activity = activity;
            return Ok(());
        }
        // After a failure, such as a refusal by a disruption budget, the next round tries again.
        if let Some(fault) = &fault {
            timeout(STEP_TIMEOUT, Box::pin(self.report(pod, volume, fault))).await??;
        }
        self.examined
            .insert(target.clone(), Examined { activity, fault, reported: Instant::now() });
        Ok(())
    }

    async fn report(&self, pod: &PodName, volume: &str, fault: &Fault) -> kube::Result<()> {
        let PodName { namespace, name, uid } = pod;
        let pods = Api::<Pod>::namespaced(self.api.clone(), namespace);
        let is_running = |pod: &Pod| pod.metadata.uid.as_ref() == Some(uid) && !has_ended(pod);
        let Some(pod) = pods.get_opt(name).await?.filter(is_running) else { return Ok(()) };
        let [reason, problem, remedy] = fault.describe();
        tracing::warn!(namespace, name, volume, "{problem}");
        let object = pod.object_ref(&());
        let note = format!("volume {volume:?}: {problem}; {remedy}");
        self.events.record(&object, EventType::Warning, reason, note).await;
        let has_controller = pod.owner_references().iter().any(|o| o.controller == Some(true));
        if self.replaces_pods && has_controller && matches!(fault, Fault::Lost(_) | Fault::ReadOnly)
        {
            // The next pod of a StatefulSet has the same name.
            let same = Preconditions { uid: Some(uid.clone()), resource_version: None };
            let delete_options = Some(DeleteParams::default().preconditions(same));
            pods.evict(name, &EvictParams { delete_options, ..EvictParams::default() }).await?;
            let note =
                format!("evicted the pod, so that its successor mounts volume {volume:?} again");
            self.events.record(&object, EventType::Normal, "PodReplaced", note).await;
        }
        Ok(())
    }
}
