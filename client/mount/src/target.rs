//! Mounts a served volume. This runs in a helper process, never in the one that serves.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::{
    fs::{AtFlags, StatxFlags, statx},
    mount::{MountPropagationFlags, UnmountFlags},
};
use serde::{Deserialize, Serialize};
use tidewater_proto::mount_table::{self, MountInfo};

use crate::{
    error::{Context as _, Error, Result, step},
    file_system::FileSystem,
    grow, loop_device, nbd,
    partition::{LogicalVolume, Partition},
    sys::unshare_mounts,
};

/// Identifies a served volume to the kernel.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Source {
    /// The name of the FUSE file or of the NBD backend, which is unique on the host.
    pub(crate) name: String,
    /// The index of the NBD device, or `None` for the FUSE driver.
    pub(crate) nbd: Option<u32>,
}

impl Source {
    /// The block device, while it belongs to this source.
    pub(crate) fn device(&self) -> Option<PathBuf> {
        match self.nbd {
            Some(index) => nbd::is_connected(index, &self.name).then(|| nbd::path(index)),
            None => loop_device::find(&self.name),
        }
    }

    /// Opens `directory` if this source is mounted there. Anything else at that path must be left alone.
    pub(crate) fn open_mounted(&self, directory: &Path) -> Result<File> {
        let opened = open(directory)?;
        let number = device_of(&opened)?;
        let is_own = match self.nbd {
            Some(_) => self
                .device()
                .and_then(|path| path.metadata().ok())
                .is_some_and(|own| own.rdev() == number),
            None => loop_device::is_attached(number, &self.name),
        };
        if !is_own {
            return Err(Error::NotMounted(directory.to_path_buf()));
        }
        Ok(opened)
    }
}

/// What to do with a served volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "stored, so it only gains fields")]
pub(crate) struct Usage {
    /// The mount point, or `None` for a raw device.
    pub(crate) directory: Option<PathBuf>,
    /// The file system, if it is one that can be grown.
    pub(crate) kind: Option<FileSystem>,
    /// Whether the file system has just been created.
    pub(crate) formatted: bool,
    /// Whether the file system has missed a resize of the volume.
    pub(crate) can_grow: bool,
    /// Whether the file system was made smaller than its volume, which may hold other data behind it.
    #[serde(default)]
    pub(crate) keeps_size: bool,
    pub(crate) read_only: bool,
    pub(crate) options: Option<String>,
    /// Whether set-user-ID programs and device nodes have no effect.
    #[serde(default)]
    pub(crate) is_untrusted: bool,
    /// Whether the raw device shows its partitions, and lets udev probe it.
    #[serde(default)]
    pub(crate) is_scanned: bool,
    /// The partition that is mounted. The block device covers nothing else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partition: Option<Partition>,
    /// The logical volume that is mounted instead of a partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) logical_volume: Option<LogicalVolume>,
    /// What the user should know about the parts of the volume that are not mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
    /// All partitions when the volume was attached, if its table was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partitions: Option<Vec<Partition>>,
}

impl Usage {
    /// The range in which the file system starts, or `None` if it has the entire volume.
    pub(crate) fn start(&self) -> Option<Partition> {
        self.logical_volume.as_ref().map(LogicalVolume::first_piece).or(self.partition)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) source: Source,
    pub(crate) usage: Usage,
}

impl Target {
    /// Returns the block device, and a file that keeps a new loop device attached.
    pub(crate) fn attach(&self, read_only: bool) -> Result<(Option<File>, PathBuf)> {
        let is_raw = self.usage.directory.is_none();
        let partitions = self.usage.partitions.as_deref().filter(|_| is_raw);
        if let Some(index) = self.source.nbd {
            if partitions.is_some_and(|all| !all.is_empty()) {
                // The driver reads the table when the device is first opened.
                open(&nbd::path(index))?;
            }
            return Ok((None, nbd::path(index)));
        }
        let attached = loop_device::attach(&self.source.name, read_only, !is_raw, partitions);
        attached.map(|(held, path)| (Some(held), path)).context(step::LOOP_DEVICE)
    }

    fn run_mount(&self, device: &Path, directory: &Path, is_private: bool) -> Result<()> {
        fs::create_dir_all(directory).context(format!("create {}", directory.display()))?;
        let mut mount = tool("mount");
        mount.arg(if self.usage.read_only { "-r" } else { "-w" });
        // mount(8) records `_netdev` for systemd, which then unmounts before it stops the network and the servers.
        mount.args(if is_private { &["-n"][..] } else { &["-o", "_netdev"] });
        if self.usage.kind == Some(FileSystem::Xfs) {
            // A snapshot or a clone has the UUID of its parent.
            mount.args(["-o", "nouuid"]);
        }
        if self.usage.is_untrusted {
            mount.args(["-o", "nosuid,nodev"]);
        }
        mount.args(self.usage.options.iter().flat_map(|options| ["-o", options]));
        run(mount.arg(device).arg(directory)).map_err(|error| Error::Mount(error.into()))
    }

