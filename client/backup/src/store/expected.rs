//! Detects that a location no longer has the repository that was opened there.

use std::sync::OnceLock;

use super::Store;
use crate::{Error, ErrorKind, format::CHUNK_BYTES, identity::id_path, marker, repository::MARKER};

/// What distinguishes the open repository from any other.
#[derive(Debug)]
pub(crate) struct Expected {
    name: String,
    /// The id of the master key, or `None` if there is no encryption. Unset while the repository is being opened.
    pub(crate) master_id: OnceLock<Option<String>>,
    /// One of the repository's ids, because the markers of all unencrypted repositories are equal.
    pub(crate) id: OnceLock<String>,
}

impl Expected {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), master_id: OnceLock::new(), id: OnceLock::new() }
    }

    pub(super) async fn check(&self, store: &Store) -> Result<(), Error> {
        let Some(master_id) = self.master_id.get() else { return Ok(()) };
        let Some(stored) = store.get(MARKER, CHUNK_BYTES).await? else {
            return Err(self.changed(ErrorKind::NotFound, "has vanished"));
        };
        let has_id = match (master_id, self.id.get()) {
            (None, Some(id)) => store.exists(&id_path(id)).await?,
            _ => true,
        };
        if has_id && marker::names(&stored, master_id.as_deref()) {
            return Ok(());
        }
        Err(self.changed(ErrorKind::Conflict, "has been replaced"))
    }

    fn changed(&self, kind: ErrorKind, change: &str) -> Error {
        Error::new(kind, format!("repository {} {change} since it was opened", self.name))
            .hint("check the mount or the server, and run the command again")
    }
}
