//! Makes a mounted file system or a raw device appear at further paths, as container orchestrators require.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::Path,
};

use rustix::{
    fs::CWD,
    mount::{
        MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount_remount, move_mount,
        open_tree,
    },
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde::{Deserialize, Serialize};

use crate::{
    control::Mount,
    error::{Context as _, Error, Result, step},
    helper::Task,
    loop_device,
    target::{Source, Target, device_number, isolate_mounts, mounted, unmount},
};

const SECTOR_BYTES: u64 = 512;

/// Amounts of bytes or of inodes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Count {
    /// The whole amount.
    pub total: u64,
    /// The amount in use.
    pub used: u64,
    /// The amount that an unprivileged user can still use.
    pub available: u64,
}

/// The capacity of a file system.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Capacity {
    /// Its bytes.
    pub bytes: Count,
    /// Its inodes.
    pub inodes: Count,
}

impl Mount {
    /// Binds the file system to the directory `path`, or the raw device to the file `path`, which is created if it is
    /// missing. Fails if the mount point holds anything other than this volume.
    pub fn bind(&self, path: &Path, read_only: bool) -> Result<()> {
        let target = self.record.target.clone();
        let path = path.to_path_buf();
        Task::Bind { target, path, read_only }.output().map(drop)
    }

    /// Whether the canonical `path` is read-only, or `None` if this volume is neither mounted nor bound there.
    pub fn is_read_only_at(&self, path: &Path) -> Result<Option<bool>> {
        let Some(row) = mounted(path)? else { return Ok(None) };
        if self.directory.is_some() {
            let is_read_only = row.mount_options.contains_key("ro");
            return Ok(self.is_on(Some(&device_number(&row))).then_some(is_read_only));
        }
        let number = |path: &Path| {
            let found = path.metadata().ok().filter(|found| found.file_type().is_block_device());
            found.map(|found| found.rdev())
        };
        let (Some(device), Some(bound)) = (&self.device, number(path)) else { return Ok(None) };
        if number(device) == Some(bound) {
            return Ok(Some(self.read_only));
        }
        let view = loop_device::find_view(device);
        Ok((view.as_deref().and_then(number) == Some(bound)).then_some(true))
    }

    /// The capacity of the file system, which is mounted or bound at `path`.
    pub fn capacity(&self, path: &Path) -> Result<Capacity> {
        let task = Task::Measure { target: self.record.target.clone(), path: path.to_path_buf() };
        Ok(serde_json::from_slice(&task.output()?).map_err(io::Error::from)?)
    }

    /// The size of the block device, unless it has been freed.
    pub fn device_bytes(&self) -> Option<u64> {
        let sys = Path::new("/sys/block").join(self.device.as_ref()?.file_name()?);
        let sectors: u64 = fs::read_to_string(sys.join("size")).ok()?.trim().parse().ok()?;
        Some(sectors * SECTOR_BYTES)
    }
}

/// Whether anything is mounted at the canonical `path`. This never waits for a file system.
pub fn is_mount_point(path: &Path) -> Result<bool> {
    Ok(mounted(path)?.is_some())
}

/// Removes the mounts at the canonical `path`, even if their file system is dead or in use.
pub fn unbind(path: &Path) -> Result<()> {
    if is_mount_point(path)? {
        Task::Unbind(path.to_path_buf()).output()?;
    }
    Ok(())
}

