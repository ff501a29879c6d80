//! Turns volumes into mounted file systems.
//!
//! The process that holds a volume serves it as a block device, through the kernel's NBD driver (`nbd`) or as a
//! FUSE file (`fuse`). A separate process opens the device and mounts it (`target`). The serving process never
//! holds the file system, because it would deadlock on its own I/O if it were killed as the last user.

pub(crate) mod disk;
mod format;
mod fuse;
mod nbd;
pub(crate) mod target;

use std::{
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::Context as _;
use serde::Serialize;
use tokio::sync::oneshot;

use self::{
    disk::Disk,
    format::Contents,
    target::{Source, Target},
};
use crate::failure::{Code, Failure};

/// How a volume becomes a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Driver {
    /// The kernel's NBD driver
    Nbd,
    /// A loop device on a FUSE file
    Fuse,
}

/// Flags shared by `volume mount` and `agent run`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MountFlags {
    /// Create an ext4 file system on a volume that holds no data at all
    #[arg(long)]
    pub(crate) format: bool,
    /// Comma-separated options for mount(8)
    #[arg(long, value_name = "OPTIONS")]
    pub(crate) mount_options: Option<String>,
    /// Block device driver [default: nbd if its module is loaded, otherwise fuse]
    #[arg(long, value_enum)]
    driver: Option<Driver>,
}

impl MountFlags {
    /// Selects the driver, and checks that this process can use it.
    pub(crate) fn driver(&self) -> Result<Driver, Failure> {
        if !rustix::process::geteuid().is_root() {
            return Err(Failure::new(Code::Usage, "mounting needs root"));
        }
        let has_nbd = Path::new("/dev/nbd0").exists();
        let has_fuse = ["/dev/fuse", "/dev/loop-control"].iter().all(|p| Path::new(p).exists());
        match self.driver {
            None | Some(Driver::Nbd) if has_nbd => Ok(Driver::Nbd),
            None | Some(Driver::Fuse) if has_fuse => Ok(Driver::Fuse),
            _ => Err(Failure::new(Code::Usage, "the block device driver is not available")
                .hint("load the nbd module, or the fuse and loop modules")),
        }
    }
}

/// Volumes that are being served as block devices.
pub(crate) struct Exports {
    pub(crate) targets: Vec<Target>,
    /// The detached FUSE mount, until it is handed to the process that mounts.
    root: Option<OwnedFd>,
    fuse_ended: Option<oneshot::Receiver<()>>,
    devices: Vec<nbd::Device>,
}

impl Exports {
    /// Serves each disk for mounting at its directory. Only a disk without any data is formatted.
    pub(crate) async fn serve(
        disks: &[(Disk, PathBuf)],
        driver: Driver,
        flags: &MountFlags,
    ) -> anyhow::Result<Self> {
        let mut this =
            Self { targets: Vec::new(), root: None, fuse_ended: None, devices: Vec::new() };
        if driver == Driver::Fuse {
            let files = disks.iter().map(|(disk, _)| disk.clone()).collect();
            let (root, ended) = fuse::serve(files).context("create the FUSE file system")?;
            (this.root, this.fuse_ended) = (Some(root), Some(ended));
        }
        for (index, (disk, directory)) in disks.iter().enumerate() {
            let formatted = prepare(disk, directory, flags.format).await?;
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
                options: flags.mount_options.clone(),
            });
        }
        Ok(this)
    }

    /// Builds the command for a helper process, which finds the FUSE files through its standard input.
    pub(crate) fn helper(&mut self, role: &str, plan: &impl Serialize) -> io::Result<Command> {
        let mut command = Command::new("/proc/self/exe");
        std::os::unix::process::CommandExt::arg0(&mut command, "tidewater");
        command.arg(role).arg(serde_json::to_string(plan)?);
        command.env_remove(crate::launcher::PARENT_VARIABLE);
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
async fn prepare(disk: &Disk, directory: &Path, may_format: bool) -> anyhow::Result<bool> {
    let (state, leftovers) = match format::inspect(&disk.volume).await? {
        Contents::Data => return Ok(false),
        Contents::Blank => ("is empty", Vec::new()),
        Contents::Unfinished(leftovers) => ("holds only an interrupted format", leftovers),
    };
    let subject = format!("the volume for {}", directory.display());
    anyhow::ensure!(may_format, "{subject} {state}; --format creates a file system");
    let formatted = format::format(&disk.volume, &leftovers).await;
    formatted.with_context(|| format!("cannot format {subject}"))?;
    Ok(true)
}

/// Keeps this thread's allocations, and those of its future threads, from waiting for writeback to the devices
/// that they serve. This needs `CAP_SYS_RESOURCE`; without it, memory pressure can stall the mount.
pub(crate) fn set_io_flusher(enabled: bool) {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(enabled) {
        tracing::debug!(%error, "cannot set PR_SET_IO_FLUSHER");
    }
}

/// Issues an ioctl whose argument is an integer, or the address of a value that outlives the call.
#[allow(unsafe_code, reason = "ioctl has no safe wrapper")]
fn ioctl(file: &std::fs::File, request: u32, argument: usize) -> io::Result<i32> {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open, and no request used in this module writes through its argument.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request.into(), argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
