//! Checks the disks that a command names, and then prepares them. A chunkserver gets a directory of its own on each disk,
//! and leaves the other files alone.

use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use tidewater_base::{
    config::TierName,
    failure::{Code, Failure},
};
use tidewater_proto::{shell::quoted, units::ByteSize};
use uuid::Uuid;

use super::{
    argument::{DiskArg, tier_name},
    blank::{self, refused},
    block::{BlockDevice, Superblock},
    format, mounts,
    record::{FileSystem, Record},
};
use crate::fstab;
use crate::{
    checks,
    files::{self, Account},
    machine::absolute,
};

/// The name of a device's directory on its disk.
pub(super) const DIRECTORY: &str = "tidewater";
/// The name of a data directory inside a device's directory.
pub(super) const DATA_DIRECTORY: &str = "chunkserver";
const MOUNT_DIRECTORY: &str = "/srv/tidewater";

/// A disk that has passed its checks.
pub(super) struct Disk {
    pub(super) argument: DiskArg,
    /// The device's directory, which may not exist yet.
    pub(super) directory: PathBuf,
    pub(super) tier: TierName,
    pub(super) size_bytes: u64,
    kind: Kind,
}

enum Kind {
    Block(BlockDevice, FileSystem),
    /// The operator has mounted the disk. `number` identifies its file system.
    Mounted {
        number: u64,
        device: Option<BlockDevice>,
    },
}

/// Checks all disks, and changes none.
pub(super) fn examine(arguments: &[DiskArg], record: &Record) -> Result<Vec<Disk>, Failure> {
    let mut disks: Vec<Disk> = Vec::new();
    for argument in arguments {
        let is_block =
            argument.path.metadata().is_ok_and(|found| found.file_type().is_block_device());
        let disk = if is_block {
            Disk::of_device(argument, record)?
        } else {
            Disk::of_directory(argument)?
        };
        disks.iter().try_for_each(|earlier| disk.check_distinct(earlier))?;
        disks.push(disk);
    }
    Ok(disks)
}

/// A cluster that stored its data on its own volume would wait for itself.
fn check_not_a_volume(device: &BlockDevice, name: &Path) -> Result<(), Failure> {
    for mount in tidewater_mount::list()? {
        if device.paths().any(|path| mount.device.as_ref() == Some(&path)) {
            let reason = format!("it is on the Tidewater volume {:?}", mount.volume);
            return Err(refused(Code::Usage, name, &reason).hint("choose a disk of this machine"));
        }
    }
    Ok(())
}

impl Disk {
    fn of_device(argument: &DiskArg, record: &Record) -> Result<Self, Failure> {
        let name = &argument.path;
        if !rustix::process::geteuid().is_root() {
            return Err(refused(Code::Usage, name, "only root can format a block device")
                .hint("run this command as root"));
        }
        let device = BlockDevice::at(name)?;
        check_not_a_volume(&device, name)?;
        let found = Superblock::read(name).ok().flatten().map(|found| found.uuid);
        let recorded = record.file_systems.iter().find(|recorded| Some(recorded.uuid) == found);
        let file_system = if let Some(recorded) = recorded {
            mounts::find(recorded, Some(device.path()))?;
            if !recorded.is_formatted || !mounts::is_mounted(&recorded.mount_point) {
                blank::check_unused(&device, name)?;
            }
            recorded.clone()
        } else {
            blank::check(&device, name)?;
            let uuid = Uuid::new_v4();
            FileSystem {
                uuid,
                mount_point: Path::new(MOUNT_DIRECTORY).join(uuid.to_string()),
                disk: device.describe(),
                size_bytes: device.size_bytes(),
                is_formatted: false,
            }
        };
        format::check_tools()?;
        Ok(Self {
            argument: argument.clone(),
            directory: file_system.mount_point.join(DIRECTORY),
            tier: argument.tier.unwrap_or(device.tier()),
            size_bytes: device.size_bytes(),
            kind: Kind::Block(device, file_system),
        })
    }