/// Detaches every mount at `path`, for [`Task::Unbind`].
pub(crate) fn remove(path: &Path) -> Result<()> {
    while is_mount_point(path)? {
        unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Replaces a mount point, for [`Task::RemoveCopies`]. An unmount does not reach the private copies that containers took at
/// their start, but the kernel detaches those when their mount point is deleted.
pub(crate) fn remove_copies(directory: &Path) -> Result<()> {
    let replace = |old: fs::Metadata| {
        fs::remove_dir(directory)?;
        fs::create_dir(directory)?;
        fs::set_permissions(directory, old.permissions())
    };
    directory.metadata().and_then(replace).context(format!("replace {}", directory.display()))
}

/// Creates the bind mount of a [`Task::Bind`].
pub(crate) fn create(
    Target { source, usage }: &Target,
    path: &Path,
    read_only: bool,
) -> Result<()> {
    let create = format!("create {}", path.display());
    let tree = if let Some(directory) = &usage.directory {
        let clone = if read_only { clone_read_only } else { clone_mount };
        let tree = clone(source, directory)?;
        fs::create_dir_all(path).context(create)?;
        tree
    } else {
        let mut device = source.device().ok_or_else(|| Error::NotMounted(path.into()))?;
        // A read-only mount does not protect the device nodes in it.
        if read_only && !usage.read_only {
            let view = loop_device::find_view(&device);
            let view = view.map_or_else(|| loop_device::attach_view(&device), Ok);
            device = view.context(step::LOOP_DEVICE)?;
        }
        let parent = path.parent().unwrap_or(path);
        let file = || File::options().append(true).create(true).open(path);
        fs::create_dir_all(parent).and_then(|()| file()).context(create)?;
        open_tree(CWD, &device, OpenTreeFlags::OPEN_TREE_CLONE).context("bind the device")?
    };
    move_mount(&tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .context(format!("bind the volume to {}", path.display()))
}

/// Clones the very mount whose device was checked, so that a bare directory can never be bound.
fn clone_mount(source: &Source, directory: &Path) -> Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_EMPTY_PATH;
    open_tree(source.open_mounted(directory)?, "", flags).context("clone the mount")
}

/// Returns a read-only clone of the mount, taken from a read-only copy in a scratch namespace. Remounting the clone after it is
/// attached would not propagate to other namespaces.
fn clone_read_only(source: &Source, directory: &Path) -> Result<OwnedFd> {
    let own = File::open("/proc/self/ns/mnt")?;
    isolate_mounts()?;
    // These three flags have the same values in `statvfs`, and a remount clears those that it does not name.
    let current = rustix::fs::fstatvfs(source.open_mounted(directory)?)?.f_flag.bits();
    let kept = MountFlags::from_bits_retain(current as u32)
        & (MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC);
    mount_remount(directory, kept | MountFlags::BIND | MountFlags::RDONLY, "")
        .context("make the mount read-only")?;
    let tree = clone_mount(source, directory)?;
    move_into_link_name_space(own.as_fd(), Some(LinkNameSpaceType::Mount))
        .context("leave the scratch namespace")?;
    Ok(tree)
}

/// Prints whether the file system at `path` fails with an I/O error, for [`Task::Probe`].
pub(crate) fn probe(target: &Target, path: &Path) -> Result<()> {
    let measured = target.source.open_mounted(path).and_then(|dir| Ok(rustix::fs::fstatvfs(dir)?));
    let has_failed = matches!(
        measured,
        Err(Error::Io(source) | Error::Step { source, .. }) if source.raw_os_error() == Some(libc::EIO)
    );
    write!(io::stdout(), "{has_failed}")?;
    Ok(io::stdout().flush()?)
}

/// Prints the capacity of the file system at `path` as JSON, for [`Task::Measure`].
pub(crate) fn measure(target: &Target, path: &Path) -> Result<()> {
    let found = rustix::fs::fstatvfs(target.source.open_mounted(path)?)?;
    let count = |total: u64, free: u64, available: u64, unit: u64| Count {
        total: total * unit,
        used: total.saturating_sub(free) * unit,
        available: available * unit,
    };
    let capacity = Capacity {
        bytes: count(found.f_blocks, found.f_bfree, found.f_bavail, found.f_frsize),
        inodes: count(found.f_files, found.f_ffree, found.f_ffree, 1),
    };
    serde_json::to_writer(io::stdout(), &capacity).map_err(io::Error::from)?;
    Ok(io::stdout().flush()?)
}
