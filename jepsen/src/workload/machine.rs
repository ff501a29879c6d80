//! A simulated client machine: ext4 mounted on a volume through `nbdfuse`. Killing `nbdfuse` acts as a crash
//! that loses the page cache.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::Context as _;
use rustix::{
    io::Errno,
    mount::{UnmountFlags, unmount},
};
use tidewater_launcher::wait_until;

use super::{Gateway, RunContext, VOLUME};
use crate::{
    clients::Client,
    command::{program, run},
};

/// Time allowed for connecting to the gateway.
const START_LIMIT: Duration = Duration::from_secs(20);

pub(super) struct Machine<'a> {
    /// The `nbdfuse` process that exposes the volume as a file. `None` after a crash.
    disk: Option<Client<'a>>,
    device: PathBuf,
    point: PathBuf,
}

/// Checks for the privileges and tools needed to mount a volume.
///
/// # Errors
///
/// Returns a description of the missing prerequisite.
pub fn can_mount_volumes() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("mounting a volume needs root".to_owned());
    }
    for command in [
        &["nbdfuse", "--version"],
        &["setpriv", "--version"],
        &["mkfs.ext4", "-V"],
        &["e2fsck", "-V"],
        &["python3", "--version"],
    ] {
        run(command).map_err(|error| format!("{error}; `make test` installs what is missing"))?;
    }
    let missing =
        ["/dev/fuse", "/dev/loop-control"].into_iter().find(|path| !Path::new(path).exists());
    missing.map_or(Ok(()), |path| Err(format!("there is no {path}")))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("folders of runs are UTF-8")
}

impl<'a> Machine<'a> {
    /// Starts a machine in the run's directory. The previous machine must have been dropped.
    pub(super) fn start(context: &RunContext<'a>, gateway: &Gateway<'_>) -> anyhow::Result<Self> {
        let device = context.directory.join("device");
        let point = context.directory.join("point");
        fs::write(&device, "")?;
        fs::create_dir_all(&point)?;
        let uri = format!("nbd://{}/{VOLUME}", gateway.address);
        // The parent-death signal kills `nbdfuse` however the harness exits.
        let mut command =
            program(&["setpriv", "--pdeathsig", "KILL", "nbdfuse", text(&device), &uri]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let (disk, ()) = context.clients.start(&mut command, |_| ())?;
        let machine = Self { disk: Some(disk), device, point };
        wait_until("a disk", START_LIMIT, || match fs::metadata(&machine.device) {
            Ok(data) if data.len() > 0 => Ok(Ok(())),
            _ if machine.has_crashed() => Ok(Err(anyhow::anyhow!("the gateway does not serve"))),
            other => Err(format!("{:?}", other.map(|data| data.len()))),
        })??;
        Ok(machine)
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.disk.as_ref().is_none_or(Client::has_ended)
    }

    pub(super) fn create_file_system(&self) -> anyhow::Result<()> {
        Ok(run(&["mkfs.ext4", "-q", "-F", text(&self.device)])?)
    }

    /// Mounts the file system and returns the mount point.
    pub(super) fn mount(&self) -> anyhow::Result<&Path> {
        run(&["mount", "-o", "loop", text(&self.device), text(&self.point)])?;
        Ok(&self.point)
    }

    /// Unmounts the file system and runs a full `e2fsck`.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        run(&["umount", text(&self.point)])?;
        run(&["e2fsck", "-fn", text(&self.device)]).context("the file system is not clean")
    }

    /// Kills the disk process, losing all unwritten data.
    pub(super) fn crash(&mut self) {
        self.disk = None;
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        // Crash first, so that unmounting cannot block on I/O.
        self.crash();
        for path in [&self.point, &self.device] {
            match unmount(path, UnmountFlags::DETACH) {
                // `EINVAL` means that the path is not mounted.
                Ok(()) | Err(Errno::INVAL) => {}
                Err(error) => eprintln!("cannot unmount {}: {error}", path.display()),
            }
        }
    }
}
