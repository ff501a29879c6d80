//! A repository's id, which distinguishes it from a later repository at the same location.
//!
//! Each id is an empty file, because earlier releases reject an id in the marker. Processes that give a repository its
//! first id at the same time leave several, all of which are valid.

use crate::{
    Error, Repository,
    repository::manifest_path,
    store::{Directory, file_name},
};

const IDS: &str = "ids";

pub(crate) fn id_path(id: &str) -> String {
    format!("{IDS}/{id}")
}

impl Repository {
    pub(crate) async fn ids(&self) -> Result<Vec<String>, Error> {
        let files = self.store.list(IDS).await?;
        let files = files.iter().filter(|file| Directory::temporary_for(&file.path).is_none());
        let ids = files.map(|file| file_name(&file.path).to_owned());
        Ok(ids.filter(|id| is_id(id)).collect())
    }

    /// Returns the repository's id, which it first creates if necessary, or `None` if this is another repository than
    /// the `known` one. Each pair has an id that the repository had, and a backup that was stored in it then.
    pub async fn identify(&self, known: &[(String, String)]) -> Result<Option<String>, Error> {
        let mut ids = self.ids().await?;
        for (id, backup) in known {
            if ids.contains(id) {
                continue;
            }
            // A backup's id contains a hash of its manifest, so it identifies a repository that has lost its own.
            if !is_id(id) || !self.has_backup(backup).await? {
                return Ok(None);
            }
            ids.push(self.add_id(id.clone()).await?);
        }
        let id = match ids.into_iter().min() {
            Some(id) => id,
            None => self.add_id(format!("{:032x}", rand::random::<u128>())).await?,
        };
        self.store.expected.id.get_or_init(|| id.clone());
        Ok(Some(id))
    }

    /// Whether the repository contains backup `id`. This checks only that its manifest exists.
    pub async fn has_backup(&self, id: &str) -> Result<bool, Error> {
        Ok(crate::format::is_id(id) && self.store.exists(&manifest_path(id)).await?)
    }

    async fn add_id(&self, id: String) -> Result<String, Error> {
        self.store.put(&id_path(&id), Vec::new()).await.map(|()| id)
    }
}

fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
