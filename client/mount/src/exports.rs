//! Serves volumes as block devices, and formats those that are blank.

use std::{
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::Serialize;
use tokio::sync::oneshot;

use crate::{
    disk::Disk,
    error::{Context as _, Error, Result},
    format::{self, Contents},
    fuse, nbd,
    target::{Source, Target},
};

/// How a volume becomes a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Driver {
    /// The kernel's NBD driver.
    Nbd,
    /// A loop device on a FUSE file.
    Fuse,
}

impl Driver {
    /// Checks that this process can use the `wanted` driver. The default is NBD if its module is loaded.
    pub fn select(wanted: Option<Self>) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let has_nbd = Path::new("/dev/nbd0").exists();
        let has_fuse = ["/dev/fuse", "/dev/loop-control"].iter().all(|p| Path::new(p).exists());
        match wanted {
            None | Some(Self::Nbd) if has_nbd => Ok(Self::Nbd),
            None | Some(Self::Fuse) if has_fuse => Ok(Self::Fuse),
            _ => Err(Error::NoDriver),
        }
    }
}

/// How volumes are mounted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The block device driver.
    pub driver: Driver,
    /// Whether to create ext4 on a volume that holds no data at all.
    pub format: bool,
    /// Comma-separated options for mount(8).
    pub mount_options: Option<String>,
    helper: fn() -> Command,
}

impl Options {
    /// `helper` builds the command of a process that passes its first two arguments to
    /// [`run_helper`](crate::run_helper).
    pub fn new(driver: Driver, helper: fn() -> Command) -> Self {
        Self { driver, format: false, mount_options: None, helper }
    }
}

/// Volumes that are being served as block devices.
pub(crate) struct Exports {
    pub(crate) targets: Vec<Target>,
    /// The detached FUSE mount, until it is handed to the process that mounts.
    root: Option<OwnedFd>,
    fuse_ended: Option<oneshot::Receiver<()>>,
    devices: Vec<nbd::Device>,
    helper: fn() -> Command,
}

impl Exports {
    /// Serves each disk for mounting at its directory. Only a disk without any data is formatted.
    pub(crate) async fn serve(disks: &[(Disk, PathBuf)], options: &Options) -> Result<Self> {
        let Options { driver, helper, .. } = *options;
        let mut this =
            Self { targets: Vec::new(), root: None, fuse_ended: None, devices: Vec::new(), helper };
        if driver == Driver::Fuse {
            let files = disks.iter().map(|(disk, _)| disk.clone()).collect();
            let (root, ended) = fuse::serve(files).context("create the FUSE file system")?;
            (this.root, this.fuse_ended) = (Some(root), Some(ended));
        }
        for (index, (disk, directory)) in disks.iter().enumerate() {
            let formatted = prepare(disk, directory, options.format).await?;
            let source = if driver == Driver::Fuse {
                Source::File(fuse::name(index))
            } else {
                let device =
                    nbd::Device::serve(disk.clone()).await.context("set up an NBD device")?;
                let path = device.path.clone();
                this.devices.push(device);
                Source::Device(path)
            };
            this.targets.push(Target {
                source,
                directory: directory.clone(),
                formatted,
                read_only: disk.info().read_only,
                options: options.mount_options.clone(),
            });
        }
        Ok(this)
    }

    /// Builds the command for a helper process, which finds the FUSE files through its standard input.
    pub(crate) fn helper(&mut self, role: &str, plan: &impl Serialize) -> io::Result<Command> {
        let mut command = (self.helper)();
        command.arg(role).arg(serde_json::to_string(plan)?);
        command.stdin(self.root.take().map_or_else(Stdio::null, Stdio::from));
        Ok(command)
    }

    /// Waits until no mount namespace uses the file systems any longer.
    pub(crate) async fn unused(&mut self) {
        if let Some(ended) = &mut self.fuse_ended {
            drop(ended.await);
        }
        for device in &self.devices {
            device.unused().await;
        }
    }
}

/// Creates a file system if the disk needs one and `may_format` allows it. Returns whether it did.
async fn prepare(disk: &Disk, directory: &Path, may_format: bool) -> Result<bool> {
    let (interrupted, leftovers) = match format::inspect(&disk.volume).await? {
        Contents::Data => return Ok(false),
        Contents::Blank => (false, Vec::new()),
        Contents::Unfinished(leftovers) => (true, leftovers),
    };
    let directory = directory.to_path_buf();
    if !may_format {
        return Err(Error::Unformatted { directory, interrupted });
    }
    let formatted = format::format(&disk.volume, &leftovers).await;
    formatted.map_err(|error| Error::Format { directory, source: error.into() })?;
    Ok(true)
}
