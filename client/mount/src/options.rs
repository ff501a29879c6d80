//! The choice of driver and file system.

use std::{fs, path::Path, process::Command, sync::OnceLock};

use serde::Serialize;

use crate::{
    error::{Error, Result},
    file_system::FileSystem,
    fuse,
    helper::Helper,
    netlink,
    partition::Partitions,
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
    ///
    /// A container prefers FUSE. A FUSE connection ends with the container's processes, whereas an NBD device would wait
    /// for a new server, and keep a killed container from exiting.
    pub fn select(wanted: Option<Self>) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let has_nbd = Path::new("/sys/module/nbd").exists() && netlink::family().is_ok();
        let has_fuse = ["/dev/fuse", "/dev/loop-control"].iter().all(|p| Path::new(p).exists());
        match wanted {
            None if has_nbd && has_fuse && is_in_container() => Ok(Self::Fuse),
            None | Some(Self::Nbd) if has_nbd => Ok(Self::Nbd),
            None | Some(Self::Fuse) if has_fuse => Ok(Self::Fuse),
            _ => Err(Error::NoDriver),
        }
    }

    /// Whether this kernel lets another process continue to serve the driver's devices.
    pub fn can_hand_over(self) -> Result<bool> {
        static CAN_RESEND: OnceLock<bool> = OnceLock::new();
        match (self, CAN_RESEND.get()) {
            (Self::Nbd, _) => Ok(true),
            (Self::Fuse, Some(&known)) => Ok(known),
            (Self::Fuse, None) => {
                let can_resend = fuse::create()?.can_resend;
                Ok(*CAN_RESEND.get_or_init(|| can_resend))
            }
        }
    }
}

/// Whether this process is outside the initial PID namespace, whose number is fixed.
fn is_in_container() -> bool {
    fs::read_link("/proc/self/ns/pid").is_ok_and(|link| link != Path::new("pid:[4026531836]"))
}

/// How volumes are mounted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The block device driver.
    pub driver: Driver,
    /// Whether to create a file system on a volume that holds no data at all.
    pub format: bool,
    /// The file system to create.
    pub file_system: FileSystem,
    /// Comma-separated options for mount(8).
    pub mount_options: Option<String>,
    /// How to treat a partition table.
    pub partitions: Partitions,
    /// Whether to mount with `nosuid,nodev`, as partitions and backups always are. The mount options can override both.
    pub is_untrusted: bool,
    pub(crate) helper: Helper,
}

impl Options {
    /// `helper` builds the command of a process that passes its first two arguments to
    /// [`run_helper`](crate::run_helper).
    pub fn new(driver: Driver, helper: fn() -> Command) -> Self {
        Self {
            driver,
            format: false,
            file_system: FileSystem::default(),
            mount_options: None,
            partitions: Partitions::Ignore,
            is_untrusted: false,
            helper,
        }
    }
}
