//! Disk fault injection for unmodified programs: a FUSE file system that forwards to a backing directory and
//! tracks unsynced changes.
//!
//! | module | purpose |
//! | --- | --- |
//! | `fuse` | kernel request handlers |
//! | `state`, `tree` | operations on the backing files |
//! | `unsynced`, `namespace` | data and directory changes that a power cut may undo |
//! | [`rule`](Rule) | fault rules |
//! | `deferred` | delayed replies |
//! | `corruption` | bit flips in stored data |
//!
//! Files bypass the page cache. Only `O_DSYNC`, fsync, fdatasync and directory fsync make changes durable. A
//! file's data, length and names persist independently; name changes persist in order, as on a journaling
//! file system.
//!
//! To cut the power, call [`FaultyDisk::freeze`], send SIGKILL, call [`FaultyDisk::let_go`], and call
//! [`FaultyDisk::cut`] once the processes have exited. This also tears in-flight writes.
//!
//! The process that serves a disk deadlocks if it waits for one of its own held replies.

mod class;
mod corruption;
mod deferred;
mod fuse;
mod namespace;
mod rule;
mod state;
mod tree;
mod unsynced;

use std::{
    fmt::Display,
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use fuser::{BackgroundSession, Config, MountOption};
use rustix::{
    io::Errno,
    mount::{UnmountFlags, unmount},
};
use tidewater_proto::mount_table;

pub use class::Class;
use deferred::{Held, Outcome};
use fuse::Fuse;
pub use rule::{Access, Effect, Rule, RuleId};
use state::{DiskState, Power};

/// Prefix of the mount source name. The owner's process id follows.
const SOURCE: &str = "tidewater-disk-";

/// How much of what was not synced survives a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// All unsynced changes are lost.
    None,
    /// A random half of the unsynced sectors survives, which tears writes. A prefix of the name changes also survives.
    Half,
    /// All unsynced changes survive.
    All,
}

/// The effect of a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Sectors whose new content is gone.
    pub sectors: u64,
    /// Sectors that were not synced and kept their new content.
    pub kept: u64,
    /// The number of name changes that were undone.
    pub names: u64,
}

impl Lost {
    /// Whether the disk had any unsynced changes.
    pub fn had_unsynced(&self) -> bool {
        self.sectors + self.kept + self.names > 0
    }
}

/// A mounted disk, until it is dropped.
pub struct FaultyDisk {
    mountpoint: PathBuf,
    beneath: PathBuf,
    state: Arc<Mutex<DiskState>>,
    held: Arc<Held>,
    /// Serves until the mount is gone.
    _session: BackgroundSession,
}

/// Checks that this machine can mount faulty disks.
///
/// # Errors
///
/// Returns a description of the missing prerequisite.
pub fn can_mount() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("mounting a disk with faults needs root".to_owned());
    }
    fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .map(drop)
        .map_err(|error| format!("/dev/fuse: {error}"))
}

/// Returns the mount point and backing directory of disk `name` under `directory`.
pub(crate) fn places(directory: &Path, name: impl Display) -> [PathBuf; 2] {
    ["disk", "beneath"].map(|kind| directory.join(format!("{kind}-{name}")))
}

impl FaultyDisk {
    /// Mounts disk `name`, with its mount point and backing directory under `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a directory or the mount cannot be created.
    pub fn mount_below(directory: &Path, name: impl Display, seed: u64) -> io::Result<Self> {
        let [disk, beneath] = places(directory, name);
        Self::mount(&disk, &beneath, seed)
    }

