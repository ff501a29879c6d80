//! `tidewater device add`: gives this host's chunkserver another disk, or replaces one.

use std::{
    fs::File,
    io::Read as _,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use serde::Serialize;
use tidewater_base::{
    config::{self, ChunkserverFile, TierName},
    failure::{Code, Failure},
};
use tidewater_proto::{locations::SLOTS_FILE, shell::quoted};

use super::{
    argument::{DiskArg, tier_name},
    configured::{self, Configured, Device},
    disk::{self, DATA_DIRECTORY, Disk},
    mounts,
    record::Record,
};
use crate::{
    checks,
    files::{self, Account},
    machine,
    progress::Progress,
    settings::{self, set},
};

/// A disk that does not answer within this time counts as dead.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The disk to add.
#[derive(Debug, clap::Args)]
pub struct AddDeviceArgs {
    /// Blank block device, or the directory of a mounted disk; TIER is nvme, ssd or hdd (default: from the hardware)
    #[arg(value_name = "DISK[:TIER]")]
    disk: DiskArg,
    /// Remove this device, and have its replicas rebuilt
    #[arg(long, value_name = "NAME")]
    replace: Option<String>,
    /// Directory of chunkserver.toml (default `TIDEWATER_CONFIG_DIR`, /etc/tidewater for root, or ~/.config/tidewater)
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
}

/// The result of `device add`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct AddedDevice {
    /// Name of the device.
    pub name: String,
    /// `nvme`, `ssd` or `hdd`.
    pub tier: &'static str,
    /// The device's directory.
    pub path: PathBuf,
    /// Name of the device that it replaces.
    pub replaces: Option<String>,
    /// False if the disk already was this device.
    pub changed: bool,
}

/// A disk that has passed every check. It holds the lock on the configuration directory.
pub struct NewDevice {
    config: PathBuf,
    disk: Disk,
    record: Record,
    /// Includes an implicit `d0`.
    configured: Configured,
    owner: Option<Account>,
    /// The device to remove, unless an earlier run has removed it.
    replaced: Option<String>,
    /// Whether the data directory was lost with that device.
    is_new_server: bool,
    _lock: File,
}

/// Whether the start of `file` can be read. The thread of a read that hangs is abandoned.
fn is_readable(file: PathBuf) -> bool {
    let (sender, result) = mpsc::channel();
    thread::spawn(move || {
        sender.send(File::open(file).and_then(|mut file| file.read(&mut [0])).is_ok())
    });
    result.recv_timeout(READ_TIMEOUT).unwrap_or(false)
}

/// The user of the chunkserver, unless that is the caller. Its key has the same owner as its data.
fn server_account(file: &Path, data_directory: &Path) -> Result<Option<Account>, Failure> {
    let tls = config::read::<ChunkserverFile>(file)?.tls.dir;
    let mut owned = [data_directory].into_iter().chain(tls.as_deref());
    let found = owned.find_map(|path| path.metadata().ok());
    let found =
        found.ok_or_else(|| files::failed("find the owner of", data_directory, "it is missing"))?;
    let account = Account { name: found.uid().to_string(), uid: found.uid(), gid: found.gid() };
    Ok(Some(account).filter(|account| account.uid != rustix::process::geteuid().as_raw()))
}

