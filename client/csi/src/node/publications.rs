//! Records which volume is published at each target path, and for which pod. The next plugin continues from these files,
//! so they may only gain fields.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};
use tidewater_mount::is_mount_point;
use xxhash_rust::xxh3::xxh3_128;

use super::{programs::Programs, workload::PodName};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Publication {
    pub(super) volume: String,
    pub(super) target: PathBuf,
    pub(super) pod: Option<PodName>,
}

pub(super) struct Publications {
    directory: PathBuf,
    table: Mutex<Table>,
}

struct Table {
    by_target: BTreeMap<PathBuf, Publication>,
    programs: Programs,
}

impl Table {
    fn follow_pods(&mut self) {
        self.programs.set(self.by_target.values().filter_map(|found| found.pod.as_ref()));
    }
}

impl Publications {
    /// Loads the records whose targets are still mounted, and deletes the others.
    pub(super) fn open(directory: PathBuf, programs: Programs) -> anyhow::Result<Self> {
        fs::create_dir_all(&directory)?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        let mut table = Table { by_target: BTreeMap::new(), programs };
        for file in fs::read_dir(&directory)? {
            let path = file?.path();
            match serde_json::from_slice::<Publication>(&fs::read(&path)?) {
                Ok(found) if is_mount_point(&found.target)? => {
                    table.by_target.insert(found.target.clone(), found);
                }
                _ => fs::remove_file(path)?,
            }
        }
        table.follow_pods();
        Ok(Self { directory, table: Mutex::new(table) })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self, target: &Path) -> PathBuf {
        self.directory.join(format!("{:032x}", xxh3_128(target.as_os_str().as_encoded_bytes())))
    }

    /// Records a publication before its target is mounted, so a torn file belongs to no mount.
    pub(super) fn add(&self, publication: &Publication) -> io::Result<()> {
        let mut table = self.table();
        if table.by_target.get(&publication.target) != Some(publication) {
            fs::write(self.file(&publication.target), serde_json::to_vec(publication)?)?;
            table.by_target.insert(publication.target.clone(), publication.clone());
            table.follow_pods();
        }
        Ok(())
    }

    pub(super) fn remove(&self, target: &Path) {
        let mut table = self.table();
        drop(fs::remove_file(self.file(target)));
        table.by_target.remove(target);
        table.follow_pods();
    }

    pub(super) fn all(&self) -> Vec<Publication> {
        self.table().by_target.values().cloned().collect()
    }

    pub(super) fn volume_at(&self, target: &Path) -> Option<String> {
        self.table().by_target.get(target).map(|found| found.volume.clone())
    }

    /// The paths at which `volume` is published. The kubelet unmounts those of orphaned pods without a call.
    pub(super) fn targets_of(&self, volume: &str) -> Vec<PathBuf> {
        let table = self.table();
        let own = table.by_target.values().filter(|found| found.volume == volume);
        own.map(|found| found.target.clone())
            .filter(|path| is_mount_point(path).unwrap_or(true))
            .collect()
    }
}
