//! Checks that a location still has the repository in which the cluster has recorded backups.
//!
//! Hosts may have different disks at one path. The cluster records the first as `PATH`, and others as `PATH on HOST`.

use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
};

use futures::future::LocalBoxFuture;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use tidewater_client::{Cluster, MetaError, Reason, rpc};

use crate::{Error, ErrorKind, Repository, records};

/// Opens the repository with its current key. If the argument is true, creates a missing repository.
pub type Opener<'a> = &'a dyn Fn(bool) -> LocalBoxFuture<'static, Result<Repository, Error>>;

/// The ids that a repository is known by, each with its newest backup.
type Ids = BTreeMap<String, rpc::LastBackup>;

/// A location, and what the cluster knows about it.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    /// The name under which the cluster records this host's repository.
    pub(crate) address: String,
    /// The address without a host.
    location: String,
    /// The repositories at this location, by address.
    known: BTreeMap<String, Ids>,
}

impl Destination {
    pub(crate) fn new(location: String) -> Self {
        Self { address: location.clone(), location, known: BTreeMap::new() }
    }

    /// The volume's record for this location.
    pub(crate) fn record<'a>(
        &self,
        volume: &'a rpc::VolumeProtection,
    ) -> Option<&'a rpc::RepositoryBackup> {
        volume.backup.as_ref()?.repositories.iter().find(|own| own.location == self.address)
    }

    /// Replaces what is known with the records of `volumes`.
    pub(crate) fn learn(&mut self, volumes: &[rpc::VolumeProtection]) {
        let on_host = format!("{} on ", self.location);
        let statuses = volumes.iter().filter_map(|volume| volume.backup.as_ref());
        let mut records: Vec<_> = statuses
            .flat_map(|status| &status.repositories)
            .filter(|own| own.location == self.location || own.location.starts_with(&on_host))
            .filter_map(|own| Some((own, own.last.clone()?)))
            .collect();
        records.sort_by_key(|(_, last)| last.finished_ms);
        self.known.clear();
        for (own, last) in records {
            self.known
                .entry(own.location.clone())
                .or_default()
                .insert(own.repository.clone(), last);
        }
    }

    pub(crate) fn is_known(&self) -> bool {
        self.known.contains_key(&self.address)
    }

    /// The last backups that are recorded at this address.
    pub(crate) fn last_backups(&self) -> impl Iterator<Item = &rpc::LastBackup> {
        self.known.get(&self.address).into_iter().flat_map(Ids::values)
    }

    pub(crate) fn has_host(&self) -> bool {
        self.address != self.location
    }

    /// Whether the address is a bare path, at which another host may have another disk.
    pub(crate) fn is_ambiguous(&self) -> bool {
        !self.has_host() && Path::new(&self.location).is_absolute()
    }

    /// Gives this host's directory an address of its own.
    pub(crate) fn add_host(&mut self) {
        let system = rustix::system::uname();
        self.address = format!("{} on {}", self.location, system.nodename().to_string_lossy());
    }

    /// Whether a missing repository is new. A further host may instead have failed to mount the first one's share.
    fn may_create(&self) -> bool {
        !self.is_known() && (!self.has_host() || is_on_mounted_disk(&self.location))
    }

    /// Whether the cluster has recorded a backup at this address for any policy or volume.
    async fn has_other_backups(&self, cluster: &Cluster) -> Result<bool, MetaError> {
        let address = without_parent_steps(&self.address);
        let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
        for policy in policies.iter().filter(|policy| records::repository_of(policy) == address) {
            if cluster.policy_volumes(policy).await?.iter().any(|volume| !volume.backup.is_empty())
            {
                return Ok(true);
            }
        }
        // Other volumes may be backed up by another host, to its own disk at this path.
        if Path::new(&self.location).is_absolute() && is_on_mounted_disk(&self.location) {
            return Ok(false);
        }
        let (volumes, _) = records::protection(cluster, "").await?;
        Ok(volumes.iter().any(|volume| self.record(volume).is_some_and(|own| own.last.is_some())))
    }

    /// Opens the repository for backups, and creates it if it is new.
    pub(crate) async fn open(
        &self,
        cluster: &Cluster,
        open: Opener<'_>,
    ) -> Result<Repository, Error> {
        let mut is_known = self.is_known();
        if self.may_create() {
            match open(false).await {
                Err(error) if error.kind == ErrorKind::NotFound => {
                    is_known = match Box::pin(self.has_other_backups(cluster)).await {
                        // The certificate may not list them, or the leader's release has no policies.
                        Err(error)
                            if matches!(error.reason, Reason::Denied | Reason::UnknownMethod) =>
                        {
                            false
                        }
                        result => result?,
                    };
                }
                // Creation also completes a repository that lacks only its marker.
                Err(error) if error.kind == ErrorKind::Damaged => {}
                result => return result,
            }
        }
        let may_create = self.may_create() && !is_known;
        open(may_create).await.map_err(|error| match error.kind {
            ErrorKind::NotFound if is_known => self.vanished(),
            ErrorKind::NotFound if !may_create => error
                .hint("another host has a repository at this path; mount a disk here, or choose another path"),
            _ => error,
        })
    }

    /// Returns the id of `repository`, and adopts the address that it is known by. Fails if it has replaced another.
    pub(crate) async fn identify(&mut self, repository: &Repository) -> Result<String, Error> {
        // The bare path comes last, because it may still have records from before this host got its own address.
        for (address, ids) in self.known.iter().rev() {
            let known: Vec<_> =
                ids.iter().map(|(id, last)| (id.clone(), last.id.clone())).collect();
            if let Some(id) = repository.identify(&known).await? {
                self.address.clone_from(address);
                return Ok(id);
            }
        }
        let id = if self.is_known() { None } else { repository.identify(&[]).await? };
        id.ok_or_else(|| self.replaced())
    }

    pub(crate) fn vanished(&self) -> Error {
        self.changed(ErrorKind::NotFound, "has vanished")
    }

    pub(crate) fn replaced(&self) -> Error {
        self.changed(ErrorKind::Conflict, "has been replaced, or this host has another one there")
    }

    fn changed(&self, kind: ErrorKind, change: &str) -> Error {
        let message = format!("the repository with the last backups at {} {change}", self.address);
        Error::new(kind, message).hint(
            "check the mount or the server; to start again at this location, run `tidewater backup forget` with it",
        )
    }
}

