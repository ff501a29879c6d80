//! The files in `keys`. Each holds a slot: the master key, encrypted for one secret.
//!
//! A slot can have several identical files, and no file is ever rewritten.

use std::{collections::BTreeSet, fmt};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::{KEYS, KEYS_MAX, Secret, SecretKind};
use crate::{
    CONCURRENCY, Error, ErrorKind,
    cipher::{self, Cipher},
    format,
    store::{BATCH_MAX, Store},
};

const SLOT_BYTES_MAX: u64 = 4096;
const LISTINGS_MAX: usize = 3;

mod encoded {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(
        from: D,
    ) -> Result<T, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
        T::try_from(bytes).map_err(|_| D::Error::custom("wrong length"))
    }
}

fn new_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The id of the slot in the file at `path`, or `None` for any other file.
pub(crate) fn id_at(path: &str) -> Option<&str> {
    let name = path.strip_prefix(KEYS)?.strip_prefix('/')?.strip_suffix(".json")?;
    name.split_once('.').filter(|(id, file)| is_id(id) && is_id(file)).map(|(id, _)| id)
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Details {
    pub(super) label: String,
    pub(super) created_ms: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub(crate) repository: String,
    pub(super) id: String,
    pub(crate) kind: SecretKind,
    #[serde(with = "encoded")]
    salt: [u8; 32],
    #[serde(with = "encoded")]
    master: Vec<u8>,
    /// Encrypted under the master key and bound to all other fields, so that any key's holder can check the slot.
    #[serde(with = "encoded")]
    details: Vec<u8>,
}

impl Slot {
    async fn new(repository: String, master: &[u8], secret: &Secret, label: &str) -> Self {
        let (id, kind, salt) = (new_id(), secret.kind, cipher::random());
        let mut slot = Self { repository, id, kind, salt, master: Vec::new(), details: Vec::new() };
        let key = secret.wrapping_key(salt).await;
        slot.master = cipher::encrypt(&key, &slot.header(), master.to_vec());
        let details = Details { label: label.to_owned(), created_ms: crate::now_ms() };
        slot.details = cipher::encrypt(master, &slot.fields(), format::json(&details));
        slot
    }

    fn header(&self) -> Vec<u8> {
        format::json(&(&self.repository, &self.id, self.kind))
    }

    fn fields(&self) -> Vec<u8> {
        [self.header().as_slice(), &self.salt, &self.master].concat()
    }

    fn new_path(&self) -> String {
        format!("{KEYS}/{}.{}.json", self.id, new_id())
    }

    /// Writes the slot to a new file, and returns its path.
    pub(crate) async fn write(&self, store: &Store) -> Result<String, Error> {
        let path = self.new_path();
        store.put(&path, format::json(self)).await?;
        Ok(path)
    }
}

/// The master key, and the slot that it came from.
pub(crate) struct Unlocked {
    master: Vec<u8>,
    pub(crate) slot: Slot,
}

/// Omits the master key.
impl fmt::Debug for Unlocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unlocked").field("key", &self.slot.id).finish_non_exhaustive()
    }
}

impl Unlocked {
    /// Generates the master key and the id of a new repository.
    pub(crate) async fn generate(secret: &Secret) -> Self {
        let master = cipher::random().to_vec();
        Self { slot: Slot::new(new_id(), &master, secret, "").await, master }
    }

    pub(crate) fn cipher(&self) -> Cipher {
        Cipher::new(&self.master)
    }

    pub(super) async fn new_slot(&self, secret: &Secret, label: &str) -> Slot {
        Slot::new(self.slot.repository.clone(), &self.master, secret, label).await
    }

    /// Gives the slot a file that no earlier listing contains. Returns `false` if the slot has been removed.
    pub(super) async fn renew(&self, store: &Store) -> Result<bool, Error> {
        let own = &self.slot;
        let written = match (own.write(store).await, store.directory()) {
            (Err(error), Some(directory)) if error.kind == ErrorKind::NoSpace => {
                let is_intact = |slot: &Slot| slot.id == own.id && self.details(slot).is_some();
                let Slots(files) = Slots::read(store).await?;
                let found = files.iter().find(|(_, slot)| slot.as_ref().is_some_and(is_intact));
                let Some((old, _)) = found else { return Ok(false) };
                let new = own.new_path();
                directory.rename(old, &new).await?;
                directory.sync(KEYS).await?;
                return store.exists(&new).await;
            }
            (result, _) => result?,
        };
        let exists =
            paths(store).await?.iter().any(|path| *path != written && id_at(path) == Some(&own.id));
        if !exists {
            store.delete(&[written]).await?;
        }
        Ok(exists)
    }

    /// Returns `None` unless the slot is authentic.
    pub(super) fn details(&self, slot: &Slot) -> Option<Details> {
        let details = cipher::decrypt(&self.master, &slot.fields(), slot.details.clone())?;
        serde_json::from_slice(&details).ok()
    }
}

pub(super) async fn paths(store: &Store) -> Result<Vec<String>, Error> {
    let paths = store.list(KEYS).await?.into_iter().map(|entry| entry.path);
    let paths: Vec<_> = paths.filter(|path| id_at(path).is_some()).collect();
    if paths.len() > BATCH_MAX {
        let message = format!("the repository has more than {BATCH_MAX} files in {KEYS}");
        return Err(Error::new(ErrorKind::Damaged, message));
    }
    Ok(paths)
}

/// Each file's path, and its slot unless it is malformed.
pub(crate) struct Slots(pub(crate) Vec<(String, Option<Slot>)>);

impl Slots {
    pub(crate) async fn read(store: &Store) -> Result<Self, Error> {
        let read = |path: String| async move {
            let stored = store.get(&path, SLOT_BYTES_MAX).await?;
            Ok::<_, Error>(stored.map(|stored| {
                let slot = serde_json::from_slice::<Slot>(&stored).ok();
                let slot = slot.filter(|s| id_at(&path) == Some(&s.id) && is_id(&s.repository));
                (path, slot)
            }))
        };
        let mut files = Vec::new();
        for _ in 0..LISTINGS_MAX {
            let reads = stream::iter(paths(store).await?).map(read).buffered(CONCURRENCY);
            files = reads.try_collect().await?;
            // A file that has disappeared may have been replaced by one that the listing lacks.
            if files.iter().all(Option::is_some) {
                break;
            }
        }
        Ok(Self(files.into_iter().flatten().collect()))
    }

    pub(crate) fn well_formed(&self) -> impl Iterator<Item = &Slot> {
        self.0.iter().filter_map(|(_, slot)| slot.as_ref())
    }

    /// There are several only while processes compete to create the repository, or if one of them was killed.
    pub(crate) fn repositories(&self) -> BTreeSet<&str> {
        self.well_formed().map(|slot| slot.repository.as_str()).collect()
    }

    pub(crate) async fn unlock(&self, repository: &str, secret: &Secret) -> Option<Unlocked> {
        let mut distinct = BTreeSet::new();
        let candidates: Vec<_> = self
            .well_formed()
            .filter(|slot| slot.repository == repository && slot.kind == secret.kind)
            .filter(|slot| distinct.insert(slot.fields()))
            // Bounds the work that a provider can cause. Concurrent additions can exceed KEYS_MAX.
            .take(2 * KEYS_MAX)
            .collect();
        for slot in candidates {
            let key = secret.wrapping_key(slot.salt).await;
            if let Some(master) = cipher::decrypt(&key, &slot.header(), slot.master.clone()) {
                return Some(Unlocked { master, slot: slot.clone() });
            }
        }
        None
    }
}
