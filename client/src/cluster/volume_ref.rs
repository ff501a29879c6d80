//! The operations on one named volume.

use tidewater_proto::{record::Durability, rpc};

use super::{Cluster, error::Error, round_trips};
use crate::{Open, OpenError, Volume, keys::Secret};

/// The settings of a new volume, passed to [`VolumeRef::create_with`].
#[derive(Clone, Debug, Default)]
pub struct CreateOptions {
    replicas: u8,
    durability: Durability,
    secret: Option<Secret>,
}

impl CreateOptions {
    /// Sets the number of replicas, up to 5. Zero selects the cluster's default.
    #[must_use]
    pub fn replicas(self, replicas: u8) -> Self {
        Self { replicas, ..self }
    }

    /// Sets when a write is acknowledged. The default is [`Durability::Sync`].
    #[must_use]
    pub fn durability(self, durability: Durability) -> Self {
        Self { durability, ..self }
    }

    /// [Encrypts](crate::keys) the volume with a new master key, which `secret` opens.
    #[must_use]
    pub fn encrypted(self, secret: Secret) -> Self {
        Self { secret: Some(secret), ..self }
    }
}

/// A reference to a volume by name. Created by [`Cluster::volume`].
///
/// Every method fails if the meta leader does not answer in time. The request may then still take effect.
#[derive(Clone, Debug)]
pub struct VolumeRef {
    pub(super) cluster: Cluster,
    name: String,
}

impl Cluster {
    /// Returns a reference to the volume called `name`, without checking that it exists.
    pub fn volume(&self, name: impl Into<String>) -> VolumeRef {
        VolumeRef { cluster: self.clone(), name: name.into() }
    }
}

impl VolumeRef {
    /// Returns the volume's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Attaches the volume and starts a thread for its session.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, has a conflicting attachment, or the cluster is unreachable.
    pub async fn open(self, options: Open) -> Result<Volume, OpenError> {
        let Cluster { endpoints, tls, releases, .. } = self.cluster;
        let measuring = round_trips::run(endpoints.clone(), options.holder.host.clone());
        Volume::open(endpoints, tls, self.name, options, &releases, Box::pin(measuring)).await
    }

    /// Creates the volume with the default [options](CreateOptions). It reads as zeroes, and uses no space yet.
    ///
    /// # Errors
    ///
    /// Fails if the name is taken, the size is not a positive multiple of 4,096, or a quota would be exceeded.
    pub async fn create(&self, size_bytes: u64) -> Result<(), Error> {
        self.create_with(size_bytes, CreateOptions::default()).await
    }

    /// Like [`create`](Self::create), with the given options.
    pub async fn create_with(&self, size_bytes: u64, options: CreateOptions) -> Result<(), Error> {
        let request = rpc::CreateVolumeRequest {
            name: self.name.clone(),
            size_bytes,
            replicas: options.replicas.into(),
            durability: rpc::Durability::from(options.durability).into(),
        };
        self.cluster.create_volume_with(request, Vec::new(), options.secret.as_ref()).await?;
        Ok(())
    }

    /// Grows the volume. Open handles learn the new size shortly afterwards.
    ///
    /// # Errors
    ///
    /// Fails if the volume is already larger, the size is not a multiple of 4,096, or a quota would be exceeded.
    pub async fn resize(&self, size_bytes: u64) -> Result<(), Error> {
        let size = Some(rpc::resize_volume_request::Size::TotalBytes(size_bytes));
        let request = rpc::ResizeVolumeRequest { name: self.name.clone(), size };
        self.cluster.resize_volume(request).await?;
        Ok(())
    }

    /// Takes a crash-consistent snapshot called `name`. The volume may be open. [`Open::snapshot`] reads the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the name is taken or invalid, or a segment is unavailable.
    pub async fn snapshot(&self, name: &str) -> Result<(), Error> {
        let volumes = vec![self.name.clone()];
        let name = name.to_owned();
        self.cluster
            .create_snapshot(rpc::CreateSnapshotRequest { volumes, name, request: 0 })
            .await?;
        Ok(())
    }

    /// Creates the writable volume `name` from a snapshot of this one, without copying data.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot does not exist, the name is taken, or a quota would be exceeded.
    pub async fn clone_to(&self, snapshot: &str, name: &str) -> Result<Self, Error> {
        let request = rpc::CloneSnapshotRequest {
            volume: self.name.clone(),
            snapshot: snapshot.to_owned(),
            name: name.to_owned(),
            size_bytes: None,
        };
        self.cluster.clone_snapshot(request).await?;
        Ok(self.cluster.volume(name))
    }

    /// Deletes a snapshot. Its space is freed in the background.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot does not exist or has clones, including those in the trash.
    pub async fn delete_snapshot(&self, name: &str) -> Result<(), Error> {
        let request = rpc::DeleteSnapshotRequest {
            volume: self.name.clone(),
            name: name.to_owned(),
            ..Default::default()
        };
        self.cluster.delete_snapshot(request).await?;
        Ok(())
    }

    /// Moves the volume to the trash, from which it can be restored for 24 hours. Its name is free at once.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, is attached, or has clones, including those in the trash.
    pub async fn delete(&self) -> Result<(), Error> {
        let request = rpc::DeleteVolumeRequest { name: self.name.clone(), ..Default::default() };
        self.cluster.delete_volume(request).await?;
        Ok(())
    }
}
