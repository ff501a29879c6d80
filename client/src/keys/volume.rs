//! Fetches and unlocks the slots of a volume.

use std::{fmt, path::PathBuf};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient, MetaCode, MetaError},
    reason::Reason,
    rpc::{self, keys_client::KeysClient},
};
use zeroize::Zeroizing;

use super::{
    aead::derive,
    backend::{Xts, from_json, json},
    directory,
    secret::Secret,
    slot::{Key, Slot, Unlocked},
};

const MASTER_BYTES: usize = 32;

/// Whether an [imported](crate::Cluster::import_volume_with) volume is encrypted.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Encryption {
    /// The volume is not encrypted.
    None,
    /// The data is encrypted with a new master key, which this secret opens.
    New(Secret),
    /// The data is already encrypted with the master key of these slots, as in a backup.
    Ciphertext(rpc::KeySlots),
}

impl Encryption {
    /// The slots of the new volume, and the access with which its data must be written.
    pub(crate) async fn prepare(self) -> (Option<rpc::KeySlots>, Access) {
        match self {
            Self::None => (None, Access::Plain),
            Self::Ciphertext(keys) => (Some(keys), Access::Ciphertext),
            Self::New(secret) => {
                let unlocked = Unlocked::generate(&secret).await;
                let master_id = unlocked.slot.master_id.clone();
                let slot = json(&unlocked.slot);
                let keys = rpc::KeySlots { master_id, slots: vec![slot] };
                (Some(keys), Access::Key(VolumeKey::of(&unlocked)))
            }
        }
    }
}

/// A volume's master key. Unlike a [`Secret`], it stays valid when the volume's keys change.
#[doc(hidden)]
#[derive(Clone)]
pub struct VolumeKey {
    id: String,
    master: Zeroizing<Vec<u8>>,
}

/// Omits the key.
impl fmt::Debug for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl VolumeKey {
    pub(crate) fn of(unlocked: &Unlocked) -> Self {
        Self { id: unlocked.slot.master_id.clone(), master: unlocked.master().to_vec().into() }
    }

    /// The key followed by its id, for the process that will resume an attachment.
    pub fn expose(&self) -> impl AsRef<[u8]> + use<> {
        Zeroizing::new([&self.master[..], self.id.as_bytes()].concat())
    }

    /// The inverse of [`expose`](Self::expose).
    pub fn from_exposed(bytes: Vec<u8>) -> Option<Self> {
        let bytes = Zeroizing::new(bytes);
        let (master, id) = bytes.split_at_checked(MASTER_BYTES)?;
        let id = str::from_utf8(id).ok().filter(|id| !id.is_empty())?.to_owned();
        cfg!(feature = "encryption").then(|| Self { id, master: master.to_vec().into() })
    }

    /// Opens the slots of the volume `name` that are stored outside a cluster, as in a backup.
    pub async fn unlock(
        name: &str,
        slots: rpc::KeySlots,
        secret: &Secret,
    ) -> Result<Self, MetaError> {
        let keys = rpc::VolumeKeys { keys: Some(slots), ..rpc::VolumeKeys::default() };
        Ok(Self::of(&Keyring::parse(name, keys).unlock(secret).await?))
    }

    /// Decrypts the sectors that the volume stores at `offset`.
    pub fn decrypt(&self, offset: u64, stored: &[u8]) -> Vec<u8> {
        self.cipher().decrypt(offset, stored)
    }

    fn cipher(&self) -> Xts {
        let key = |purpose| Zeroizing::new(derive(&self.master, &[], purpose));
        Xts::new(&key("volume data"), &key("volume tweak"))
    }
}

/// How a session treats encryption. The meta leader refuses an attachment whose access does not fit its volume.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    /// Only for a volume that is not encrypted.
    Plain,
    /// The stored bytes of any volume.
    Ciphertext,
    Key(VolumeKey),
    /// [`resolve`](Self::resolve) turns this into `Key`.
    Secret(Secret),
    /// [`resolve`](Self::resolve) turns this into `Key`, or into `Plain` if there is no file for the volume.
    Directory(PathBuf),
}

