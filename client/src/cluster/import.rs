//! Creates a volume that gets its name only once it has all its data.

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};

use super::{
    Cluster,
    jobs::{Reporter, call, refused_finish, session_of},
    snapshot::SnapshotError,
    volumes::ignored_by_older_leader,
};
use crate::{BlockDeviceExt as _, Open, Volume, keys::Encryption};

/// Includes the start of the final name, for the operator's benefit.
fn temporary_name(name: &str) -> String {
    let start: String = name.chars().take(48).collect();
    format!("{start}.restoring-{:08x}", rand::random::<u32>())
}

#[doc(hidden)]
impl Cluster {
    /// Creates a volume under a temporary name, has `fill` write to it, and then gives it its name. Returns the
    /// volume, which keeps the temporary name if another volume has taken the final one meanwhile.
    ///
    /// The operation is listed as a `restore` job, and reserves space for `data_bytes`. `fill` receives the volume
    /// and a function to call with the bytes written so far. The incomplete volume is purged after an error, a
    /// cancellation or a crash of this process.
    ///
    /// # Errors
    ///
    /// Fails if the name is taken, space is short, the job is cancelled, or `fill` fails.
    pub async fn import_volume<E: From<SnapshotError>>(
        &self,
        request: rpc::CreateVolumeRequest,
        data_bytes: u64,
        fill: impl AsyncFnOnce(&Volume, &dyn Fn(u64)) -> Result<(), E>,
    ) -> Result<rpc::Volume, E> {
        self.import_volume_with(request, Encryption::None, data_bytes, fill).await
    }

    /// Like [`import_volume`](Self::import_volume), for a volume that may be encrypted.
    ///
    /// # Errors
    ///
    /// As for [`import_volume`](Self::import_volume).
    pub async fn import_volume_with<E: From<SnapshotError>>(
        &self,
        request: rpc::CreateVolumeRequest,
        encryption: Encryption,
        data_bytes: u64,
        fill: impl AsyncFnOnce(&Volume, &dyn Fn(u64)) -> Result<(), E>,
    ) -> Result<rpc::Volume, E> {
        let temporary_name = temporary_name(&request.name);
        let (keys, access) = encryption.prepare().await;
        let labels = request.labels.clone();
        let begin =
            rpc::BeginImportRequest { volume: Some(request), temporary_name, data_bytes, keys };
        let temporary = call!(self, begin_import, begin).await.map_err(SnapshotError::from)?;
        let import = async {
            if temporary.labels != labels {
                return Err(SnapshotError::from(ignored_by_older_leader("labels")).into());
            }
            let writer = Open { access, ..self.job_writer("restore") };
            let opened = self.volume(&temporary.name).open(writer);
            let volume = opened.await.map_err(SnapshotError::from)?;
            let work = async {
                let session = session_of(&volume).await.map_err(SnapshotError::from)?;
                let job = Reporter::new(self, session);
                // The first report ties the job to this attachment.
                job.send().await.map_err(SnapshotError::from)?;
                job.run(fill(&volume, &|done| job.set(done))).await?;
                volume.flush().await.map_err(SnapshotError::from)?;
                let named = call!(self, finish_import, rpc::AttachmentRequest { session }).await;
                Ok::<_, E>(named.map_err(SnapshotError::from)?)
            };
            let result = work.await;
            if let Err(error) = volume.close().await {
                tracing::debug!(%error, "cannot detach an imported volume");
            }
            result
        };
        let result = import.await;
        if result.is_err()
            && let Err(error) = self.discard_import(&temporary).await
            && error.code != MetaCode::NotFound
        {
            // The leader purges the volume once the job has been abandoned.
            tracing::debug!(%error, volume = temporary.name, "cannot purge an incomplete volume");
        }
        result
    }

    /// Checks that the cluster has room for another `data_bytes` of an [import](Self::import_volume) whose size was
    /// unknown at its start.
    ///
    /// # Errors
    ///
    /// Fails with a [`Conflict`](MetaCode::Conflict) if the data would take space that jobs must leave to other volumes.
    pub async fn check_import_space(
        &self,
        volume: &Volume,
        data_bytes: u64,
    ) -> Result<(), SnapshotError> {
        let request = rpc::ImportSpaceRequest { session: session_of(volume).await?, data_bytes };
        call!(self, check_import_space, request).await.map_err(refused_finish)?;
        Ok(())
    }

    /// Purges an unwanted import. It deletes by the temporary name, so a volume whose final rename succeeded is not affected.
    ///
    /// # Errors
    ///
    /// Fails if the volume no longer has that name.
    pub async fn discard_import(&self, volume: &rpc::Volume) -> Result<(), MetaError> {
        let request = rpc::DeleteVolumeRequest {
            name: volume.name.clone(),
            keep_seconds: 0,
            volume_id: volume.id,
        };
        self.delete_volume(request).await?;
        self.purge_volume(rpc::PurgeVolumeRequest { id: volume.id }).await.map(drop)
    }
}
