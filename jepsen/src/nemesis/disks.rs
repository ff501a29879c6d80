//! The disks of a run's servers, one for each.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use tidewater_cli::cluster::Seat;

use crate::disk::{Access, Class, Effect, FaultyDisk, Rule, places};

/// One fault-injecting disk per server.
pub(crate) struct Disks {
    folder: PathBuf,
    disks: BTreeMap<Seat, FaultyDisk>,
}

impl Disks {
    /// Mounts a disk for each of `seats` below a directory.
    pub(crate) fn mount(
        folder: &Path,
        seats: impl IntoIterator<Item = Seat>,
        seed: u64,
    ) -> io::Result<Self> {
        let mount = |(number, seat): (u64, Seat)| {
            Ok((seat, FaultyDisk::mount_below(folder, seat, seed ^ (number << 40))?))
        };
        let disks = (0..).zip(seats).map(mount).collect::<io::Result<_>>()?;
        Ok(Self { folder: folder.to_path_buf(), disks })
    }

    /// Unmounts the disks and deletes their contents.
    pub(crate) fn remove(self) -> io::Result<()> {
        let Self { folder, disks } = self;
        let seats: Vec<Seat> = disks.into_keys().collect();
        seats.into_iter().flat_map(|seat| places(&folder, seat)).try_for_each(fs::remove_dir_all)
    }

    /// Where the data of each server is.
    pub(crate) fn folders(&self) -> BTreeMap<Seat, PathBuf> {
        self.disks.iter().map(|(seat, disk)| (*seat, disk.path().to_path_buf())).collect()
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
        let is_chunkserver = |seat: &Seat| matches!(seat, Seat::Chunkserver(_));
        for (_, disk) in self.disks.iter().filter(|(seat, _)| is_chunkserver(seat)) {
            for class in [Class::Journal, Class::Slots, Class::Catalog] {
                disk.add(lie(class));
            }
        }
    }

    pub(crate) fn of(&self, seat: Seat) -> Option<&FaultyDisk> {
        self.disks.get(&seat)
    }
}
