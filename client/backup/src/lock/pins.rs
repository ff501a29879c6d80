//! Keeps prunes from removing the backups of live restores. Unlike a lock, a pin never expires, because the volume needs
//! its backup for as long as the restore is unfinished.

use std::collections::BTreeSet;

use tidewater_client::{Cluster, rpc};
use tidewater_proto::snapshot::source_fingerprint;

use super::Lock;
use crate::{Error, Repository, format, records, repository::released_path};

const PINS: &str = "live-restores";

/// An empty file, named after its fields.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pin {
    backup: String,
    /// The fingerprint of the cluster's id, which an encrypted repository does not disclose.
    cluster: u64,
    /// Distinguishes the restores of one backup.
    request: u64,
}

impl Pin {
    pub(crate) fn new(backup: &str, cluster: &str, request: u64) -> Self {
        Self { backup: backup.to_owned(), cluster: source_fingerprint(cluster), request }
    }

    fn path(&self) -> String {
        format!("{PINS}/{}.{:016x}.{:016x}", self.backup, self.cluster, self.request)
    }

    fn parse(path: &str) -> Option<Self> {
        let (backup, numbers) = path.strip_prefix(PINS)?.strip_prefix('/')?.split_once('.')?;
        let (cluster, request) = numbers.split_once('.')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let pin = Self {
            backup: backup.to_owned(),
            cluster: number(cluster)?,
            request: number(request)?,
        };
        format::is_id(backup).then_some(pin)
    }

    pub(crate) async fn write(&self, repository: &Repository) -> Result<(), Error> {
        // Some servers forbid overwriting a retained object.
        if repository.store.exists(&self.path()).await? {
            return Ok(());
        }
        repository.store.put(&self.path(), Vec::new()).await
    }

    pub(crate) async fn release(&self, repository: &Repository) -> Result<(), Error> {
        repository.release(&[self.path()]).await
    }
}

async fn list(repository: &Repository) -> Result<Vec<Pin>, Error> {
    let entries = repository.store.list(PINS).await?;
    let paths: BTreeSet<_> = entries.into_iter().map(|entry| entry.path).collect();
    let held = paths.iter().filter(|path| !paths.contains(&released_path(path)));
    Ok(held.filter_map(|path| Pin::parse(path)).collect())
}

/// The ids of the backups that live restores need.
pub(super) async fn pinned(repository: &Repository) -> Result<BTreeSet<String>, Error> {
    Ok(list(repository).await?.into_iter().map(|pin| pin.backup).collect())
}

impl Lock<'_> {
    /// Releases the backups that `cluster` has pinned and no longer needs, as after the purge of a volume. The lock must
    /// be a prune's. If the cluster does not answer, the pins remain.
    pub async fn release_abandoned_pins(&self, cluster: &Cluster) -> Result<(), Error> {
        let pins = list(self.repository).await?;
        if pins.is_empty() {
            return Ok(());
        }
        let asked = futures::future::try_join(
            records::cluster_id(cluster),
            cluster.list_live_sources(rpc::Empty {}),
        );
        let Ok((id, needed @ rpc::LiveSources { is_complete: true, .. })) = asked.await else {
            return Ok(());
        };
        // A restore that has taken this lock over may have pinned a backup before creating its volume.
        self.check().await?;
        for pin in pins {
            if pin.cluster == source_fingerprint(&id)
                && !needed.fingerprints.contains(&source_fingerprint(&pin.backup))
            {
                pin.release(self.repository).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_pin_is_parsed() {
        let pin = Pin::new("20260101T000000Z-0123456789abcdef", "cluster", 7);
        for other in
            [released_path(&pin.path()), format!("{}#12", pin.path()), format!("{PINS}/a.1.2")]
        {
            assert_eq!(Pin::parse(&other), None, "{other}");
        }
        assert_eq!(Pin::parse(&pin.path()), Some(pin));
    }
}
