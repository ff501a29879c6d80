//! Checks that a location still has the repository in which the cluster has recorded backups.

use std::collections::BTreeMap;

use tidewater_backup::{ErrorKind, Repository};
use tidewater_client::rpc;

use super::Location;
use crate::failure::{Code, Failure};

/// A location, and what the cluster knows about it.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    pub(crate) address: String,
    /// The ids that the repository is known by, each with its newest backup.
    known: BTreeMap<String, rpc::LastBackup>,
}

impl Destination {
    pub(crate) fn new(location: &Location) -> Result<Self, Failure> {
        Ok(Self { address: location.address()?, known: BTreeMap::new() })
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
        let records = volumes.iter().filter_map(|volume| self.record(volume));
        let mut records: Vec<_> =
            records.filter_map(|own| Some((own.repository.clone(), own.last.clone()?))).collect();
        records.sort_by_key(|(_, last)| last.finished_ms);
        self.known = records.into_iter().collect();
    }

    pub(crate) fn is_known(&self) -> bool {
        !self.known.is_empty()
    }

    /// Opens the repository for backups. It is created only if the cluster knows of none at this location.
    pub(crate) async fn open(&self, location: &Location) -> Result<Repository, Failure> {
        location.open(!self.is_known()).await.map_err(|error| match error.kind {
            ErrorKind::NotFound if self.is_known() => self.changed(Code::NotFound, "has vanished"),
            _ => error.into(),
        })
    }

    /// Returns the id of `repository`, unless it has replaced the known one.
    pub(crate) async fn identify(&self, repository: &Repository) -> Result<String, Failure> {
        let known = self.known.iter().map(|(id, last)| (id.clone(), last.id.clone()));
        let id = repository.identify(&known.collect::<Vec<_>>()).await?;
        id.ok_or_else(|| {
            self.changed(Code::Conflict, "has been replaced, or this host has another one there")
        })
    }

    fn changed(&self, code: Code, change: &str) -> Failure {
        let message = format!("the repository with the last backups at {} {change}", self.address);
        Failure::new(code, message).hint(
            "check the mount or the server; to start again at this location, run `tidewater backup forget` with it",
        )
    }
}
