//! The files in `keys`. Each holds a slot: the master key, encrypted for one secret.
//!
//! A slot can have several identical files, and no file is ever rewritten.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::keys::slot::{Slot, Unlocked, new_id};

use super::{KEYS, Secret};
use crate::{
    CONCURRENCY, Error, ErrorKind, format,
    store::{BATCH_MAX, Store},
};

const SLOT_BYTES_MAX: u64 = 4096;
const LISTINGS_MAX: usize = 3;

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The id of the slot in the file at `path`, or `None` for any other file.
pub(crate) fn id_at(path: &str) -> Option<&str> {
    let name = path.strip_prefix(KEYS)?.strip_prefix('/')?.strip_suffix(".json")?;
    name.split_once('.').filter(|(id, file)| is_id(id) && is_id(file)).map(|(id, _)| id)
}

fn new_path(slot: &Slot) -> String {
    format!("{KEYS}/{}.{}.json", slot.id, new_id())
}

/// Writes a slot to a new file, and returns its path.
pub(crate) async fn write(slot: &Slot, store: &Store) -> Result<String, Error> {
    let path = new_path(slot);
    store.put(&path, format::json(slot)).await?;
    Ok(path)
}

/// Gives the unlocked slot a file that no earlier listing contains. Returns `false` if the slot has been removed.
pub(super) async fn renew(unlocked: &Unlocked, store: &Store) -> Result<bool, Error> {
    let own = &unlocked.slot;
    let written = match (write(own, store).await, store.directory()) {
        (Err(error), Some(directory)) if error.kind == ErrorKind::NoSpace => {
            let is_intact = |slot: &Slot| slot.id == own.id && unlocked.is_authentic(slot);
            let Slots(files) = Slots::read(store).await?;
            let found = files.iter().find(|(_, slot)| slot.as_ref().is_some_and(is_intact));
            let Some((old, _)) = found else { return Ok(false) };
            let new = new_path(own);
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
                let slot = slot.filter(|s| id_at(&path) == Some(&s.id) && is_id(&s.master_id));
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
        self.well_formed().map(|slot| slot.master_id.as_str()).collect()
    }

    pub(crate) async fn unlock(&self, repository: &str, secret: &Secret) -> Option<Unlocked> {
        Unlocked::find(self.well_formed().collect(), repository, &secret.0).await
    }
}
