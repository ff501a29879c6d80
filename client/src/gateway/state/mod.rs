//! The state directory: one [`ExportRecord`] per export, in a file that outlives the gateway.
//!
//! The exports record their attachments here, and admission records the clients. From feature level 6, the replicated
//! state has a mark for each client too.

mod client_id;
mod mark;
mod record;
mod sync;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use tidewater_proto::{
    atomic_file::{self, Options},
    checksum,
};

use self::sync::Backlog;
pub(crate) use self::{
    client_id::ClientId,
    mark::Aliases,
    record::{ConnectionKind, ContentVersion, Departure, ExportRecord, Staleness},
};
use crate::session::boot_id;

#[derive(Debug, Default)]
pub(crate) struct StateStore {
    directory: Option<PathBuf>,
    endpoints: Vec<String>,
    backlog: Backlog,
    records: RefCell<BTreeMap<String, ExportRecord>>,
    connections: Cell<u64>,
    /// Whether the last save has failed, which is logged once.
    is_failing: Cell<bool>,
}

impl StateStore {
    pub(crate) fn new(directory: Option<PathBuf>, endpoints: Vec<String>) -> Self {
        Self { directory, endpoints, ..Self::default() }
    }

    /// Whether clients are meant to outlive a restart of the gateway. This is true even if their records cannot be saved: a
    /// volume that stays attached only needs an administrator, but a released volume may change without its client's knowledge.
    pub(crate) fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    fn path(&self, export: &str) -> Option<PathBuf> {
        let name = format!("{:016x}.json", checksum::sum(export.as_bytes()));
        Some(self.directory.as_ref()?.join(name))
    }

    fn load(&self, export: &str) -> Option<ExportRecord> {
        let (boot, mut record) = parse(&self.path(export)?)?;
        if boot != boot_id() {
            // Only a remote client survives a reboot of this machine.
            record.prune(|client| !matches!(client, ClientId::Host(_)));
        }
        Some(record)
    }

    /// The exports that an earlier run left attached for a recorded client. Without such a record, the
    /// gateway could not tell when to release the volume.
    pub(crate) fn left_attached(&self) -> BTreeSet<String> {
        self.saved_records()
            .filter(|record| record.is_held && record.has_clients())
            .map(|record| record.export)
            .collect()
    }

    fn saved_records(&self) -> impl Iterator<Item = ExportRecord> {
        let files = self.directory.iter().flat_map(fs::read_dir).flatten().flatten();
        // A kill during a save may leave a temporary file with a complete record.
        let is_record = |path: &PathBuf| path.extension().is_some_and(|end| end == "json");
        files.map(|file| file.path()).filter(is_record).filter_map(|path| Some(parse(&path)?.1))
    }

    /// Forgets the clients that have exited.
    fn prune_all(&self) {
        for (export, record) in self.records.borrow_mut().iter_mut() {
            record.prune(ClientId::has_exited);
            if std::mem::take(&mut record.needs_sync) {
                self.backlog.add(export);
            }
        }
    }

    pub(crate) fn read<T>(&self, export: &str, read: impl FnOnce(&ExportRecord) -> T) -> T {
        self.with_record(export, |record| read(record))
    }

    fn with_record<T>(&self, export: &str, apply: impl FnOnce(&mut ExportRecord) -> T) -> T {
        let mut records = self.records.borrow_mut();
        let mut record = records.remove(export).or_else(|| self.load(export)).unwrap_or_default();
        record.prune(ClientId::has_exited);
        let result = apply(&mut record);
        if std::mem::take(&mut record.needs_sync) {
            self.backlog.add(export);
        }
        // Clients choose the names, so caching empty records would take unbounded memory.
        if !record.is_empty() {
            records.insert(export.to_owned(), record);
        }
        result
    }

    /// Changes a record and saves it. A failure to save is logged, and the gateway continues.
    pub(crate) fn update<T>(&self, export: &str, change: impl FnOnce(&mut ExportRecord) -> T) -> T {
        self.with_record(export, |record| {
            let result = change(record);
            export.clone_into(&mut record.export);
            let saved = self.path(export).map_or(Ok(()), |path| save(&path, record));
            let was_failing = self.is_failing.replace(saved.is_err());
            if let Err(error) = saved
                && !was_failing
            {
                let directory = self.directory.as_ref().and_then(|path| path.to_str());
                tracing::error!(directory, %error, "cannot record the clients; a restart would forget them");
            }
            result
        })
    }

    /// Returns an id for [`ExportRecord::connect`].
    pub(crate) fn next_connection_id(&self) -> u64 {
        self.connections.replace(self.connections.get() + 1)
    }
}

fn new_mark_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// Reads a record, and the id of the boot in which it was saved.
fn parse(path: &Path) -> Option<(Option<String>, ExportRecord)> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn save(path: &Path, record: &ExportRecord) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path).to_path_buf();
    if !record.is_needed() {
        drop((fs::remove_file(path), fs::remove_dir(directory)));
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let json = serde_json::to_vec(&(boot_id(), record))?;
    atomic_file::replace(path, json, Options { sync: false, ..Options::default() })?;
    let path = path.to_path_buf();
    // A remote client outlives a power failure of this machine. The event loop must not wait for the disk.
    let sync = move || [path, directory].map(|path| File::open(path).and_then(|f| f.sync_all()));
    drop(tokio::task::spawn_blocking(sync));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_temporary_file_is_not_a_saved_record() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::new(Some(directory.path().to_owned()), Vec::new());
        let path = store.path("db").unwrap();
        let json = serde_json::to_vec(&(boot_id(), ExportRecord::default())).unwrap();
        fs::write(&path, &json).unwrap();
        fs::write(path.with_added_extension("new"), &json).unwrap();

        assert_eq!(store.saved_records().count(), 1);
    }
}