    /// Creates the block device, and mounts it unless it is raw. A private mount is not recorded for the host.
    pub(crate) fn mount(&self, is_private: bool) -> Result<()> {
        let (_held, device) = self.attach(self.usage.read_only)?;
        let Some(directory) = &self.usage.directory else { return Ok(()) };
        self.run_mount(&device, directory, is_private)?;
        // A failure to grow must not prevent the mount. The server tries again, and reports it.
        if let Some(kind) = self.usage.kind.filter(|_| self.usage.can_grow) {
            drop(grow::mounted(kind, &device, directory));
        }
        Ok(())
    }

    /// Mounts the file system again while it is still mounted somewhere else.
    pub(crate) fn remount(&self) -> Result<()> {
        let Some(directory) = &self.usage.directory else { return Ok(()) };
        let gone = || Error::NotMounted(directory.clone());
        let device = self.source.device().ok_or_else(gone)?;
        // An open device cannot be freed and given to another volume.
        let _held = open(&device)?;
        self.source.device().filter(|found| *found == device).ok_or_else(gone)?;
        self.run_mount(&device, directory, false)
    }

    /// Mounts and unmounts the file system out of sight, which replays its journal onto a writable device.
    pub(crate) fn replay(&self) -> Result<()> {
        let Some(directory) = &self.usage.directory else { return Ok(()) };
        isolate_mounts()?;
        let (_held, device) = self.attach(false)?;
        self.run_mount(&device, directory, true)?;
        unmount(directory, UnmountFlags::empty())
    }
}

pub(crate) fn open(path: &Path) -> Result<File> {
    File::open(path).context(format!("open {}", path.display()))
}

/// Moves this thread to a mount namespace from which nothing propagates.
pub(crate) fn isolate_mounts() -> Result<()> {
    unshare_mounts().context("create a mount namespace")?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .context("make the mounts private")
}

pub(crate) fn unmount(directory: &Path, flags: UnmountFlags) -> Result<()> {
    rustix::mount::unmount(directory, flags)
        .map_err(|errno| Error::Unmount { directory: directory.into(), error: errno.into() })
}

pub(crate) fn tool(name: &str) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(name);
    command.env("PATH", path).stdin(Stdio::null());
    command
}

pub(crate) fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(Error::running(&name))?;
    // The tool's lines become part of a one-line message.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr =
        stderr.trim().trim_end_matches('.').lines().map(str::trim).collect::<Vec<_>>().join(" ");
    if output.status.success() { Ok(()) } else { Err(Error::Tool { name, stderr }) }
}

/// The `major:minor` number of the device that is mounted at `directory`.
pub(crate) fn mounted_device(directory: &Path) -> Result<Option<String>> {
    Ok(mounted(directory)?.as_ref().map(device_number))
}

/// The `major:minor` number of a mount's block device.
pub(crate) fn device_number(row: &MountInfo) -> String {
    match btrfs_device(row) {
        Some(number) => format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)),
        None => row.majmin.clone(),
    }
}

/// The number of the block device that holds an open file.
fn device_of(file: &File) -> Result<u64> {
    let reported = file.metadata()?.dev();
    if rustix::fs::major(reported) != 0 {
        return Ok(reported);
    }
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID);
    let id = status.ok().and_then(|status| i32::try_from(status.stx_mnt_id).ok());
    let table = mount_table::of_thread().context("read the mount table")?;
    let row = table.iter().find(|row| Some(row.mnt_id) == id);
    Ok(row.and_then(btrfs_device).unwrap_or(reported))
}

/// A btrfs can span several devices, so its mounts and files report anonymous device numbers.
fn btrfs_device(row: &MountInfo) -> Option<u64> {
    let source = row.mount_source.as_deref().filter(|_| row.fs_type == "btrfs")?;
    Some(Path::new(source).metadata().ok()?.rdev()).filter(|&number| number != 0)
}

/// The topmost mount at `directory`. Reads only the mount table, because the file system may be dead.
pub(crate) fn mounted(directory: &Path) -> Result<Option<MountInfo>> {
    let table = mount_table::of_thread().context("read the mount table")?;
    Ok(table.into_iter().rfind(|row| row.mount_point == directory))
}
