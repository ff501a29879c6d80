//! The disks of a run's servers, one for each.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use tidewater_launcher::Daemon;

use crate::disk::{Access, Class, Effect, FaultyDisk, Rule, places};

/// One fault-injecting disk per server.
pub(crate) struct Disks {
    directory: PathBuf,
    disks: BTreeMap<Daemon, FaultyDisk>,
}

impl Disks {
    /// Mounts a disk for each of `daemons` below a directory.
    pub(crate) fn mount(
        directory: &Path,
        daemons: impl IntoIterator<Item = Daemon>,
        seed: u64,
    ) -> io::Result<Self> {
        let mount = |(number, daemon): (u64, Daemon)| {
            Ok((daemon, FaultyDisk::mount_below(directory, daemon, seed ^ (number << 40))?))
        };
        let disks = (0..).zip(daemons).map(mount).collect::<io::Result<_>>()?;
        Ok(Self { directory: directory.to_path_buf(), disks })
    }

    /// Unmounts the disks and deletes their contents.
    pub(crate) fn remove(self) -> io::Result<()> {
        let Self { directory, disks } = self;
        let daemons: Vec<Daemon> = disks.into_keys().collect();
        daemons
            .into_iter()
            .flat_map(|daemon| places(&directory, daemon))
            .try_for_each(fs::remove_dir_all)
    }

    /// Where the data of each server is.
    pub(crate) fn directories(&self) -> BTreeMap<Daemon, PathBuf> {
        self.disks.iter().map(|(daemon, disk)| (*daemon, disk.path().to_path_buf())).collect()
    }

    /// Makes every chunkserver disk ignore the syncs of its store, so that a power cut rolls it back to one
    /// instant. A server would detect the loss if only its journal were cut short, and meta would refuse it
    /// if its list of runs were rolled back too.
    pub(crate) fn lie(&self) {
        let lie = |class| Rule {
            access: Access::Sync,
            class: Some(class),
            effect: Effect::Lie,
            one_in: 1,
        };
        let is_chunkserver = |daemon: &Daemon| matches!(daemon, Daemon::Chunkserver(_));
        for (_, disk) in self.disks.iter().filter(|(daemon, _)| is_chunkserver(daemon)) {
            for class in [Class::Journal, Class::Slots, Class::Catalog] {
                disk.add(lie(class));
            }
        }
    }

    pub(crate) fn of(&self, daemon: Daemon) -> Option<&FaultyDisk> {
        self.disks.get(&daemon)
    }
}
