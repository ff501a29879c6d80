//! Calls that create volumes, and change their size and limits.

use tidewater_proto::{meta_client::MetaError, rpc};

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
}

impl Cluster {
    /// Creates a volume.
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