    /// Mounts a disk at `mountpoint`, backed by `beneath`, creating both if needed. `seed` fixes the random
    /// choices but not the order of accesses.
    ///
    /// # Errors
    ///
    /// Fails if a directory or the mount cannot be created.
    pub fn mount(mountpoint: &Path, beneath: &Path, seed: u64) -> io::Result<Self> {
        sweep()?;
        let data = beneath.join("data");
        let trash = beneath.join("trash");
        for directory in [mountpoint, &data, &trash] {
            fs::create_dir_all(directory)?;
        }
        let root: OwnedFd = fs::File::open(&data)?.into();
        let trash: OwnedFd = fs::File::open(trash)?.into();
        let state = Arc::new(Mutex::new(DiskState::new(&root, trash, seed)?));
        let held = Held::start()?;
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName(format!("{SOURCE}{}", std::process::id())),
            MountOption::DefaultPermissions,
        ];
        let fuse = Fuse { state: state.clone(), held: held.clone() };
        let session = fuser::spawn_mount(fuse, mountpoint, &config)?;
        let mountpoint = mountpoint.canonicalize()?;
        Ok(Self { mountpoint, beneath: data, state, held, _session: session })
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("no panic while held")
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    /// Activates a fault rule.
    pub fn add(&self, rule: Rule) -> RuleId {
        self.state().rules.add(rule)
    }

    /// Removes a rule and returns its hit count. Releases held replies unless another fault holds them.
    pub fn lift(&self, rule: RuleId) -> u64 {
        let (hits, hangs) = {
            let mut state = self.state();
            let hits = state.rules.remove(rule);
            (hits, state.rules.has_hang() || state.power != Power::On)
        };
        if !hangs {
            self.held.let_go(Outcome::Done);
        }
        hits
    }

    /// Removes all rules, restores the power and releases held replies.
    pub fn heal(&self) {
        {
            let mut state = self.state();
            state.rules.clear();
            state.power = Power::On;
        }
        self.held.let_go(Outcome::Done);
    }

    /// Deletes every file, simulating a disk replacement. No file may be open.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the backing files.
    pub fn wipe(&self) -> io::Result<()> {
        self.cut(Keep::All)?;
        for entry in fs::read_dir(&self.beneath)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(())
    }

    /// Operations that a rule has hit so far.
    pub fn hits(&self, rule: RuleId) -> u64 {
        self.state().rules.hits(rule)
    }

    /// Begins a power cut: nothing more becomes durable, and replies to changes are held.
    pub fn freeze(&self) {
        self.state().power = Power::Fading;
    }

    /// Number of replies currently held.
    pub fn held(&self) -> usize {
        self.held.count()
    }

    /// Fails held operations, and further changes until the cut, with EIO so that killed processes can exit.
    pub fn let_go(&self) {
        self.state().power = Power::Off;
        self.held.let_go(Outcome::Gone);
    }

    /// Completes a power cut and restores the power. No file may be open.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the backing files.
    pub fn cut(&self, keep: Keep) -> io::Result<Lost> {
        self.let_go();
        self.state().cut(keep)
    }

    /// Flips one bit in each of up to `count` non-zero sectors in files of `class`. Returns the number of
    /// sectors corrupted.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the backing files.
    pub fn corrupt(&self, class: Class, count: usize, seed: u64) -> io::Result<usize> {
        let places = corruption::places(&self.beneath, class, count, seed)?;
        let mut state = self.state();
        for place in &places {
            corruption::flip(&self.beneath, place)?;
            state.mark_corrupt(place.inode, place.sector);
        }
        Ok(places.len())
    }

    /// Number of reads so far that covered a corrupt sector.
    pub fn corrupt_reads(&self) -> u64 {
        self.state().corrupt_reads()
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        self.held.close();
        if let Err(error) = unmount(&self.mountpoint, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.mountpoint.display());
        }
    }
}

/// Unmounts the disks whose owner process has exited.
fn sweep() -> io::Result<()> {
    for mount in mount_table::of_thread()? {
        let source = mount.mount_source.unwrap_or_default();
        let owner = source.strip_prefix(SOURCE).and_then(|owner| owner.parse::<u32>().ok());
        let is_gone = |owner: u32| !Path::new("/proc").join(owner.to_string()).exists();
        if owner.is_some_and(is_gone) {
            match unmount(&mount.mount_point, UnmountFlags::DETACH) {
                // Another process may have unmounted the disk already.
                Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}
