//! The devices that `chunkserver.toml` lists.

use std::path::{Path, PathBuf};

use tidewater_base::{
    config::{self, ChunkserverFile, TierName},
    failure::{Code, Failure},
};
use toml::{Table, Value};

use super::{argument::tier_name, disk::Disk, mounts, record::Record};

pub(super) struct Device {
    pub(super) name: String,
    pub(super) directory: PathBuf,
    pub(super) tier: TierName,
}

pub(super) struct Configured {
    pub(super) data_directory: Option<PathBuf>,
    /// Without the implicit `d0` of a file that lists no device.
    pub(super) devices: Vec<Device>,
    pub(super) given_up: Vec<String>,
}

pub(super) fn file(config: &Path) -> PathBuf {
    config.join("chunkserver.toml")
}

impl Configured {
    /// `config` is the configuration directory.
    pub(super) fn read(config: &Path) -> Result<Self, Failure> {
        let path = file(config);
        let file: ChunkserverFile =
            if path.exists() { config::read(&path)? } else { ChunkserverFile::default() };
        let parent = file.data_dir.clone().unwrap_or_default();
        let devices = file.device.iter().enumerate().map(|(position, device)| {
            let (name, directory) = device.locate(position, &parent);
            Device { name, directory, tier: device.tier }
        });
        Ok(Self {
            devices: devices.collect(),
            data_directory: file.data_dir,
            given_up: file.give_up_device,
        })
    }

    /// The device that `disk` already is. Refuses to change its tier.
    pub(super) fn find(&self, disk: &Disk, config: &Path) -> Result<Option<&Device>, Failure> {
        match self.devices.iter().find(|device| device.directory == disk.directory) {
            Some(Device { name, tier, .. })
                if disk.argument.tier.is_some_and(|given| given != *tier) =>
            {
                let message = format!(
                    "{} is already device {name}, with the tier {}",
                    disk.argument.path.display(),
                    tier_name(*tier)
                );
                Err(Failure::new(Code::Conflict, message).hint(format!(
                    "omit the tier, or change `tier` in {} and restart the chunkserver",
                    file(config).display()
                )))
            }
            found => Ok(found),
        }
    }

    /// Mounts the recorded disks of all devices but `except`, or fails. A server without its disks would look new.
    pub(super) fn mount(
        &self,
        record: &Record,
        config: &Path,
        except: Option<&str>,
    ) -> Result<(), Failure> {
        for Device { name, directory, .. } in &self.devices {
            if except == Some(name.as_str()) {
                continue;
            }
            let remedy = format!(
                "if the disk is dead, run `tidewater device add NEW_DISK --replace {name}`"
            );
            if let Some(file_system) = record.under(directory)
                && !mounts::is_mounted(&file_system.mount_point)
            {
                let device = mounts::find(file_system, None)?.ok_or_else(|| {
                    let message =
                        format!("the disk of device {name} is missing ({})", file_system.disk);
                    Failure::new(Code::Conflict, message).hint(format!("attach it; {remedy}"))
                })?;
                mounts::mount(file_system, &device, config)?;
            }
            if record.directories.contains(directory) && matches!(directory.try_exists(), Ok(false))
            {
                let message =
                    format!("{}, the directory of device {name}, is missing", directory.display());
                return Err(
                    Failure::new(Code::Conflict, message).hint(format!("mount its disk; {remedy}"))
                );
            }
        }
        Ok(())
    }
}

/// The `[[device]]` of a disk.
pub(super) fn entry(disk: &Disk) -> Table {
    Table::from_iter([
        ("path".to_owned(), disk.directory.to_string_lossy().into_owned().into()),
        ("tier".to_owned(), tier_name(disk.tier).into()),
    ])
}

/// The `[[device]]` tables of a file.
pub(super) fn entries(table: &Table) -> Vec<Table> {
    let listed = table.get("device").and_then(Value::as_array).into_iter().flatten();
    listed.filter_map(Value::as_table).cloned().collect()
}
