//! Opens `VOLUME[@SNAPSHOT]` arguments at one instant, for backups and exports.

use std::collections::BTreeSet;

use tidewater_client::{Cluster, MetaCode, Open, SnapshotError, Volume, rpc};

use crate::{Error, ErrorKind};

/// Distinct volumes, either all without a snapshot or all with the same group snapshot.
pub struct VolumeSet {
    pub(crate) volumes: Vec<rpc::Volume>,
    pub(crate) snapshots: Vec<rpc::Snapshot>,
}

/// An attached snapshot.
pub struct Opened {
    pub(crate) volume: rpc::Volume,
    pub(crate) snapshot: rpc::Snapshot,
    /// Reads the snapshot.
    pub device: Volume,
}

impl VolumeSet {
    /// Looks up labels of the form `VOLUME` or `VOLUME@SNAPSHOT`.
    pub async fn resolve(cluster: &Cluster, labels: &[String]) -> Result<Self, Error> {
        let mut volumes = Vec::<rpc::Volume>::new();
        let mut snapshots = Vec::new();
        let mut instants = BTreeSet::new();
        for label in labels {
            let (volume, snapshot) = resolve(cluster, label).await?;
            if volumes.iter().any(|other| other.id == volume.id) {
                let message = format!("volume {:?} is named twice", volume.name);
                return Err(Error::new(ErrorKind::Invalid, message));
            }
            instants.insert(snapshot.as_ref().map(|snapshot| snapshot.id));
            if instants.len() > 1 {
                let message = format!("{:?} and {label:?} are not of the same instant", labels[0]);
                return Err(Error::new(ErrorKind::Invalid, message).hint(
                    "name only volumes, or only snapshots that one `tidewater snapshot create` took together",
                ));
            }
            volumes.push(volume);
            snapshots.extend(snapshot);
        }
        Ok(Self { volumes, snapshots })
    }

    /// Runs `work` on the snapshots, in the order of the arguments. Volumes get a temporary one, named after `task`.
    /// `reader` has the key, or asks for ciphertext.
    pub async fn read<T, E: From<Error>>(
        &self,
        cluster: &Cluster,
        task: &str,
        reader: Open,
        work: impl AsyncFnOnce(&[Opened]) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut temporary = Vec::new();
        let mut held = Vec::new();
        if self.snapshots.is_empty() {
            let request = rpc::CreateSnapshotRequest {
                volumes: self.volumes.iter().map(|volume| volume.name.clone()).collect(),
                name: format!("{task}-{:08x}", rand::random::<u32>()),
                request: rand::random(),
            };
            match cluster.create_temporary_snapshot(request).await {
                Err(error) if error.code == MetaCode::Conflict => {
                    held = self.held_backups(cluster).await.ok_or_else(|| Error::from(error))?;
                }
                created => temporary = created.map_err(Error::from)?.snapshots,
            }
        }
        let mut opened = Vec::new();
        let result = Box::pin(async {
            // Attach all first: a temporary snapshot lasts only while it has a reader.
            for volume in &self.volumes {
                let mut snapshots = self.snapshots.iter().chain(&temporary).chain(&held);
                let snapshot = snapshots.find(|s| s.volume_id == volume.id).ok_or_else(|| {
                    let message = format!("volume {:?} was replaced meanwhile", volume.name);
                    Error::new(ErrorKind::Conflict, message)
                })?;
                let options = reader.clone().snapshot(&snapshot.name).tool("tidewater", task);
                let options = options.expiring().needing_all_segments().ignoring_limits();
                let device = cluster.volume(&volume.name).open(options).await;
                let device = device.map_err(|error| Error::from(SnapshotError::Open(error)))?;
                opened.push(Opened { volume: volume.clone(), snapshot: snapshot.clone(), device });
            }
            work(&opened).await
        })
        .await;
        for Opened { device, .. } in opened {
            if let Err(error) = device.close().await
                && result.is_ok()
            {
                eprintln!("warning: {error}");
            }
        }
        for snapshot in &temporary {
            let label = format!("{}@{}", snapshot.volume, snapshot.name);
            if let Err(error) = cluster.delete_snapshot(snapshot.into()).await
                && error.code != MetaCode::NotFound
            {
                eprintln!("warning: the temporary snapshot {label} remains: {error}");
            }
        }
        result
    }

    /// The snapshots that the volumes hold, if they are standbys of one group. They refuse new ones during an update.
    async fn held_backups(&self, cluster: &Cluster) -> Option<Vec<rpc::Snapshot>> {
        let mut held = Vec::new();
        for volume in &self.volumes {
            let standby = cluster.get_standby(&volume.name).await.ok()??;
            let request = rpc::SnapshotRequest { volume: standby.volume, name: standby.snapshot };
            held.push(cluster.get_snapshot(request).await.ok()?);
        }
        held.iter().all(|snapshot| snapshot.id == held[0].id).then_some(held)
    }
}

/// A volume whose own name contains `@` takes precedence over a snapshot.
async fn resolve(
    cluster: &Cluster,
    source: &str,
) -> Result<(rpc::Volume, Option<rpc::Snapshot>), Error> {
    let get = |name: &str| cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() });
    match (get(source).await, source.rsplit_once('@')) {
        (Err(error), Some((volume, name))) if error.code == MetaCode::NotFound => {
            let request = rpc::SnapshotRequest { volume: volume.to_owned(), name: name.to_owned() };
            Ok((get(volume).await?, Some(cluster.get_snapshot(request).await?)))
        }
        (found, _) => Ok((found?, None)),
    }
}