impl Access {
    /// Unlocks the volume. This precedes the attach, so that a wrong secret fences nobody.
    pub(crate) async fn resolve(
        self,
        meta: &MetaClient,
        timeouts: CallTimeouts,
        volume: &str,
    ) -> Result<Self, MetaError> {
        let secret = match self {
            Self::Plain | Self::Ciphertext | Self::Key(_) => return Ok(self),
            Self::Secret(secret) => secret,
            Self::Directory(path) => {
                let name = volume.to_owned();
                let found = tokio::task::spawn_blocking(move || directory::find(&path, &name));
                let found = found.await.unwrap_or_else(|error| Err(error.to_string()));
                match found.map_err(|message| refusal(Reason::WrongKey, message))? {
                    Some(secret) => secret,
                    None => return Ok(Self::Plain),
                }
            }
        };
        let unlocked = Keyring::fetch(meta, timeouts, volume).await?.unlock(&secret).await?;
        Ok(Self::Key(VolumeKey::of(&unlocked)))
    }

    pub(crate) fn master_id(&self) -> &str {
        if let Self::Key(key) = self { &key.id } else { "" }
    }

    pub(crate) fn cipher(&self) -> Option<Xts> {
        match self {
            Self::Plain | Self::Ciphertext => None,
            Self::Key(key) => Some(key.cipher()),
            Self::Secret(_) | Self::Directory(_) => unreachable!("the access has been resolved"),
        }
    }
}

/// An [`Invalid`](crate::MetaCode::Invalid) error that has a reason, as if the leader had sent it.
pub(crate) fn refusal(reason: Reason, message: String) -> MetaError {
    MetaError::new(MetaCode::Invalid, message).because(reason)
}

/// One generation of a volume's slots.
pub(crate) struct Keyring {
    name: String,
    volume: u64,
    generation: u64,
    master_id: String,
    /// Each stored text, with its slot unless it is malformed. A change keeps the texts that it does not concern.
    slots: Vec<(String, Option<Slot>)>,
}

impl Keyring {
    pub(crate) async fn fetch(
        meta: &MetaClient,
        timeouts: CallTimeouts,
        name: &str,
    ) -> Result<Self, MetaError> {
        let call = |channel| {
            let request = rpc::GetVolumeRequest { name: name.to_owned() };
            async move { KeysClient::new(channel).get_keys(request).await }
        };
        Ok(Self::parse(name, meta.call_service(timeouts, call).await?))
    }

    fn parse(name: &str, rpc::VolumeKeys { volume, generation, keys }: rpc::VolumeKeys) -> Self {
        let rpc::KeySlots { master_id, slots } = keys.unwrap_or_default();
        let parse = |text: String| {
            let slot = from_json(text.as_bytes());
            (text, slot)
        };
        let slots = slots.into_iter().map(parse).collect();
        Self { name: name.to_owned(), volume, generation, master_id, slots }
    }

    fn well_formed(&self) -> Vec<&Slot> {
        self.slots.iter().filter_map(|(_, slot)| slot.as_ref()).collect()
    }

    pub(crate) async fn unlock(&self, secret: &Secret) -> Result<Unlocked, MetaError> {
        let unlocked = Unlocked::find(self.well_formed(), &self.master_id, secret).await;
        unlocked.ok_or_else(|| {
            let kind = secret.kind();
            let name = &self.name;
            let message = if self.well_formed().iter().any(|slot| slot.kind == kind) {
                format!("wrong {kind} for volume {name:?}")
            } else {
                format!("none of the keys of volume {name:?} is a {kind}")
            };
            refusal(Reason::WrongKey, message)
        })
    }

    /// Describes the keys, oldest first. Only the master key decrypts their labels and times.
    pub(crate) fn describe(&self, unlocked: Option<&Unlocked>) -> Vec<Key> {
        let describe = |slot: &Slot| match unlocked {
            Some(unlocked) => unlocked.describe(&slot.id, Some(slot)),
            None => Key {
                id: slot.id.clone(),
                kind: Some(slot.kind),
                label: String::new(),
                created_ms: 0,
                is_current: false,
            },
        };
        self.well_formed().into_iter().map(describe).collect()
    }

    pub(crate) fn add(&mut self, slot: Slot) {
        self.slots.push((json(&slot), Some(slot)));
    }

    /// Returns whether the key existed.
    pub(crate) fn remove(&mut self, id: &str) -> bool {
        let count = self.slots.len();
        self.slots.retain(|(_, slot)| slot.as_ref().is_none_or(|slot| slot.id != id));
        self.slots.len() < count
    }

    /// The request that replaces the fetched generation with the present slots.
    pub(crate) fn into_request(self) -> rpc::VolumeKeys {
        let Self { volume, generation, master_id, slots, .. } = self;
        let slots = slots.into_iter().map(|(text, _)| text).collect();
        rpc::VolumeKeys { volume, generation, keys: Some(rpc::KeySlots { master_id, slots }) }
    }
}
