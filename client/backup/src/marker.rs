//! Recognises, unlocks and creates repositories. docs/internals/backup.md explains concurrent creation.
//!
//! Only the caller's secret decides whether files are encrypted. The marker is not authenticated, and must merely agree.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Secret,
    format::{self, CHUNK_BYTES, VERSION},
    keys::{KEYS, Slots, Unlocked, not_encrypted, write_slot},
    repository::{MANIFESTS, MARKER, damaged},
    store::Store,
};

/// Earlier releases refuse this format before they read or write any other file.
const ENCRYPTED: u32 = 2;
const ATTEMPTS_MAX: u32 = 12;
/// The random wait between attempts is at most this long, times the number of attempts so far.
const BACKOFF: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u32,
    /// Selects the slots of an encrypted repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

impl Marker {
    fn text(id: Option<&str>) -> String {
        let format = if id.is_some() { ENCRYPTED } else { VERSION };
        let stored = format::json(&Self { format, id: id.map(str::to_owned) });
        String::from_utf8_lossy(&stored).into_owned()
    }
}

/// Whether the `stored` marker selects the master key `id`, or no encryption for `None`.
pub(crate) fn names(stored: &[u8], id: Option<&str>) -> bool {
    serde_json::from_slice::<Marker>(stored).is_ok_and(|marker| marker.id.as_deref() == id)
}

/// A process that opens a repository.
pub(crate) struct Opener<'a> {
    pub(crate) store: &'a Store,
    pub(crate) name: &'a str,
    pub(crate) secret: Option<&'a Secret>,
}

impl Opener<'_> {
    /// Returns the master key if there is a secret. Writes only if `create` is set and the marker is missing.
    pub(crate) async fn open(&self, create: bool) -> Result<Option<Unlocked>, Error> {
        let store = self.store;
        let name = self.name;
        for attempt in 1..=ATTEMPTS_MAX {
            if let Some(stored) = store.get(MARKER, CHUNK_BYTES).await? {
                return self.existing(serde_json::from_slice(&stored).ok()).await;
            }
            let slots = Slots::read(store).await?;
            match self.secret {
                Some(secret) if create => {
                    if let Some(unlocked) = self.create_encrypted(secret, &slots).await? {
                        return Ok(Some(unlocked));
                    }
                }
                _ if !slots.0.is_empty() => return Err(self.damaged_marker("missing", &slots)),
                None if create => return self.create_plain().await.map(|()| None),
                _ => {
                    let message = format!("{name} is not a backup repository: it has no {MARKER}");
                    return Err(Error::new(ErrorKind::NotFound, message));
                }
            }
            tokio::time::sleep((BACKOFF * attempt).mul_f64(rand::random())).await;
        }
        Err(self.damaged_marker("missing", &Slots::read(store).await?))
    }

    async fn existing(&self, marker: Option<Marker>) -> Result<Option<Unlocked>, Error> {
        let store = self.store;
        let name = self.name;
        match (marker, self.secret) {
            (Some(Marker { format: VERSION, id: None }), None) => Ok(None),
            (Some(Marker { format: VERSION, id: None }), Some(_)) => {
                let slots = Slots::read(store).await?;
                if slots.0.is_empty() {
                    return Err(not_encrypted(name));
                }
                Err(self.damaged_marker("that of an unencrypted repository", &slots))
            }
            (Some(Marker { format: ENCRYPTED, id: Some(id) }), Some(secret)) => {
                self.unlock(&id, secret, &Slots::read(store).await?).await.map(Some)
            }
            (Some(Marker { format: ENCRYPTED, id: Some(_) }), None) => {
                Err(Error::new(ErrorKind::Invalid, format!("repository {name} is encrypted"))
                    .hint("use --key-file, --passphrase-file or TIDEWATER_BACKUP_PASSPHRASE"))
            }
            (Some(Marker { format, .. }), _) if ![VERSION, ENCRYPTED].contains(&format) => {
                let message = format!(
                    "repository {name} has format {format}, and this release reads {VERSION} and {ENCRYPTED}"
                );
                Err(Error::new(ErrorKind::Conflict, message).hint("use a newer release"))
            }
            _ => Err(self.damaged_marker("corrupt", &Slots::read(store).await?)),
        }
    }

    async fn unlock(&self, id: &str, secret: &Secret, slots: &Slots) -> Result<Unlocked, Error> {
        if let Some(unlocked) = slots.unlock(id, secret).await {
            return Ok(unlocked);
        }
        let name = self.name;
        let kind = secret.0.kind();
        if slots.well_formed().next().is_none() {
            return Err(self.no_keys());
        }
        if !slots.repositories().contains(id) {
            return Err(self.damaged_marker("not from the same repository as the keys", slots));
        }
        let hint = match slots.0.iter().find(|(_, slot)| slot.is_none()) {
            Some((path, _)) => format!("{path} is corrupt, and may have been this key"),
            None if slots.well_formed().all(|slot| slot.kind != kind) => {
                format!("none of the repository's keys is a {kind}")
            }
            None => format!("if the {kind} is correct, its file in {KEYS}/ was removed or changed"),
        };
        let message = format!("wrong {kind} for repository {name}");
        Err(Error::new(ErrorKind::Invalid, message).hint(hint))
    }

    async fn create_plain(&self) -> Result<(), Error> {
        self.store.put(MARKER, Marker::text(None).into_bytes()).await?;
        // A process that creates an encrypted repository here either sees the marker, or has written its slot by now.
        let slots = Slots::read(self.store).await?;
        if slots.0.is_empty() {
            return Ok(());
        }
        Err(self.damaged_marker("also being written by a command with a key", &slots))
    }

    /// Proposes the master key in `slots`, or a new one if there is none. Returns `None` if another process interfered.
    async fn create_encrypted(
        &self,
        secret: &Secret,
        slots: &Slots,
    ) -> Result<Option<Unlocked>, Error> {
        let store = self.store;
        let unlocked = match Vec::from_iter(slots.repositories())[..] {
            [] if store.list(MANIFESTS).await?.is_empty() => Unlocked::generate(&secret.0).await,
            [] if !store.exists(MARKER).await? => return Err(self.no_keys()),
            [id] => self.unlock(id, secret, slots).await?,
            _ => return Ok(None),
        };
        let id = unlocked.slot.master_id.as_str();
        let path = write_slot(&unlocked.slot, store).await?;
        // Of two processes with different master keys, at least one sees the other's file.
        let is_unopposed = Slots::read(store).await?.repositories().into_iter().eq([id]);
        if !is_unopposed || store.exists(MARKER).await? {
            store.delete(&[path]).await?;
            return Ok(None);
        }
        store.put(MARKER, Marker::text(Some(id)).into_bytes()).await?;
        Ok(Some(unlocked))
    }

    fn no_keys(&self) -> Error {
        let message = format!("repository {} has no intact file in {KEYS}/", self.name);
        Error::new(ErrorKind::Damaged, message)
            .hint("restore that directory from a copy: encrypted backups are unreadable without it")
    }

    fn damaged_marker(&self, problem: &str, slots: &Slots) -> Error {
        let texts: Vec<_> = slots.repositories().into_iter().map(Some).map(Marker::text).collect();
        let hint = if slots.0.is_empty() {
            let text = Marker::text(None);
            format!("if {} is a backup repository, the file must contain {text}", self.name)
        } else if texts.is_empty() {
            return self.no_keys();
        } else {
            format!("{} is encrypted, and the file must contain {}", self.name, texts.join(" or "))
        };
        damaged(MARKER, problem).hint(hint)
    }
}
