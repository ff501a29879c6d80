//! The CSI Node service: checks each request, and runs its work in [`Volumes`] under a key and a deadline.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidewater_mount::FileSystem;
use tokio::{
    sync::{RwLock, RwLockWriteGuard},
    task::spawn_blocking,
};
use tonic::{Request, Response, Status};

use super::{
    prerequisites::Caller,
    publications::Publication,
    volumes::{Staging, Volumes},
    workload::PodName,
};
use crate::{
    capability::{self, mode},
    operations::Operations,
    parameters::{EVICT, FS_TYPE, ON_NODE_LOSS},
    secrets,
    spec::{
        self,
        node_server::Node,
        node_service_capability::{self, rpc::Type as Feature},
        volume_capability::{AccessType, access_mode::Mode},
    },
    status::required,
};

/// The kubelet gives up after two minutes, and then reports no reason.
const DEADLINE: Duration = Duration::from_secs(90);
/// For the calls that need no I/O.
const SHORT_DEADLINE: Duration = Duration::from_secs(20);
const FEATURES: [Feature; 5] = [
    Feature::StageUnstageVolume,
    Feature::GetVolumeStats,
    Feature::ExpandVolume,
    Feature::VolumeCondition,
    Feature::SingleNodeMultiWriter,
];

type Reply<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub(super) struct Service {
    volumes: Arc<Volumes>,
    operations: Operations,
    /// Each running operation holds a read lock.
    running: Arc<RwLock<()>>,
}

impl Service {
    pub(super) fn new(volumes: Arc<Volumes>) -> Self {
        Self { volumes, operations: Operations::default(), running: Arc::default() }
    }

    /// Waits for the running operations, and refuses others for as long as the guard lives.
    pub(super) async fn drain(&self) -> RwLockWriteGuard<'_, ()> {
        self.running.write().await
    }

    /// Runs blocking `work` to its end, even if the call is cancelled, and never twice at once for one `key`.
    async fn run<T: Send + 'static>(
        &self,
        key: String,
        deadline: Duration,
        work: impl FnOnce(&Volumes) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let running = Arc::clone(&self.running).try_read_owned();
        let running = running.map_err(|_| Status::unavailable("the node plugin is stopping"))?;
        let volumes = Arc::clone(&self.volumes);
        let operation = async move {
            let done = spawn_blocking(move || work(&volumes)).await;
            drop(running);
            done.map_err(|error| Status::internal(error.to_string()))?
        };
        let done = self.operations.run(&key, deadline, operation).await;
        done.inspect_err(|status| tracing::warn!("{}", status.message()))
    }

    /// Stages a volume, provided that the caller would see a mount at `path`.
    async fn stage(&self, staging: Staging, caller: Caller, path: PathBuf) -> Result<(), Status> {
        self.run(volume_key(&staging.volume), DEADLINE, move |volumes| {
            caller.check_sees(&path).map_err(|why| {
                Status::failed_precondition(format!(
                    "cannot mount volume {:?}: {why}",
                    staging.volume
                ))
            })?;
            volumes.stage(&staging)
        })
        .await
    }
}

fn volume_key(volume: &str) -> String {
    format!("volume {volume}")
}

/// A target has a key of its own, so that a volume whose I/O hangs never keeps a pod from terminating.
fn target_key(target: &Path) -> String {
    format!("path {}", target.display())
}

/// The path as the mount table lists it. Its last component may be missing or dead, so only the parent is resolved.
fn path(field: &str, given: &str) -> Result<PathBuf, Status> {
    required(field, given)?;
    let path = Path::new(given);
    let (Some(parent), Some(name), true) = (path.parent(), path.file_name(), path.is_absolute())
    else {
        let message = format!("{field} must be an absolute path below the root, not {given:?}");
        return Err(Status::invalid_argument(message));
    };
    let resolved = parent.ancestors().find_map(|ancestor| {
        Some(ancestor.canonicalize().ok()?.join(parent.strip_prefix(ancestor).ok()?))
    });
    Ok(resolved.unwrap_or_else(|| parent.to_path_buf()).join(name))
}