    fn of_directory(argument: &DiskArg) -> Result<Self, Failure> {
        let name = &argument.path;
        let unusable = |error: std::io::Error| {
            refused(Code::Usage, name, &error.to_string()).hint(
                "name a blank block device, or the directory at which a disk is mounted, optionally with :nvme, :ssd or :hdd",
            )
        };
        // The parent must exist, so that a typo cannot put the data on the system disk.
        let parent = match name.parent() {
            Some(parent) if name.ends_with(DIRECTORY) => Path::new(".").join(parent),
            _ => name.clone(),
        };
        let parent = absolute(&fs::canonicalize(parent).map_err(unusable)?)?;
        let found = parent.metadata().map_err(unusable)?;
        if !found.is_dir() {
            return Err(unusable(std::io::ErrorKind::NotADirectory.into()));
        }
        let directory = parent.join(DIRECTORY);
        if let Some(point) = fstab::unmounted_above(&directory) {
            let reason = format!("/etc/fstab lists {}, but it is not mounted", point.display());
            return Err(refused(Code::Usage, name, &reason).hint("mount the disk"));
        }
        let number = directory.metadata().map_or(found.dev(), |own| own.dev());
        if !directory.exists() && fstab::mounted_above(&directory).is_empty() {
            return Err(refused(Code::Usage, name, "no disk is mounted there").hint(format!(
                "mount the disk, or name its block device; to use the root file system, first run `mkdir {}`",
                quoted(&directory.to_string_lossy())
            )));
        }
        let device = BlockDevice::with_number(number);
        if let Some(device) = device.as_ref().filter(|_| rustix::process::geteuid().is_root()) {
            check_not_a_volume(device, name)?;
        }
        let space = rustix::fs::statvfs(&parent).map_err(|error| unusable(error.into()))?;
        Ok(Self {
            argument: argument.clone(),
            directory,
            tier: argument.tier.or(device.as_ref().map(BlockDevice::tier)).unwrap_or_default(),
            size_bytes: space.f_blocks * space.f_frsize,
            kind: Kind::Mounted { number, device },
        })
    }

    fn check_distinct(&self, other: &Self) -> Result<(), Failure> {
        let both =
            format!("{} and {}", other.argument.path.display(), self.argument.path.display());
        let message = match (&self.kind, &other.kind) {
            _ if self.directory == other.directory => format!("{both} name one disk twice"),
            (Kind::Block(own, _), Kind::Block(other, _)) if own.is_same(other) => {
                format!("{both} name one disk twice")
            }
            (Kind::Mounted { number: own, .. }, Kind::Mounted { number, .. })
                if own == number && self.tier != other.tier =>
            {
                format!("{both} are on one file system, but have different tiers")
            }
            _ => return Ok(()),
        };
        Err(Failure::new(Code::Usage, message)
            .hint("name each disk once, and check that each directory has its disk mounted"))
    }

    /// Checks that a server of `owner` can use the directory.
    pub(super) fn check_directory(
        &self,
        owner: Option<&Account>,
        is_unit: bool,
    ) -> Result<(), Failure> {
        match self.kind {
            // The file system that is there now will be hidden by the disk's.
            Kind::Block(..) => checks::usable(&self.directory, owner, is_unit),
            Kind::Mounted { .. } => checks::data_directory(&self.directory, owner, is_unit),
        }
    }

    /// Whether `path` is another name for this disk's argument.
    pub(super) fn is_named(&self, path: &Path) -> bool {
        let own = self.argument.path.canonicalize().ok();
        path == self.argument.path || own.is_some() && path.canonicalize().ok() == own
    }

    /// Refuses a directory with files. An interrupted first start may have left a data directory without a catalog.
    pub(super) fn check_empty(&self) -> Result<(), Failure> {
        let mut entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let is_harmless = |entry: fs::DirEntry| {
            entry.file_name() == "lost+found"
                || entry.file_name() == DATA_DIRECTORY && !entry.path().join("catalog").exists()
        };
        if entries.all(is_harmless) {
            return Ok(());
        }
        Err(Failure::new(Code::Conflict, format!("{} is not empty", self.directory.display()))
            .hint("it may hold the data of another server; move it away, or choose another disk"))
    }

    pub(super) fn print(&self) {
        let hardware = match &self.kind {
            Kind::Block(device, _) | Kind::Mounted { device: Some(device), .. } => {
                device.describe()
            }
            Kind::Mounted { device: None, .. } => ByteSize(self.size_bytes).to_string(),
        };
        eprintln!("{}: {hardware}, tier {}", self.argument.path.display(), tier_name(self.tier));
    }

    /// Formats and mounts the disk if necessary, and creates its directory. Safe to repeat.
    pub(super) fn prepare(
        &self,
        record: &mut Record,
        config: &Path,
        owner: Option<&Account>,
    ) -> Result<(), Failure> {
        if let Kind::Block(device, file_system) = &self.kind {
            if !file_system.is_formatted {
                format::create(device, file_system, record)?;
            }
            if !mounts::is_mounted(&file_system.mount_point) {
                mounts::mount(file_system, &device.path(), config)?;
            }
        }
        files::create_private(&self.directory, owner)?;
        if !record.directories.contains(&self.directory) {
            record.directories.push(self.directory.clone());
            record.store()?;
        }
        Ok(())
    }

    /// Marks a file system that was created here as one of `cluster`.
    pub(super) fn label(&self, cluster: &str) -> Result<(), Failure> {
        match &self.kind {
            Kind::Block(_, file_system) => format::label(&file_system.mount_point, cluster),
            Kind::Mounted { .. } => Ok(()),
        }
    }
}