impl NewDevice {
    /// Checks the request. Changes nothing, except that it mounts the server's other disks.
    pub fn check(args: &AddDeviceArgs) -> Result<Self, Failure> {
        let config = machine::config_directory(args.config_dir.as_deref())?;
        let file = configured::file(&config);
        let no_server = || {
            Failure::new(Code::NotFound, format!("{} describes no chunkserver that has started", file.display()))
                .hint("run this command as root on the disk's host; a new host takes its disks in `setup` or `join`")
        };
        let data_directory = Configured::read(&config)?.data_directory.ok_or_else(no_server)?;
        let lock = machine::lock(&config)?;
        let mut configured = Configured::read(&config)?;
        if configured.devices.is_empty() {
            let (name, directory) = config::DeviceFile::default().locate(0, &data_directory);
            configured.devices.push(Device { name, directory, tier: TierName::default() });
        }
        let record = Record::load(&config)?;
        let replaced = args
            .replace
            .as_deref()
            .map(|name| find_replaced(&configured, name))
            .transpose()?
            .flatten();
        configured.mount(&record, &config, args.replace.as_deref())?;
        let disk = disk::examine(std::slice::from_ref(&args.disk), &record)?.remove(0);

        let has_data = is_readable(data_directory.join("identity.json"));
        let holds_journal = replaced.is_some_and(|old| {
            data_directory.starts_with(&old.directory)
                || record
                    .under(&old.directory)
                    .is_some_and(|disk| data_directory.starts_with(&disk.mount_point))
        });
        match (configured.find(&disk, &config)?, replaced) {
            (Some(same), Some(old)) if same.name != old.name => {
                let message =
                    format!("{} is already device {}", args.disk.path.display(), same.name);
                return Err(Failure::new(Code::Conflict, message).hint("name the new disk"));
            }
            (Some(_), None) => {}
            _ if !has_data && !holds_journal => return Err(no_server()),
            // A replacement may be mounted where the old disk was.
            _ => disk.check_empty()?,
        }
        if let Some(old) = replaced.filter(|_| holds_journal) {
            check_server_is_lost(&configured, old, has_data)?;
        }
        let owner = server_account(&file, &data_directory)?;
        disk.check_directory(owner.as_ref(), mounts::uses_units(&config))?;
        checks::usable(&config, None, false)?;
        let replaced = replaced.map(|old| old.name.clone());
        Ok(Self {
            config,
            disk,
            record,
            configured,
            owner,
            replaced,
            is_new_server: holds_journal,
            _lock: lock,
        })
    }

    fn old(&self) -> Option<&Device> {
        self.configured.devices.iter().find(|device| Some(&device.name) == self.replaced.as_ref())
    }

    /// The name of the device whose replicas will be given up.
    pub fn replaces(&self) -> Option<&str> {
        self.replaced.as_deref()
    }

    /// Whether the data of that device can still be read.
    pub fn replaces_readable_device(&self) -> bool {
        self.old().is_some_and(|old| {
            let is_attached = |disk| !matches!(mounts::find(disk, None), Ok(None));
            match self.record.under(&old.directory) {
                Some(disk) if !mounts::is_mounted(&disk.mount_point) => is_attached(disk),
                _ => is_readable(old.directory.join(SLOTS_FILE)),
            }
        })
    }

    /// Prepares the disk, and changes the configuration. The chunkserver uses the disk from its next start.
    pub fn add(mut self) -> Result<AddedDevice, Failure> {
        self.disk.print();
        self.disk.prepare(&mut self.record, &self.config, self.owner.as_ref())?;
        let existing =
            self.configured.find(&self.disk, &self.config)?.filter(|_| self.replaced.is_none());
        if existing.is_none() {
            // A disk that this server used earlier may have been unmounted during the first check.
            self.disk.check_empty()?;
        }
        if let Some((_, admission)) = Progress::of_server(&self.config) {
            self.disk.label(&admission.cluster)?;
        }
        let changed = existing.is_none();
        let (name, tier) = match existing {
            Some(device) => (device.name.clone(), device.tier),
            None => (self.write_configuration()?, self.disk.tier),
        };
        if self.is_new_server {
            eprintln!(
                "the journal was lost with the old disk, so a new chunkserver will register; remove the old one with \
                 `tidewater node remove` once `node list` shows no segments on it"
            );
        }
        if mounts::uses_units(&self.config) {
            eprintln!("to use the disk, run: systemctl restart tidewater-chunkserver");
        } else {
            let file = quoted(&configured::file(&self.config).to_string_lossy());
            eprintln!("to use the disk, restart: tidewater chunkserver run --config {file}");
        }
        Ok(AddedDevice {
            name,
            tier: tier_name(tier),
            path: self.disk.directory,
            replaces: self.replaced,
            changed,
        })
    }

