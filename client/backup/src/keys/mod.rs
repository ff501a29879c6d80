//! Lists, adds and removes the keys of an encrypted repository. None of this takes a lock or touches a backup.

mod secret;
mod slot;

use std::collections::BTreeMap;

pub(crate) use tidewater_client::keys::slot::Unlocked;
use tidewater_client::keys::slot::{KEYS_MAX, Slot, check_label};
pub use tidewater_client::keys::{Key, SecretKind};

pub use self::secret::Secret;
pub(crate) use self::slot::{Slots, id_at, write as write_slot};
use crate::{Error, ErrorKind, Repository};

pub(crate) const KEYS: &str = "keys";

pub(crate) fn not_encrypted(name: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("repository {name} is not encrypted")).hint(
        "only a new repository can be encrypted; if this one was, its files have been replaced. \
         The backups of an encrypted volume need no key",
    )
}

impl Repository {
    fn unlocked(&self) -> Result<&Unlocked, Error> {
        self.unlocked.as_ref().ok_or_else(|| not_encrypted(&self.name))
    }

    /// Lists the keys, oldest first.
    pub async fn keys(&self) -> Result<Vec<Key>, Error> {
        let unlocked = self.unlocked()?;
        let mut keys = BTreeMap::new();
        for (path, slot) in Slots::read(&self.store).await?.0 {
            let key = unlocked.describe(id_at(&path).unwrap_or_default(), slot.as_ref());
            if key.kind.is_some() || !keys.contains_key(&key.id) {
                keys.insert(key.id.clone(), key);
            }
        }
        let mut keys: Vec<_> = keys.into_values().collect();
        keys.sort_by_key(|key| key.created_ms);
        Ok(keys)
    }

    /// The paths of the slots that are not authentic.
    pub(crate) async fn damaged_slots(&self) -> Result<Vec<String>, Error> {
        let Some(unlocked) = &self.unlocked else { return Ok(Vec::new()) };
        let Slots(mut files) = Slots::read(&self.store).await?;
        files.retain(|(_, slot)| slot.as_ref().is_none_or(|slot| !unlocked.is_authentic(slot)));
        Ok(files.into_iter().map(|(path, _)| path).collect())
    }

    async fn slot_of(&self, secret: &Secret) -> Result<Option<Slot>, Error> {
        let master_id = &self.unlocked()?.slot.master_id;
        let opened = Slots::read(&self.store).await?.unlock(master_id, secret).await;
        Ok(opened.map(|Unlocked { slot, .. }| slot))
    }

    /// The key that `secret` opens, if any.
    pub async fn key_of(&self, secret: &Secret) -> Result<Option<Key>, Error> {
        let unlocked = self.unlocked()?;
        Ok(self.slot_of(secret).await?.map(|slot| unlocked.describe(&slot.id, Some(&slot))))
    }

    /// Lets `secret` open the repository too.
    pub async fn add_key(&self, secret: &Secret, label: &str) -> Result<Key, Error> {
        let unlocked = self.unlocked()?;
        let name = &self.name;
        check_label(label).map_err(|message| Error::new(ErrorKind::Invalid, message))?;
        if self.keys().await?.len() >= KEYS_MAX {
            let message = format!("repository {name} has {KEYS_MAX} keys, which is the limit");
            return Err(Error::new(ErrorKind::Conflict, message)
                .hint("`tidewater backup key remove` removes a key"));
        }
        // With two keys, a secret would still work after the removal of one.
        if let Some(slot) = self.slot_of(secret).await? {
            let message =
                format!("the new {} is already key {} of repository {name}", slot.kind, slot.id);
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let slot = unlocked.new_slot(&secret.0, label).await;
        self.store.check_identity().await?;
        write_slot(&slot, &self.store).await?;
        Ok(unlocked.describe(&slot.id, Some(&slot)))
    }

    /// Removes any key but the current one.
    ///
    /// A removal lists the files, writes its own key to a new file, and then deletes only listed files. Of any concurrent
    /// removals, the last one to write therefore keeps its key.
    pub async fn remove_key(&self, id: &str) -> Result<(), Error> {
        let own = &self.unlocked()?.slot;
        let store = &self.store;
        let name = &self.name;
        let failed = |kind, cause: &str| {
            Error::new(kind, format!("cannot remove key {id:?} from repository {name}: {cause}"))
                .hint("`tidewater backup key list` shows the keys")
        };
        let has = |paths: &[String], id: &str| paths.iter().any(|path| id_at(path) == Some(id));
        if id == own.id {
            return Err(failed(ErrorKind::Conflict, "this command uses it")
                .hint("run the command with a key that will remain"));
        }
        let mut listed = slot::paths(store).await?;
        if !has(&listed, id) {
            return Err(failed(ErrorKind::NotFound, "it does not exist"));
        }
        if !slot::renew(self.unlocked()?, store).await? {
            return Err(failed(ErrorKind::Conflict, "this command's key has been removed"));
        }
        listed.retain(|path| id_at(path).is_some_and(|found| found == id || found == own.id));
        if has(&store.delete(&listed).await?, id) {
            return Err(failed(ErrorKind::Refused, "the server refuses to delete it")
                .hint("check the bucket's policy and retention period"));
        }
        if let Some(directory) = store.directory() {
            directory.sync(KEYS).await?;
        }
        if has(&slot::paths(store).await?, id) {
            return Err(failed(ErrorKind::Conflict, "a concurrent removal uses it"));
        }
        Ok(())
    }
}
