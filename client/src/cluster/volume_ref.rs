//! The operations on one named volume.

use std::ops::Range;

use futures::future::BoxFuture;
use tidewater_proto::{labels::Labels, record::Durability, rpc};

use super::{
    Cluster,
    error::Error,
    info::{SnapshotInfo, VolumeInfo},
    limits::{LimitChanges, Limits},
    round_trips,
    snapshot::SnapshotError,
};
use crate::{BlockError, Open, OpenError, Outcome, Volume, keys::Secret};

/// The settings of a new volume, passed to [`VolumeRef::create_with`].
#[derive(Clone, Debug, Default)]
pub struct CreateOptions {
    replicas: u8,
    durability: Durability,
    secret: Option<Secret>,
    limits: Limits,
    labels: Labels,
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

    /// Sets the limits, which the volume has from the start.
    #[must_use]
    pub fn limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Adds a [label](VolumeRef::set_labels), which the volume has from the start.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }
}

/// The settings of a new clone, passed to [`VolumeRef::clone_with`].
#[derive(Clone, Debug, Default)]
pub struct CloneOptions {
    size_bytes: Option<u64>,
    labels: Labels,
}

impl CloneOptions {
    /// Makes the clone larger than its snapshot.
    #[must_use]
    pub fn size_bytes(self, size_bytes: u64) -> Self {
        Self { size_bytes: Some(size_bytes), ..self }
    }

    /// Adds a [label](VolumeRef::set_labels), which the clone has from the start. A clone inherits no labels.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }
}

/// A reference to a volume by name. Created by [`Cluster::volume`].
///
/// Every method fails if the meta leader does not answer in time. [`Error::outcome`] reports whether a failed request
/// may have taken effect.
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

    /// Attaches the volume.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist, has a conflicting attachment, or the cluster is unreachable.
    pub async fn open(self, options: Open) -> Result<Volume, OpenError> {
        self.start_session(options).await
    }

    /// Boxes the future, so that the session's code is compiled once, and not again in each crate that opens a volume.
    fn start_session(self, options: Open) -> BoxFuture<'static, Result<Volume, OpenError>> {
        let Cluster { endpoints, tls, releases, .. } = self.cluster;
        let (measured, host) = (endpoints.clone(), options.holder.host.clone());
        let measure = move || round_trips::keep_measuring(measured, host);
        let name = self.name;
        Box::pin(
            async move { Volume::open(endpoints, tls, name, options, &releases, measure).await },
        )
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
            labels: options.labels,
        };
        let limits = LimitChanges::from(options.limits).into_rpc();
        let limits = limits.filter(|change| change.value.is_some()).collect();
        self.cluster.create_volume_with(request, limits, options.secret.as_ref()).await?;
        Ok(())
    }

    /// Describes the volume and its attachments.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](crate::MetaCode::NotFound) if the volume does not exist.
    pub async fn info(&self) -> Result<VolumeInfo, Error> {
        let request = rpc::GetVolumeRequest { name: self.name.clone() };
        Ok(VolumeInfo::new(self.cluster.get_volume(request).await?))
    }

    /// Renames the volume, and returns a reference to the new name.
    ///
    /// # Errors
    ///
    /// Fails if the name is taken or invalid, the volume is attached, or it would leave a policy or a backup schedule.
    pub async fn rename(&self, to: &str) -> Result<Self, Error> {
        let (name, to) = (self.name.clone(), to.to_owned());
        let request = rpc::RenameVolumeRequest { name, to, ..Default::default() };
        Ok(self.cluster.volume(self.cluster.rename_volume(request).await?.name))
    }

    /// Grows the volume. Open handles learn the new size shortly afterwards, and [`Volume::resized`] waits for that.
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
        self.cluster.snapshot_group(&[&self.name], name).await?;
        Ok(())
    }

    /// Lists the volume's snapshots, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not exist.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>, Error> {
        // The RPC would take an empty name for all volumes, but no volume has that name.
        if self.name.is_empty() {
            self.info().await?;
        }
        let request = rpc::ListSnapshotsRequest { volume: self.name.clone() };
        Ok(SnapshotInfo::list(self.cluster.list_snapshots(request).await?))
    }

    /// Returns the byte ranges that may differ between the snapshot `from` and the snapshot `to`, or the live volume if
    /// `to` is `None`. The ranges are ascending, and consist of whole chunks of 1 MiB, except at the volume's end.
    ///
    /// The comparison reads no data, and needs no key.
    ///
    /// # Errors
    ///
    /// Fails if a snapshot does not exist or is deleted meanwhile, or if a segment is unavailable.
    pub async fn changed_ranges(
        &self,
        from: &str,
        to: Option<&str>,
    ) -> Result<Vec<Range<u64>>, Error> {
        Ok(self.cluster.snapshot_diff(&self.name, from, to).await?)
    }

    /// Makes the volume's contents equal to one of its snapshots. The volume keeps its size and its later snapshots.
    ///
    /// This process copies the blocks that differ. The rollback first reserves its space and takes an undo snapshot, and
    /// restores the earlier contents if it meets corrupt data or runs out of space. After any other interruption, such
    /// as dropping the future, the volume refuses attachments until the call is repeated or `tidewater job cancel`
    /// undoes it.
    ///
    /// # Errors
    ///
    /// Fails if the volume is attached, a segment is unavailable, data is corrupt, or space is short. The error is
    /// [`SnapshotError::Unfinished`] if the volume is known to remain locked.
    pub async fn roll_back(&self, snapshot: &str) -> Result<(), Error> {
        self.roll_back_to(&[self.cluster.readable(&self.name, snapshot).await?]).await
    }

    pub(super) async fn roll_back_to(&self, targets: &[rpc::Snapshot]) -> Result<(), Error> {
        let result = Box::pin(self.cluster.roll_back_together(targets, true, |_, _| {})).await;
        result.map_err(|error| match error {
            // The outcome of one request says nothing about the writes before it.
            SnapshotError::Io(cause) => BlockError { outcome: Outcome::Unknown, ..cause }.into(),
            other => other.into(),
        })
    }

    /// Creates the writable volume `name` from a snapshot of this one, without copying data.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot does not exist, the name is taken, or a quota would be exceeded.
    pub async fn clone_to(&self, snapshot: &str, name: &str) -> Result<Self, Error> {
        self.clone_with(snapshot, name, CloneOptions::default()).await
    }

    /// Like [`clone_to`](Self::clone_to), with the given options.
    pub async fn clone_with(
        &self,
        snapshot: &str,
        name: &str,
        options: CloneOptions,
    ) -> Result<Self, Error> {
        let request = rpc::CloneSnapshotRequest {
            volume: self.name.clone(),
            snapshot: snapshot.to_owned(),
            name: name.to_owned(),
            size_bytes: options.size_bytes,
            labels: options.labels,
        };
        self.cluster.clone_snapshot(request).await?;
        Ok(self.cluster.volume(name))
    }

    /// Copies all inherited data into this clone, so that its parent snapshot can be deleted. The clone may stay in use.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not a clone or has snapshots, a segment is unavailable, space is short, or the job is
    /// cancelled. The call can then be repeated.
    pub async fn flatten(&self) -> Result<(), Error> {
        Ok(Box::pin(self.cluster.flatten_volume(&self.name, |_, _| {})).await?)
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