    /// Returns the new device's name.
    fn write_configuration(&self) -> Result<String, Failure> {
        // This precedes the edit, after which a repeated command no longer knows the old disk.
        if let Some(disk) = self.old().and_then(|old| self.record.under(&old.directory))
            && !self.disk.directory.starts_with(&disk.mount_point)
        {
            mounts::forget(disk, &self.config)?;
        }
        let data_directory = self.disk.directory.join(DATA_DIRECTORY);
        if self.is_new_server {
            files::create_private(&data_directory, self.owner.as_ref())?;
        }
        let name = unused_name(&self.configured);
        settings::edit_file(&configured::file(&self.config), |table| {
            // A device without a name is known by its position, which a removal would change.
            let mut entries = configured::entries(table);
            entries.resize_with(self.configured.devices.len(), Default::default);
            let mut kept = Vec::new();
            for (mut entry, device) in entries.into_iter().zip(&self.configured.devices) {
                set(&mut entry, "name", device.name.clone());
                if Some(&device.name) != self.replaced.as_ref() {
                    kept.push(entry);
                }
            }
            let mut added = configured::entry(&self.disk);
            set(&mut added, "name", name.clone());
            kept.push(added);
            set(table, "device", kept);
            if let Some(replaced) = &self.replaced {
                let given_up = self.configured.given_up.iter().chain([replaced]);
                set(table, "give-up-device", given_up.cloned().collect::<Vec<_>>());
            }
            if self.is_new_server {
                set(table, "data-dir", data_directory.to_string_lossy().into_owned());
            }
        })?;
        Ok(name)
    }
}

/// Returns `None` if an earlier run has replaced the device.
fn find_replaced<'a>(
    configured: &'a Configured,
    name: &str,
) -> Result<Option<&'a Device>, Failure> {
    let found = configured.devices.iter().find(|device| device.name == name);
    if found.is_some() || configured.given_up.iter().any(|given_up| given_up == name) {
        return Ok(found);
    }
    let names: Vec<_> = configured.devices.iter().map(|device| device.name.as_str()).collect();
    Err(Failure::new(Code::NotFound, format!("this host has no device {name:?}"))
        .hint(format!("its devices are {}", names.join(", "))))
}

/// The journal's disk is replaced only once it is gone, and the operator has discarded what depended on it.
fn check_server_is_lost(
    configured: &Configured,
    old: &Device,
    has_data: bool,
) -> Result<(), Failure> {
    if has_data {
        let message =
            format!("device {} holds the journal and the catalog, which cannot be moved", old.name);
        return Err(Failure::new(Code::Conflict, message).hint(
            "run `tidewater node drain` for this host, stop the chunkserver, remove the disk, and repeat this command",
        ));
    }
    let others = configured.devices.iter().filter(|device| device.name != old.name);
    let files = others.map(|device| device.directory.join(SLOTS_FILE)).filter(|file| file.exists());
    let files: Vec<_> = files.map(|file| quoted(&file.to_string_lossy())).collect();
    if files.is_empty() {
        return Ok(());
    }
    let message = format!(
        "device {} held the catalog, without which the other devices cannot be read",
        old.name
    );
    Err(Failure::new(Code::Conflict, message).hint(format!(
        "if the disk is dead and `health` reports no SEGMENT_INACTIVE, stop the chunkserver, run `rm {}`, and repeat this command",
        files.join(" ")
    )))
}

/// A name that is given up must stay unused: its next device would be given up too whenever it is unmounted.
fn unused_name(configured: &Configured) -> String {
    let names = configured.devices.iter().map(|device| &device.name).chain(&configured.given_up);
    let numbers = names.filter_map(|name| name.strip_prefix('d')?.parse::<u32>().ok());
    let next = numbers.map(|number| u64::from(number) + 1).max().unwrap_or(0);
    format!("d{}", next.max(configured.devices.len() as u64))
}
