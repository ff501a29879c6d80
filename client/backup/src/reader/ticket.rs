//! Serializes the location and credentials that another process needs to read one backup.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use tidewater_client::keys::{Secret, VolumeKey};

use crate::{Backup, Error, ErrorKind, Location, Repository, cipher::Cipher};

/// Everything that a [`Reader`](super::Reader) needs, whatever its directory and environment, and even after the
/// user's keys have been removed.
///
/// A ticket contains credentials and master keys, so it must never reach a disk. A later release may read it, so it
/// only gains fields.
#[derive(Serialize, Deserialize)]
pub struct Ticket {
    repo: String,
    s3_endpoint: Option<String>,
    variables: BTreeMap<String, String>,
    repository_key: Option<Vec<u8>>,
    pub(super) volume_key: Option<Vec<u8>>,
    pub(super) backup: String,
    /// Names the lock file that the ticket's successive readers share.
    pub(super) lock: u128,
}

/// Omits the credentials and the keys.
impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("backup", &self.backup).finish_non_exhaustive()
    }
}

impl Ticket {
    /// Creates a ticket for a backup in `repository`, which was opened at `location`. The backup of an encrypted volume
    /// needs one of that volume's keys.
    pub async fn new(
        location: Location,
        repository: &Repository,
        backup: &Backup,
        volume_secret: Option<&Secret>,
    ) -> Result<Self, Error> {
        let volume_key = unlock(backup, volume_secret).await?;
        let Location { repo, s3_endpoint, variables, .. } = location.into_absolute()?;
        Ok(Self {
            repo,
            s3_endpoint,
            variables,
            repository_key: repository.unlocked.as_ref().map(|key| key.master().to_vec()),
            volume_key: volume_key.map(|key| key.expose().as_ref().to_vec()),
            backup: backup.id.clone(),
            lock: rand::random(),
        })
    }

    pub(super) fn connect(&self) -> Result<Repository, Error> {
        let location = Location {
            repo: self.repo.clone(),
            s3_endpoint: self.s3_endpoint.clone(),
            variables: self.variables.clone(),
            secret: None,
        };
        Ok(Repository {
            store: location.connect(false)?,
            name: location.repo,
            cipher: self.repository_key.as_deref().map(Cipher::new).unwrap_or_default(),
            unlocked: None,
        })
    }
}

async fn unlock(backup: &Backup, secret: Option<&Secret>) -> Result<Option<VolumeKey>, Error> {
    let source = &backup.manifest.source;
    let invalid = |message| Error::new(ErrorKind::Invalid, message);
    match (&source.keys, secret) {
        (None, None) => Ok(None),
        (Some(slots), Some(secret)) => {
            let key = VolumeKey::unlock(&source.volume, slots.clone(), secret).await;
            key.map(Some).map_err(|error| invalid(error.message))
        }
        (Some(_), None) => Err(invalid(format!("backup {} is of an encrypted volume", backup.id))
            .hint("give --volume-key-file or --volume-passphrase-file")),
        (None, Some(_)) => {
            Err(invalid(format!("backup {} is of an unencrypted volume", backup.id))
                .hint("omit the volume's key; --key-file opens an encrypted repository"))
        }
    }
}
