//! Creates and expands volumes.
//!
//! A volume is built under a hidden name and renamed to its CSI volume id last, so a volume with that name is complete. Every
//! step before the rename can be repeated.

use tidewater_client::{MetaError, SnapshotError, keys::Secret, rpc};
use tonic::{Code, Status};

use tidewater_proto::units::counted;

use super::{Backend, delete, names, size::SizeRange, snapshots};
use crate::{
    DRIVER, capability,
    parameters::Parameters,
    secrets,
    spec::{self, volume_content_source::Type as Source},
    status::{of_meta, required},
};

/// The most ancestors that Tidewater allows. A new clone that has this many is flattened while it is still
/// without snapshots, so that it can be cloned in turn.
const ANCESTORS_MAX: usize = 8;

/// A validated request for a volume.
pub(super) struct Order {
    pub(super) id: String,
    size: SizeRange,
    parameters: Parameters,
    file_system: Option<String>,
    source: Option<Source>,
    secret: Option<Secret>,
}

impl Order {
    pub(super) fn new(
        backend: &Backend,
        request: spec::CreateVolumeRequest,
    ) -> Result<Self, Status> {
        required("name", &request.name)?;
        let capabilities = &request.volume_capabilities;
        if capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is required"));
        }
        capabilities.iter().try_for_each(capability::check).map_err(Status::invalid_argument)?;
        let parameters =
            Parameters::parse(&request.parameters).map_err(Status::invalid_argument)?;
        let secret = secrets::parse(&request.secrets)?;
        if parameters.encrypted.is_some_and(|wanted| wanted != secret.is_some()) {
            return Err(Status::invalid_argument(
                r#"a volume is encrypted exactly if its secret has the entry "key" or "passphrase", which contradicts the parameter "encrypted""#,
            ));
        }
        let file_system = capabilities.iter().find_map(capability::file_system);
        let is_mounted = capabilities.iter().any(|capability| {
            matches!(capability.access_type, Some(spec::volume_capability::AccessType::Mount(_)))
        });
        let default = is_mounted.then_some("ext4");
        let file_system = file_system.or(parameters.file_system).or(default).map(str::to_owned);
        let unknown = || Status::invalid_argument("the source must be a snapshot or a volume");
        let source = request.volume_content_source.map(|source| source.r#type.ok_or_else(unknown));
        Ok(Self {
            id: backend.names.volume(&request.name),
            size: SizeRange::new(request.capacity_range)?,
            parameters,
            file_system,
            source: source.transpose()?,
            secret,
        })
    }

    /// Whether `volume` can have come from this order's source. A flattened clone no longer shows its source.
    fn is_source_of(&self, backend: &Backend, volume: &rpc::Volume) -> bool {
        let Some((parent, name)) = names::split(&volume.parent) else { return true };
        let parent = backend.names.id_of(parent);
        match &self.source {
            None => false,
            Some(Source::Volume(source)) => source.volume_id == parent && names::is_internal(name),
            Some(Source::Snapshot(source)) => names::split(&source.snapshot_id)
                .is_some_and(|id| id.0 == parent && (id.1 == name || names::is_internal(name))),
        }
    }

    fn check_existing(&self, backend: &Backend, volume: &rpc::Volume) -> Result<(), Status> {
        let difference = if !self.size.contains(volume.size_bytes) {
            format!("{} bytes", volume.size_bytes)
        } else if self.parameters.replicas.is_some_and(|replicas| replicas != volume.replicas) {
            counted(volume.replicas, "replica")
        } else if volume.master_id.is_empty() == self.secret.is_some() {
            if self.secret.is_some() { "no encryption" } else { "encryption" }.to_owned()
        } else if !self.is_source_of(backend, volume) {
            format!("the source {:?}", volume.parent)
        } else {
            return Ok(());
        };
        Err(Status::already_exists(format!("volume {:?} exists with {difference}", self.id)))
    }
}

