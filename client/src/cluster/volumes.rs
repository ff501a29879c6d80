//! Calls that create and list volumes, and change their size, limits and labels.

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};

use super::{Cluster, jobs::call};
use crate::keys::{Encryption, Secret};

super::service_calls! {
    volumes_client::VolumesClient:
    /// Creates a writable volume that inherits the contents of a snapshot, and may be larger.
    clone_snapshot(CloneSnapshotRequest) -> Volume;
    /// Grows a volume to a size, or by an amount.
    resize_volume(ResizeVolumeRequest) -> Volume;
    /// Changes the listed settings of a volume, and keeps the others. Open sessions follow.
    set_volume_limits(SetVolumeLimitsRequest) -> Volume;
    /// Sets and removes labels of a volume in one step, and keeps the others.
    set_volume_labels(SetVolumeLabelsRequest) -> Volume;
}

/// The error for a request of which a leader of release 0.4.0 has ignored `part`.
pub(super) fn ignored_by_older_leader(part: &str) -> MetaError {
    let message = format!(
        "the meta leader runs an older release, which lacks {part}: upgrade the meta nodes first"
    );
    MetaError::new(MetaCode::Unsupported, message)
}

impl Cluster {
    /// Lists the live volumes, or those in the trash, that match the request.
    ///
    /// # Errors
    ///
    /// Fails if the leader rejects the request, is too old to filter, or does not answer in time.
    #[doc(hidden)]
    pub async fn list_volumes(
        &self,
        request: rpc::ListVolumesRequest,
    ) -> Result<rpc::ListVolumesReply, MetaError> {
        let list = |mut meta: rpc::meta_client::MetaClient<_>| {
            let request = request.clone();
            async move { meta.list_volumes(request).await }
        };
        let reply = self.meta.call(self.timeouts, list).await?;
        let all = rpc::ListVolumesRequest { trash: request.trash, ..Default::default() };
        if !reply.is_filtered && request != all {
            return Err(ignored_by_older_leader("filters and pages"));
        }
        Ok(reply)
    }

    /// Creates a volume from a gRPC request. [`VolumeRef::create_with`](crate::VolumeRef::create_with) takes plain types.
    ///
    /// # Errors
    ///
    /// Fails if the leader rejects the request or does not answer in time. An unanswered request may still have
    /// taken effect.
    pub async fn create_volume(
        &self,
        volume: rpc::CreateVolumeRequest,
    ) -> Result<rpc::Volume, MetaError> {
        self.create_volume_with(volume, Vec::new(), None).await
    }

    /// Creates a volume that has `limits` from the start. With a `secret`, the volume is [encrypted](crate::keys)
    /// with a new master key, which the secret opens.
    ///
    /// # Errors
    ///
    /// Fails like [`create_volume`](Self::create_volume).
    #[doc(hidden)]
    pub async fn create_volume_with(
        &self,
        volume: rpc::CreateVolumeRequest,
        limits: Vec<rpc::LimitChange>,
        secret: Option<&Secret>,
    ) -> Result<rpc::Volume, MetaError> {
        let encryption = secret.cloned().map_or(Encryption::None, Encryption::New);
        let (keys, _) = encryption.prepare().await;
        let request = rpc::NewVolumeRequest { volume: Some(volume), limits, keys };
        call!(self, volumes_client::VolumesClient, create_volume, request).await
    }
}