/// Whether `path`, which need not exist, is on another mount than the root directory.
fn is_on_mounted_disk(path: &str) -> bool {
    let mount = |path: &Path| {
        let status = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
        // Linux reports the mount's id only from version 5.8.
        Some((status.stx_mnt_id, status.stx_dev_major, status.stx_dev_minor))
    };
    Path::new(path).ancestors().find_map(mount) != mount(Path::new("/"))
}

/// Resolves each `..` in a directory's address, so that a policy and a schedule can compare theirs. Other symbolic links
/// stay, because they may differ between hosts.
pub fn without_parent_steps(address: &str) -> String {
    if !address.starts_with('/') {
        return address.to_owned();
    }
    let mut path = PathBuf::new();
    for component in Path::new(address).components() {
        if component != Component::ParentDir {
            path.push(component);
            continue;
        }
        // The parent of a link is that of its target.
        if path.is_symlink() {
            path = path.canonicalize().unwrap_or(path);
        }
        path.pop();
    }
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_steps_are_resolved_as_the_kernel_would() {
        assert_eq!(without_parent_steps("/none/a/../../../repo"), "/repo");
        assert_eq!(without_parent_steps("s3://bucket/a/../b"), "s3://bucket/a/../b");
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("disk/mount")).unwrap();
        std::os::unix::fs::symlink("disk/mount", root.join("link")).unwrap();
        let resolved = without_parent_steps(&format!("{}/link/../repo", root.display()));
        assert_eq!(Path::new(&resolved), root.join("disk/repo"));
    }
}