pub(super) async fn create(backend: &Backend, order: Order) -> Result<spec::Volume, Status> {
    let volume = if let Some(volume) = backend.find_volume(&order.id).await? {
        order.check_existing(backend, &volume)?;
        volume
    } else {
        let name = backend.names.creating(&order.id).expect("a new id has the prefix");
        let built = match build(backend, &order, &name).await {
            // A quota may cover the final name but not the hidden one.
            Ok(()) => backend.rename(&name, &order.id).await,
            Err(status) => Err(status),
        };
        // After a timeout or an outage the caller retries, and the retry continues with this volume.
        let is_final = |status: &Status| {
            !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Aborted)
        };
        if built.as_ref().is_err_and(is_final)
            && let Err(status) = delete::discard(backend, &name).await
        {
            tracing::warn!(error = status.message(), "an incomplete volume remains");
        }
        let volume = built?;
        tracing::info!(volume = volume.name, bytes = volume.size_bytes, "created a volume");
        volume
    };
    Ok(spec::Volume {
        capacity_bytes: volume.size_bytes.cast_signed(),
        volume_id: volume.name,
        volume_context: order.parameters.context(),
        content_source: order
            .source
            .map(|source| spec::VolumeContentSource { r#type: Some(source) }),
    })
}

/// The replicas of a volume that is created now. The cluster's default may have changed since an earlier attempt.
pub(super) async fn replicas_for(
    backend: &Backend,
    parameters: &Parameters,
) -> Result<u32, Status> {
    if let Some(replicas) = parameters.replicas {
        return Ok(replicas);
    }
    let default = backend.cluster.default_replicas().await;
    let replicas = default.map_err(|error| of_meta("read the default replicas", &error))?;
    parameters.check_replicas(replicas).map_err(Status::invalid_argument)?;
    Ok(replicas)
}

async fn build(backend: &Backend, order: &Order, name: &str) -> Result<(), Status> {
    let servers = backend.servers().await?.len();
    let replicas = replicas_for(backend, &order.parameters).await?;
    // Segments are placed on the first write, which would otherwise wait for ever.
    if servers < replicas as usize {
        return Err(Status::resource_exhausted(format!(
            r#"the parameter "replicas" is {replicas}, but the cluster has {}"#,
            counted(servers, "chunkserver")
        )));
    }
    let volume = match resume(backend, order, name).await? {
        Some(volume) => volume,
        None => begin(backend, order, name, replicas).await?,
    };
    if order.source.is_some() {
        check_clone_key(backend, order, &volume).await?;
    }
    let bytes = match order.source {
        Some(_) => order.size.for_clone(volume.size_bytes)?,
        None => order.size.for_empty(order.file_system.as_deref())?,
    };
    configure(backend, &order.parameters, replicas, &volume).await?;
    if ancestors(backend, &volume).await? >= ANCESTORS_MAX {
        flatten(backend, name).await?;
    }
    grow(backend, &volume, bytes).await?;
    // This comes last, because a snapshot by the policy would make the flatten fail.
    if let Some(policy) = order.parameters.policy.clone() {
        let request = rpc::AssignPolicyRequest { volume: name.to_owned(), policy };
        let assigned = backend.cluster.assign_policy(request).await;
        assigned.map_err(|error| {
            let status = of_meta(r#"apply the parameter "policy""#, &error);
            // To an orchestrator, "not found" means that the volume's source is missing.
            if status.code() == Code::NotFound {
                Status::failed_precondition(status.message())
            } else {
                status
            }
        })?;
    }
    Ok(())
}

/// A clone has the encryption and the keys of its source, and no node could stage it with any other secret.
async fn check_clone_key(
    backend: &Backend,
    order: &Order,
    clone: &rpc::Volume,
) -> Result<(), Status> {
    let problem = match (&order.secret, clone.master_id.is_empty()) {
        (None, true) => return Ok(()),
        (None, false) => "its source is encrypted, but the request has no key",
        (Some(_), true) => "the request has a key, but its source is not encrypted",
        (Some(secret), false) => {
            let unlocked = backend.cluster.volume(&clone.name).unlock(secret).await;
            let action = format!("open the source of {:?}", order.id);
            return unlocked.map(drop).map_err(|error| of_meta(&action, &error));
        }
    };
    Err(Status::invalid_argument(format!("cannot create {:?}: {problem}", order.id)))
}

/// Returns the volume of an interrupted attempt, unless that attempt was for a different request.
async fn resume(
    backend: &Backend,
    order: &Order,
    name: &str,
) -> Result<Option<rpc::Volume>, Status> {
    let Some(volume) = backend.find_volume(name).await? else { return Ok(None) };
    // Reuse only a volume that still has a parent, because a flattened clone cannot be told from an empty volume.
    let is_usable = !volume.parent.is_empty() && order.is_source_of(backend, &volume);
    if is_usable {
        return Ok(Some(volume));
    }
    delete::discard(backend, name).await?;
    Ok(None)
}

async fn begin(
    backend: &Backend,
    order: &Order,
    name: &str,
    replicas: u32,
) -> Result<rpc::Volume, Status> {
    let snapshot = match &order.source {
        None => {
            let request = rpc::CreateVolumeRequest {
                name: name.to_owned(),
                size_bytes: order.size.for_empty(order.file_system.as_deref())?,
                replicas,
                ..rpc::CreateVolumeRequest::default()
            };
            let secret = order.secret.as_ref();
            let created = backend.cluster.create_volume_with(request, Vec::new(), secret).await;
            return created.map_err(|error| of_meta(&format!("create {:?}", order.id), &error));
        }
        Some(Source::Snapshot(source)) => {
            let id = &source.snapshot_id;
            let snapshot = snapshots::find(backend, id).await?;
            snapshot.ok_or_else(|| Status::not_found(format!("there is no snapshot {id:?}")))?
        }
        Some(Source::Volume(source)) => {
            order.size.for_clone(backend.volume(&source.volume_id).await?.size_bytes)?;
            snapshots::take_for_clone(backend, &source.volume_id).await?
        }
    };
    let action = format!("clone {:?}", backend.names.snapshot_id(&snapshot));
    let request = rpc::CloneSnapshotRequest {
        volume: snapshot.volume,
        snapshot: snapshot.name,
        name: name.to_owned(),
        size_bytes: None,
        ..Default::default()
    };
    backend.cluster.clone_snapshot(request).await.map_err(|error| of_meta(&action, &error))
}

async fn configure(
    backend: &Backend,
    parameters: &Parameters,
    replicas: u32,
    volume: &rpc::Volume,
) -> Result<(), Status> {
    let cluster = &backend.cluster;
    let name = || volume.name.clone();
    let refused =
        |which: &'static str| move |error: MetaError| of_meta(&format!("apply {which}"), &error);
    if volume.replicas != replicas {
        let request = rpc::SetReplicasRequest { volume: name(), replicas };
        cluster.set_replicas(request).await.map_err(refused(r#"the parameter "replicas""#))?;
    }
    if parameters.tiering != rpc::TierPolicy::default() {
        let request = rpc::SetTierPolicyRequest {
            scope: Some(rpc::TierScope { volume: Some(name()), program: None }),
            policy: Some(parameters.tiering),
            actor: DRIVER.to_owned(),
        };
        let which = r#"the parameter "tier", "fastQuota" or "tierColdAfter""#;
        cluster.set_tier_policy(request).await.map_err(refused(which))?;
    }
    if let Some(policy) = parameters.erasure() {
        let request = rpc::SetErasurePolicyRequest { volume: name(), policy: Some(policy) };
        cluster.set_erasure_policy(request).await.map_err(refused(r#"the parameter "erasure""#))?;
    }
    if parameters.slo != rpc::Slo::default() {
        let slo = Some(rpc::Slo { volume: name(), ..parameters.slo.clone() });
        let request = rpc::SetSloRequest { slo, actor: DRIVER.to_owned() };
        let which = r#"the parameter "sloP99", "sloIops" or "sloBandwidth""#;
        cluster.set_slo(request).await.map_err(refused(which))?;
    }
    if !parameters.limits.is_empty() {
        let changes = parameters.limits.clone();
        let request = rpc::SetVolumeLimitsRequest { volume: name(), changes };
        let quoted = |setting: &rpc::LimitSetting| format!("{:?}", setting.definition().parameter);
        let mut names: Vec<_> = rpc::LimitSetting::ALL.iter().map(quoted).collect();
        let last = names.pop().unwrap_or_default();
        let action = format!("apply the parameter {} or {last}", names.join(", "));
        cluster.set_volume_limits(request).await.map_err(|error| of_meta(&action, &error))?;
    }
    Ok(())
}

async fn ancestors(backend: &Backend, volume: &rpc::Volume) -> Result<usize, Status> {
    let mut label = volume.parent.clone();
    for count in 0..ANCESTORS_MAX {
        let Some((name, _)) = names::split(&label) else { return Ok(count) };
        let renamed = || Status::aborted(format!("volume {name:?} was renamed; repeat the call"));
        let parent = backend.find_volume(name).await?.ok_or_else(renamed)?;
        label = parent.parent;
    }
    Ok(ANCESTORS_MAX)
}

async fn flatten(backend: &Backend, name: &str) -> Result<(), Status> {
    tracing::info!(volume = name, "flattening a clone that has {ANCESTORS_MAX} ancestors");
    let action = format!("flatten {name:?}");
    backend.cluster.flatten_volume(name, |_, _| {}).await.map_err(|error| match error {
        SnapshotError::Meta(error) => of_meta(&action, &error),
        error => Status::unavailable(format!("cannot {action}: {error}")),
    })
}

/// Grows `volume` to at least `size_bytes`, and returns its size.
async fn grow(backend: &Backend, volume: &rpc::Volume, size_bytes: u64) -> Result<u64, Status> {
    if volume.size_bytes >= size_bytes {
        return Ok(volume.size_bytes);
    }
    let size = Some(rpc::resize_volume_request::Size::TotalBytes(size_bytes));
    let request = rpc::ResizeVolumeRequest { name: volume.name.clone(), size };
    let resized = backend.cluster.resize_volume(request).await;
    resized.map_err(|error| of_meta(&format!("resize volume {:?}", volume.name), &error))?;
    Ok(size_bytes)
}

/// Returns the volume's new size.
pub(super) async fn expand(backend: &Backend, id: &str, size: SizeRange) -> Result<u64, Status> {
    grow(backend, &backend.volume(id).await?, size.least).await
}
