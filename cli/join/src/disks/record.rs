//! The file `disks.json`, with which a repeated command recognises its own disks. It stores no device names, because
//! those change at a reboot.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tidewater_base::failure::Failure;
use uuid::Uuid;

use crate::files::{self, PUBLIC};

/// A file system that a command has created, or was about to create.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct FileSystem {
    pub(super) uuid: Uuid,
    pub(super) mount_point: PathBuf,
    /// The disk's model and serial number, for messages.
    pub(super) disk: String,
    pub(super) size_bytes: u64,
    /// Set once `mkfs` has finished, and before the first mount.
    pub(super) is_formatted: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Record {
    #[serde(skip)]
    path: PathBuf,
    pub(super) file_systems: Vec<FileSystem>,
    /// The device directories that have been created. If one is missing, its disk is not mounted.
    pub(super) directories: Vec<PathBuf>,
}

impl Record {
    pub(super) fn load(config: &Path) -> Result<Self, Failure> {
        let path = config.join("disks.json");
        let stored = match files::read(&path)? {
            Some(text) => {
                serde_json::from_str(&text).map_err(|error| files::failed("read", &path, error))?
            }
            None => Self::default(),
        };
        Ok(Self { path, ..stored })
    }

    pub(super) fn store(&self) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(self).map_err(anyhow::Error::from)?;
        files::write(&self.path, &text, PUBLIC, None)
    }

    /// Adds or replaces an entry, durably.
    pub(super) fn put(&mut self, file_system: &FileSystem) -> Result<(), Failure> {
        self.file_systems.retain(|old| old.uuid != file_system.uuid);
        self.file_systems.push(file_system.clone());
        self.store()
    }

    /// The file system that holds `directory`.
    pub(super) fn under(&self, directory: &Path) -> Option<&FileSystem> {
        self.file_systems.iter().find(|found| directory.starts_with(&found.mount_point))
    }
}
