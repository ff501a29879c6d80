//! Mounts the recorded file systems by their UUID, now and at every boot.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tidewater_base::failure::{Code, Failure};
use tidewater_proto::host_name::SYSTEM_CONFIG;

use super::{
    block::{self, Superblock},
    record::FileSystem,
    tools,
};
use crate::{
    files::{self, PUBLIC},
    services::SYSTEMD_RUNS,
};

const UNITS: &str = "/etc/systemd/system";
const UDEV_RUNS: &str = "/run/udev/control";
const OPTIONS: &str = "noatime,nofail";
/// How long a boot waits for a disk to appear.
const DEVICE_TIMEOUT_SECONDS: u32 = 30;

pub(super) fn is_mounted(mount_point: &Path) -> bool {
    let parent = fs::metadata(mount_point.parent().unwrap_or(mount_point));
    match (fs::metadata(mount_point), parent) {
        (Ok(own), Ok(parent)) => own.dev() != parent.dev(),
        // A failed disk is still mounted.
        (Err(error), _) | (_, Err(error)) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

fn uuid_link(file_system: &FileSystem) -> PathBuf {
    Path::new("/dev/disk/by-uuid").join(file_system.uuid.to_string())
}

/// Finds the device with this file system, and refuses a clone of it. `named` is a device that is known to have it.
///
/// Only likely devices are read, because a read of an unrelated one may hang.
pub(super) fn find(
    file_system: &FileSystem,
    named: Option<PathBuf>,
) -> Result<Option<PathBuf>, Failure> {
    let mut devices = BTreeSet::from_iter(block::unstacked_of_size(file_system.size_bytes));
    devices.extend(uuid_link(file_system).canonicalize().ok().into_iter().chain(named));
    devices.retain(|device| {
        Superblock::read(device).ok().flatten().is_some_and(|found| found.uuid == file_system.uuid)
    });
    match &Vec::from_iter(devices)[..] {
        [first, second, ..] => Err(Failure::new(
            Code::Conflict,
            format!(
                "{} and {} both have the file system {}",
                first.display(),
                second.display(),
                file_system.uuid
            ),
        )
        .hint("one is a copy, which lacks later writes; detach it")),
        found => Ok(found.first().cloned()),
    }
}

/// Only the package's units depend on the mounts, and they read the system's configuration.
pub(super) fn uses_units(config: &Path) -> bool {
    config == Path::new(SYSTEM_CONFIG) && Path::new(SYSTEMD_RUNS).exists()
}

fn unit_name(path: &Path, kind: &str) -> Result<String, Failure> {
    let name = tools::run("systemd-escape", &[&"--path", &format!("--suffix={kind}"), &path])?;
    Ok(name.trim().to_owned())
}

/// The directory with the settings of the unit that waits for the disk.
fn device_settings(file_system: &FileSystem) -> Result<PathBuf, Failure> {
    Ok(Path::new(UNITS).join(unit_name(&uuid_link(file_system), "device")? + ".d"))
}

/// Mounts `device`, which has `file_system`. `config` is the configuration directory.
pub(super) fn mount(file_system: &FileSystem, device: &Path, config: &Path) -> Result<(), Failure> {
    let FileSystem { uuid, mount_point, .. } = file_system;
    // Root owns the mount point, so the chunkserver cannot write below it while the disk is missing.
    files::create_public(mount_point)?;
    let shown = mount_point.display();
    if !uses_units(config) {
        // A repeated command finds the disk mounted, so the advice must come first.
        eprintln!("to mount the disk at boot, add this line to /etc/fstab:");
        eprintln!("  UUID={uuid} {shown} xfs {OPTIONS} 0 0");
        tools::run("mount", &[&"-t", &"xfs", &"-o", &"noatime", &device, mount_point])?;
        return Ok(());
    }
    // A container has no links in /dev/disk, so mount(8) must search for the UUID there.
    let source = if Path::new(UDEV_RUNS).exists() {
        uuid_link(file_system).display().to_string()
    } else {
        format!("UUID={uuid}")
    };
    let text = format!(
        "[Unit]\nDescription=Tidewater disk {uuid}\nBefore=tidewater-chunkserver.service\n\n\
         [Mount]\nWhat={source}\nWhere={shown}\nType=xfs\nOptions={OPTIONS}\n\n\
         [Install]\nWantedBy=local-fs.target tidewater-chunkserver.service\n"
    );
    let settings = device_settings(file_system)?;
    files::create_public(&settings)?;
    let timeout = format!("[Unit]\nJobRunningTimeoutSec={DEVICE_TIMEOUT_SECONDS}\n");
    files::write(&settings.join("timeout.conf"), &timeout, PUBLIC, None)?;
    let unit = unit_name(mount_point, "mount")?;
    files::write(&Path::new(UNITS).join(&unit), &text, PUBLIC, None)?;
    tools::run("systemctl", &[&"enable", &"--now", &unit]).map(drop)
}

/// Keeps later boots from waiting for a disk. It stays mounted, because an unmount of a failed disk can hang.
pub(super) fn forget(file_system: &FileSystem, config: &Path) -> Result<(), Failure> {
    if !uses_units(config) {
        eprintln!("remove the line of {} from /etc/fstab", file_system.mount_point.display());
        return Ok(());
    }
    let unit = unit_name(&file_system.mount_point, "mount")?;
    let file = Path::new(UNITS).join(&unit);
    if file.exists() {
        tools::run("systemctl", &[&"disable", &unit])?;
        let settings = device_settings(file_system)?;
        if settings.exists() {
            fs::remove_dir_all(&settings)
                .map_err(|error| files::failed("remove", &settings, error))?;
        }
        fs::remove_file(&file).map_err(|error| files::failed("remove", &file, error))?;
    }
    tools::run("systemctl", &[&"daemon-reload"]).map(drop)
}