fn staging(
    volume: String,
    directory: &str,
    capability: Option<&spec::VolumeCapability>,
    context: &BTreeMap<String, String>,
    secrets: &BTreeMap<String, String>,
) -> Result<Staging, Status> {
    required("volume_id", &volume)?;
    let directory = path("staging_target_path", directory)?;
    let capability =
        capability.ok_or_else(|| Status::invalid_argument("volume_capability is required"))?;
    capability::check(capability).map_err(Status::invalid_argument)?;
    let read_only =
        matches!(mode(capability), Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
    let mut staging = Staging {
        volume,
        directory: None,
        read_only,
        file_system: FileSystem::Ext4,
        flags: Vec::new(),
        is_movable: mode(capability) == Mode::MultiNodeMultiWriter,
        waits_for_lost_node: context.get(ON_NODE_LOSS).is_none_or(|policy| policy != EVICT),
        secret: secrets::parse(secrets)?,
    };
    let Some(AccessType::Mount(mount)) = &capability.access_type else { return Ok(staging) };
    let named = Some(&mount.fs_type).filter(|name| !name.is_empty()).or(context.get(FS_TYPE));
    staging.file_system = match named.map(|name| name.trim().to_lowercase()).as_deref() {
        None | Some("" | "ext4") => FileSystem::Ext4,
        Some("xfs") => FileSystem::Xfs,
        Some(other) => {
            return Err(Status::invalid_argument(format!(
                "{FS_TYPE} must be ext4 or xfs, not {other:?}"
            )));
        }
    };
    let flags = mount.mount_flags.iter().flat_map(|flags| flags.split(',')).map(str::trim);
    staging.flags = flags.filter(|flag| !flag.is_empty()).map(str::to_owned).collect();
    staging.read_only |= staging.has_read_only_flag();
    staging.directory = Some(directory);
    Ok(staging)
}

#[tonic::async_trait]
impl Node for Service {
    async fn node_get_capabilities(
        &self,
        _: Request<spec::NodeGetCapabilitiesRequest>,
    ) -> Reply<spec::NodeGetCapabilitiesResponse> {
        let capability = |feature: Feature| {
            let rpc = node_service_capability::Rpc { r#type: feature.into() };
            spec::NodeServiceCapability { r#type: Some(node_service_capability::Type::Rpc(rpc)) }
        };
        let capabilities = FEATURES.map(capability).to_vec();
        Ok(Response::new(spec::NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(
        &self,
        _: Request<spec::NodeGetInfoRequest>,
    ) -> Reply<spec::NodeGetInfoResponse> {
        let node_id = self.volumes.node.clone();
        Ok(Response::new(spec::NodeGetInfoResponse { node_id, max_volumes_per_node: 0 }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<spec::NodeStageVolumeRequest>,
    ) -> Reply<spec::NodeStageVolumeResponse> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let directory = &request.staging_target_path;
        let capability = request.volume_capability.as_ref();
        let staging = staging(
            request.volume_id,
            directory,
            capability,
            &request.volume_context,
            &request.secrets,
        )?;
        self.stage(staging, caller, path("staging_target_path", directory)?).await?;
        Ok(Response::new(spec::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<spec::NodeUnstageVolumeRequest>,
    ) -> Reply<spec::NodeUnstageVolumeResponse> {
        let spec::NodeUnstageVolumeRequest { volume_id, staging_target_path } =
            request.into_inner();
        required("volume_id", &volume_id)?;
        let directory = path("staging_target_path", &staging_target_path)?;
        self.run(volume_key(&volume_id), DEADLINE, move |volumes| {
            volumes.unstage(&volume_id, &directory)
        })
        .await?;
        Ok(Response::new(spec::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<spec::NodePublishVolumeRequest>,
    ) -> Reply<spec::NodePublishVolumeResponse> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let target = path("target_path", &request.target_path)?;
        let capability = request.volume_capability.as_ref();
        let context = &request.volume_context;
        let staging = staging(
            request.volume_id,
            &request.staging_target_path,
            capability,
            context,
            &request.secrets,
        )?;
        let is_exclusive = capability.map(mode) == Some(Mode::SingleNodeSingleWriter);
        let read_only = request.readonly;
        let publication = Publication {
            volume: staging.volume.clone(),
            target,
            pod: PodName::of_context(context),
        };
        // After a reboot or the loss of a mount, the kubelet may still believe that the volume is staged.
        self.stage(staging, caller, publication.target.clone()).await?;
        let key = target_key(&publication.target);
        self.run(key, SHORT_DEADLINE, move |volumes| {
            volumes.publish(&publication, read_only, is_exclusive)
        })
        .await?;
        Ok(Response::new(spec::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<spec::NodeUnpublishVolumeRequest>,
    ) -> Reply<spec::NodeUnpublishVolumeResponse> {
        let spec::NodeUnpublishVolumeRequest { volume_id, target_path } = request.into_inner();
        required("volume_id", &volume_id)?;
        let target = path("target_path", &target_path)?;
        self.run(target_key(&target), SHORT_DEADLINE, move |volumes| {
            volumes.unpublish(&volume_id, &target)
        })
        .await?;
        Ok(Response::new(spec::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<spec::NodeGetVolumeStatsRequest>,
    ) -> Reply<spec::NodeGetVolumeStatsResponse> {
        let spec::NodeGetVolumeStatsRequest { volume_id, volume_path, .. } = request.into_inner();
        required("volume_id", &volume_id)?;
        let path = path("volume_path", &volume_path)?;
        let key = format!("the statistics of {}", path.display());
        let statistics =
            self.run(key, SHORT_DEADLINE, move |volumes| volumes.statistics(&volume_id, &path));
        statistics.await.map(Response::new)
    }

    async fn node_expand_volume(
        &self,
        request: Request<spec::NodeExpandVolumeRequest>,
    ) -> Reply<spec::NodeExpandVolumeResponse> {
        let spec::NodeExpandVolumeRequest { volume_id, volume_path, capacity_range, .. } =
            request.into_inner();
        required("volume_id", &volume_id)?;
        let path = path("volume_path", &volume_path)?;
        let least = u64::try_from(capacity_range.map_or(0, |range| range.required_bytes));
        let least = least.map_err(|_| Status::invalid_argument("required_bytes is negative"))?;
        let key = volume_key(&volume_id);
        let bytes = self
            .run(key, DEADLINE, move |volumes| volumes.expand(&volume_id, &path, least))
            .await?;
        Ok(Response::new(spec::NodeExpandVolumeResponse { capacity_bytes: bytes.cast_signed() }))
    }
}
