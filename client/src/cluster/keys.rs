//! Changes the keys of encrypted volumes.

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    rpc,
};

use super::{Cluster, error::Error, volume_ref::VolumeRef};
use crate::keys::{
    Access, Key, Keyring, Secret, VolumeKey, refusal,
    slot::{KEYS_MAX, Unlocked, check_label},
};

/// Attempts of a change that competes with other changes.
const ATTEMPTS_MAX: u32 = 16;

super::service_calls! {
    keys_client::KeysClient:
    /// Returns the key slots of an encrypted volume, which a backup must store.
    get_keys(GetVolumeRequest) -> VolumeKeys;
}

impl Cluster {
    /// Fails if opening `volume` with this [key directory](crate::Open::key_directory) would fail for its key.
    pub(crate) async fn check_key_directory(
        &self,
        volume: &str,
        directory: &std::path::Path,
    ) -> Result<(), MetaError> {
        let access = Access::Directory(directory.to_path_buf());
        let access = access.resolve(&self.meta, self.timeouts, volume).await?;
        let row = self.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?;
        if row.master_id == access.master_id() {
            return Ok(());
        }
        let directory = directory.display();
        let message = format!("volume {volume:?} is encrypted, but {directory} has no key for it");
        Err(refusal(Reason::KeyRequired, message))
    }
}

impl VolumeRef {
    async fn keyring(&self) -> Result<Keyring, MetaError> {
        Keyring::fetch(&self.cluster.meta, self.cluster.timeouts, self.name()).await
    }

    /// Returns the master key, for [`Open::unlocked`](crate::Open::unlocked).
    #[doc(hidden)]
    pub async fn unlock(&self, secret: &Secret) -> Result<VolumeKey, MetaError> {
        Ok(VolumeKey::of(&self.keyring().await?.unlock(secret).await?))
    }

    /// Lists the keys of an encrypted volume, oldest first. Their labels and times need a `secret`.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not encrypted, or the secret is wrong.
    pub async fn keys(&self, secret: Option<&Secret>) -> Result<Vec<Key>, Error> {
        let keyring = self.keyring().await?;
        let unlocked = match secret {
            Some(secret) => Some(keyring.unlock(secret).await?),
            None => None,
        };
        Ok(keyring.describe(unlocked.as_ref()))
    }

    /// Lets `new` open the volume and its snapshots too. The volume may be attached, and no data is rewritten.
    ///
    /// # Errors
    ///
    /// Fails if `secret` is wrong, `new` is already a key, or the volume has 32 keys or is a standby.
    pub async fn add_key(&self, secret: &Secret, new: &Secret, label: &str) -> Result<Key, Error> {
        check_label(label).map_err(|message| MetaError::new(MetaCode::Invalid, message))?;
        let name = self.name();
        let mut added = None::<Key>;
        let mut attempts = 0;
        loop {
            let mut keyring = self.keyring().await?;
            let unlocked = keyring.unlock(secret).await?;
            // Refuse a duplicate: a secret in two key slots would still work after one of the slots is removed.
            if let Ok(Unlocked { slot, .. }) = keyring.unlock(new).await {
                let message =
                    format!("the new {} is already key {} of volume {name:?}", slot.kind, slot.id);
                // An unanswered attempt may have succeeded.
                let added = added.filter(|key| key.id == slot.id);
                return Ok(added.ok_or_else(|| MetaError::new(MetaCode::Conflict, message))?);
            }
            if keyring.describe(None).len() >= KEYS_MAX {
                let message = format!("volume {name:?} has {KEYS_MAX} keys, which is the limit");
                return Err(MetaError::new(MetaCode::Conflict, message).into());
            }
            let slot = unlocked.new_slot(new, label).await;
            let key = added.insert(unlocked.describe(&slot.id, Some(&slot)));
            keyring.add(slot);
            if self.commit(keyring, &mut attempts).await? {
                return Ok(key.clone());
            }
        }
    }

    /// Removes the key `id`, which must not be that of `secret`. A working key therefore always remains.
    ///
    /// Open handles keep working, and existing clones and backups keep their own copy of the key.
    ///
    /// # Errors
    ///
    /// Fails if `secret` is wrong or is that key, the key does not exist, or the volume is a standby.
    pub async fn remove_key(&self, secret: &Secret, id: &str) -> Result<(), Error> {
        let failed = |code, cause: &str| {
            let name = self.name();
            MetaError::new(code, format!("cannot remove key {id:?} from volume {name:?}: {cause}"))
        };
        let mut attempts = 0;
        loop {
            let mut keyring = self.keyring().await?;
            if keyring.unlock(secret).await?.slot.id == id {
                let cause = "a removal must be made with another key, which will remain";
                return Err(failed(MetaCode::Conflict, cause).into());
            }
            let existed = keyring.remove(id);
            if !existed && attempts == 0 {
                return Err(failed(MetaCode::NotFound, "it does not exist").into());
            }
            if !existed || self.commit(keyring, &mut attempts).await? {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the slots have changed since they were fetched, and the caller should start again.
    async fn commit(&self, keyring: Keyring, attempts: &mut u32) -> Result<bool, MetaError> {
        *attempts += 1;
        let sent =
            self.cluster.call_service(keyring.into_request(), |channel, request| async move {
                rpc::keys_client::KeysClient::new(channel).set_keys(request).await
            });
        match sent.await {
            Err(error) if error.reason == Reason::KeysChanged && *attempts < ATTEMPTS_MAX => {
                Ok(false)
            }
            Err(error) => Err(error),
            Ok(_) => Ok(true),
        }
    }
}
