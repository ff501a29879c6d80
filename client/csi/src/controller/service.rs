//! The gRPC handlers, which the Kubernetes loops call directly. They add exclusion and deadlines.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tonic::{Request, Response, Status};

use super::{Backend, create, delete, inventory, names, size::SizeRange, snapshots};
use crate::{
    capability,
    metrics::METRICS,
    operations::Operations,
    parameters::RESERVED_PREFIX,
    spec::{
        self,
        controller_service_capability::{Rpc, Type, rpc::Type as Capability},
    },
    status::required,
};

/// How long a call waits for its operation. Only a flatten or a very large snapshot takes longer. Calls that only
/// read are bounded by the timeouts of the client library.
const DEADLINE: Duration = Duration::from_mins(1);

const CAPABILITIES: [Capability; 10] = [
    Capability::CreateDeleteVolume,
    Capability::ListVolumes,
    Capability::GetCapacity,
    Capability::CreateDeleteSnapshot,
    Capability::ListSnapshots,
    Capability::CloneVolume,
    Capability::ExpandVolume,
    Capability::VolumeCondition,
    Capability::GetVolume,
    Capability::SingleNodeMultiWriter,
];

#[derive(Clone)]
pub(crate) struct Controller {
    backend: Arc<Backend>,
    operations: Operations,
}

impl Controller {
    pub(super) fn new(backend: Arc<Backend>) -> Self {
        Self { backend, operations: Operations::default() }
    }

    async fn run<T: Send + 'static>(
        &self,
        method: &str,
        key: &str,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let began = Instant::now();
        let result = self.operations.run(key, DEADLINE, Box::pin(work)).await;
        METRICS.count_operation(method, result.as_ref().err(), began);
        result
    }

    /// The id that the volume called `name` has, or would have.
    pub(crate) fn volume_id(&self, name: &str) -> String {
        self.backend.names.volume(name)
    }

    pub(crate) async fn create(
        &self,
        request: spec::CreateVolumeRequest,
    ) -> Result<spec::Volume, Status> {
        let order = create::Order::new(&self.backend, request)?;
        let key = order.id.clone();
        let backend = Arc::clone(&self.backend);
        let work = async move { Box::pin(create::create(&backend, order)).await };
        self.run("CreateVolume", &key, work).await
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<(), Status> {
        required("volume_id", id)?;
        let volume = id.to_owned();
        let backend = Arc::clone(&self.backend);
        let work = async move { delete::delete(&backend, &volume).await };
        self.run("DeleteVolume", id, work).await
    }

    /// Deletes the snapshot that was requested as `name`, if it exists. Fails while its creation is still running.
    pub(crate) async fn abandon_snapshot(&self, volume: &str, name: &str) -> Result<(), Status> {
        let id = format!("{volume}@{}", names::snapshot(name));
        let backend = Arc::clone(&self.backend);
        self.run("DeleteSnapshot", volume, async move { snapshots::delete(&backend, &id).await })
            .await
    }

    /// Returns the volume's new size.
    pub(crate) async fn expand(&self, id: &str, range: spec::CapacityRange) -> Result<u64, Status> {
        required("volume_id", id)?;
        let size = SizeRange::new(Some(range))?;
        let volume = id.to_owned();
        let backend = Arc::clone(&self.backend);
        let work = async move { create::expand(&backend, &volume, size).await };
        self.run("ControllerExpandVolume", id, work).await
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl spec::controller_server::Controller for Controller {
    async fn controller_get_capabilities(
        &self,
        _: Request<spec::ControllerGetCapabilitiesRequest>,
    ) -> Reply<spec::ControllerGetCapabilitiesResponse> {
        let capabilities = CAPABILITIES.map(|capability| spec::ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: capability.into() })),
        });
        let capabilities = capabilities.into();
        Ok(Response::new(spec::ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume(
        &self,
        request: Request<spec::CreateVolumeRequest>,
    ) -> Reply<spec::CreateVolumeResponse> {
        let volume = Some(self.create(request.into_inner()).await?);
        Ok(Response::new(spec::CreateVolumeResponse { volume }))
    }

    async fn delete_volume(
        &self,
        request: Request<spec::DeleteVolumeRequest>,
    ) -> Reply<spec::DeleteVolumeResponse> {
        self.delete(&request.into_inner().volume_id).await?;
        Ok(Response::new(spec::DeleteVolumeResponse {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<spec::ControllerExpandVolumeRequest>,
    ) -> Reply<spec::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let mut capabilities = request.volume_capability.iter();
        capabilities.try_for_each(capability::check).map_err(Status::invalid_argument)?;
        let missing = || Status::invalid_argument("capacity_range is required");
        let range = request.capacity_range.ok_or_else(missing)?;
        Ok(Response::new(spec::ControllerExpandVolumeResponse {
            capacity_bytes: self.expand(&request.volume_id, range).await?.cast_signed(),
            // The node must also grow the device of a raw block volume.
            node_expansion_required: true,
        }))
    }

    async fn controller_get_volume(
        &self,
        request: Request<spec::ControllerGetVolumeRequest>,
    ) -> Reply<spec::ControllerGetVolumeResponse> {
        inventory::get_volume(&self.backend, request.into_inner()).await.map(Response::new)
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<spec::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<spec::ValidateVolumeCapabilitiesResponse> {
        inventory::validate(&self.backend, request.into_inner()).await.map(Response::new)
    }

    async fn list_volumes(
        &self,
        request: Request<spec::ListVolumesRequest>,
    ) -> Reply<spec::ListVolumesResponse> {
        inventory::list_volumes(&self.backend, request.into_inner()).await.map(Response::new)
    }

    async fn get_capacity(
        &self,
        request: Request<spec::GetCapacityRequest>,
    ) -> Reply<spec::GetCapacityResponse> {
        inventory::capacity(&self.backend, request.into_inner()).await.map(Response::new)
    }

    async fn create_snapshot(
        &self,
        request: Request<spec::CreateSnapshotRequest>,
    ) -> Reply<spec::CreateSnapshotResponse> {
        let spec::CreateSnapshotRequest { source_volume_id: volume, name, parameters } =
            request.into_inner();
        required("name", &name)?;
        required("source_volume_id", &volume)?;
        if let Some(key) = parameters.keys().find(|key| !key.starts_with(RESERVED_PREFIX)) {
            let message = format!("unknown parameter {key:?}; snapshots have no parameters");
            return Err(Status::invalid_argument(message));
        }
        // Excluding other operations on the volume keeps a deletion from overlooking the snapshot.
        let key = volume.clone();
        let backend = Arc::clone(&self.backend);
        let work = async move { snapshots::create(&backend, &volume, &name).await };
        let snapshot = Some(self.run("CreateSnapshot", &key, work).await?);
        Ok(Response::new(spec::CreateSnapshotResponse { snapshot }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<spec::DeleteSnapshotRequest>,
    ) -> Reply<spec::DeleteSnapshotResponse> {
        let id = request.into_inner().snapshot_id;
        required("snapshot_id", &id)?;
        let key = id.clone();
        let backend = Arc::clone(&self.backend);
        let work = async move { snapshots::delete(&backend, &id).await };
        self.run("DeleteSnapshot", &key, work).await?;
        Ok(Response::new(spec::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<spec::ListSnapshotsRequest>,
    ) -> Reply<spec::ListSnapshotsResponse> {
        inventory::list_snapshots(&self.backend, request.into_inner()).await.map(Response::new)
    }
}
