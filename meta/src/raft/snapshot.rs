//! Snapshots on disk: a RocksDB checkpoint in a directory of its own.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::{SnapshotMeta, store::Store};

const META_FILE: &str = "meta.json";

/// A snapshot directory. An obsolete snapshot is deleted when its last reference is dropped, so that
/// transfers in progress can finish.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    obsolete: AtomicBool,
}

/// The snapshot handle passed to openraft.
pub(crate) type SnapshotData = Arc<SnapshotDir>;

impl SnapshotDir {
    /// Wraps an existing directory, which is deleted on drop unless passed to [`Snapshots::keep`].
    pub(crate) fn temporary(path: PathBuf) -> SnapshotData {
        Arc::new(Self { path, obsolete: AtomicBool::new(true) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Name and size of each file in the checkpoint.
    pub(crate) fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            // Skip the `LOG` and `LOCK` files that RocksDB creates when it opens a checkpoint.
            if name != META_FILE && !name.starts_with("LO") {
                files.push((name, entry.metadata()?.len()));
            }
        }
        files.sort_unstable();
        Ok(files)
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Relaxed)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove old snapshot");
        }
    }
}

/// Reads a snapshot's last log id and membership.
pub(super) fn read_meta(path: &Path) -> io::Result<SnapshotMeta> {
    Ok(serde_json::from_slice(&fs::read(path.join(META_FILE))?)?)
}

pub(super) fn write_meta(path: &Path, meta: &SnapshotMeta) -> io::Result<()> {
    let mut file = fs::File::create(path.join(META_FILE))?;
    file.write_all(&serde_json::to_vec(meta)?)?;
    file.sync_all()?;
    fs::File::open(path)?.sync_all()
}

/// The directory that holds the snapshots of one node.
pub(crate) struct Snapshots {
    dir: PathBuf,
    next: u64,
    current: Option<(SnapshotMeta, SnapshotData)>,
}

impl Snapshots {
    /// Finds the newest complete snapshot and deletes everything else in the directory.
    pub(crate) fn open(store: &Store) -> io::Result<Self> {
        let dir = store.dir().join("snapshots");
        fs::create_dir_all(&dir)?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()) {
                Some(number) => numbers.push(number),
                None => fs::remove_dir_all(entry.path())?,
            }
        }
        numbers.sort_unstable();
        let mut snapshots = Self { dir, next: numbers.last().map_or(1, |n| n + 1), current: None };
        for number in numbers.into_iter().rev() {
            let path = snapshots.numbered(number);
            if snapshots.current.is_some() {
                fs::remove_dir_all(path)?;
                continue;
            }
            // Local recovery does not use snapshots, so one damaged by a power loss can be rebuilt on demand.
            let Ok(meta) = read_meta(&path) else {
                tracing::warn!(path = %path.display(), "removing a damaged snapshot");
                fs::remove_dir_all(path)?;
                continue;
            };
            let data = SnapshotDir { path, obsolete: AtomicBool::new(false) };
            snapshots.current = Some((meta, Arc::new(data)));
        }
        Ok(snapshots)
    }

    fn numbered(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:020}"))
    }

    pub(crate) fn current(&self) -> Option<&(SnapshotMeta, SnapshotData)> {
        self.current.as_ref()
    }

    /// Returns a temporary path for a new snapshot. Leftovers from a crash are deleted at the next start.
    pub(crate) fn building(&mut self) -> PathBuf {
        self.next += 1;
        self.dir.join(format!("building-{}", self.next))
    }

    /// Makes `data` the current snapshot, unless the current one is newer. A newer snapshot may have arrived
    /// from the leader while this one was being built.
    pub(crate) fn keep(
        &mut self,
        meta: &SnapshotMeta,
        data: &SnapshotData,
    ) -> io::Result<SnapshotData> {
        if let Some((known, current)) = &self.current
            && (current.path == data.path || known.last_log_id > meta.last_log_id)
        {
            return Ok(Arc::clone(current));
        }
        write_meta(&data.path, meta)?;
        self.next += 1;
        let path = self.numbered(self.next);
        fs::rename(&data.path, &path)?;
        data.obsolete.store(false, Ordering::Relaxed);
        fs::File::open(&self.dir)?.sync_all()?;
        let kept = Arc::new(SnapshotDir { path, obsolete: AtomicBool::new(false) });
        if let Some((_, old)) = self.current.replace((meta.clone(), Arc::clone(&kept))) {
            old.obsolete.store(true, Ordering::Relaxed);
        }
        Ok(kept)
    }
}
