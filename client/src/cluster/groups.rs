//! Groups: snapshots of several volumes that were taken at one instant.

use std::collections::HashMap;

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};

use super::{Cluster, error::Error, info::SnapshotInfo, volume_ref::VolumeRef};

impl Cluster {
    /// Takes a snapshot called `name` of each of up to 64 volumes, all at one instant. The volumes may be open.
    ///
    /// # Errors
    ///
    /// Takes no snapshot if a volume does not exist or already has one of this name, or if a segment is unavailable.
    pub async fn snapshot_group(
        &self,
        volumes: &[impl AsRef<str>],
        name: &str,
    ) -> Result<Vec<SnapshotInfo>, Error> {
        let volumes = volumes.iter().map(|volume| volume.as_ref().to_owned()).collect();
        let request = rpc::CreateSnapshotRequest { volumes, name: name.to_owned(), request: 0 };
        Ok(SnapshotInfo::list(self.create_snapshot(request).await?))
    }
}

impl VolumeRef {
    /// Lists the snapshots that were [taken together](Cluster::snapshot_group) with one of this volume, including that one.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot does not exist, or another of its group is no longer readable.
    pub async fn group(&self, snapshot: &str) -> Result<Vec<SnapshotInfo>, Error> {
        Ok(SnapshotInfo::list(self.members(snapshot).await?))
    }

    /// Clones snapshots of a [group](Self::group), and creates all of the clones or none. Each pair in `names` has a volume
    /// of the group and the name of its clone. Returns the clones in that order.
    ///
    /// # Errors
    ///
    /// Fails like [`clone_to`](Self::clone_to), and if a volume is outside the group or named twice.
    pub async fn clone_group(
        &self,
        snapshot: &str,
        names: &[(impl AsRef<str>, impl AsRef<str>)],
    ) -> Result<Vec<Self>, Error> {
        let group = self.members(snapshot).await?.snapshots;
        let mut request = rpc::CloneGroupRequest::default();
        let mut unnamed: HashMap<_, _> =
            group.iter().map(|one| (one.volume.as_str(), one)).collect();
        for (volume, clone) in names {
            let volume = volume.as_ref();
            let Some(member) = unnamed.remove(volume) else {
                let message = format!(
                    "volume {volume:?} is named twice, or is not in the group of {}@{snapshot}",
                    self.name()
                );
                return Err(MetaError::new(MetaCode::Invalid, message).into());
            };
            request.snapshot_id = member.id;
            request.names.insert(member.volume_id, clone.as_ref().to_owned());
        }
        self.cluster.clone_snapshot_group(request).await?;
        Ok(names.iter().map(|(_, clone)| self.cluster.volume(clone.as_ref())).collect())
    }

    /// Like [`roll_back`](Self::roll_back), for every volume of the snapshot's [group](Self::group). No program ever sees
    /// only some of the volumes rolled back.
    pub async fn roll_back_group(&self, snapshot: &str) -> Result<(), Error> {
        self.roll_back_to(&self.members(snapshot).await?.snapshots).await
    }

    async fn members(&self, snapshot: &str) -> Result<rpc::ListSnapshotsReply, MetaError> {
        let request =
            rpc::SnapshotRequest { volume: self.name().to_owned(), name: snapshot.to_owned() };
        self.cluster.list_snapshot_group(request).await
    }
}
