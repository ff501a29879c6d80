//! The disks and the data directory that `setup` or `join` gives a new chunkserver.

use std::path::{Path, PathBuf};

use tidewater_base::{
    config::TierName,
    failure::{Code, Failure},
};
use tidewater_proto::units::ByteSize;
use toml::Value;

use super::{
    argument::JournalArg,
    configured::{self, Configured},
    disk::{self, DATA_DIRECTORY, DIRECTORY, Disk},
    record::Record,
};
use crate::{
    checks::{self, has_data},
    machine::{Machine, SYSTEM_DATA},
    options::MachineArgs,
    services::Service,
    settings::{self, set},
};

/// Empty if the command changes neither the disks nor the data directory.
#[derive(Default)]
pub(crate) struct Layout {
    disks: Vec<Disk>,
    data_directory: Option<PathBuf>,
}

/// Mounts the disks that earlier commands have prepared for the machine's chunkserver, or fails.
pub(crate) fn mount_recorded(machine: &Machine) -> Result<(), Failure> {
    if !machine.member.runs(Service::Chunkserver) {
        return Ok(());
    }
    let config = &machine.config;
    Configured::read(config)?.mount(&Record::load(config)?, config, None)
}

impl Layout {
    /// Checks the options, and changes nothing. A command that `is_finished` keeps its configuration.
    pub(crate) fn plan(
        machine: &Machine,
        args: &MachineArgs,
        is_finished: bool,
    ) -> Result<Self, Failure> {
        if !machine.member.runs(Service::Chunkserver) {
            if args.disks.is_empty() && args.journal.is_none() {
                return Ok(Self::default());
            }
            let message = "this machine runs no chunkserver, so it takes no --disk or --journal";
            return Err(Failure::new(Code::Usage, message));
        }
        let record = Record::load(&machine.config)?;
        let disks = disk::examine(&args.disks, &record)?;
        let configured = Configured::read(&machine.config)?;
        let chosen = match &args.journal {
            None => None,
            Some(JournalArg::System) => Some(machine.default_data_directory(Service::Chunkserver)),
            Some(JournalArg::Disk(path)) => {
                let disk = disks.iter().find(|disk| disk.is_named(path)).ok_or_else(|| {
                    Failure::new(
                        Code::Usage,
                        format!("--journal {} names no --disk", path.display()),
                    )
                    .hint("give one of the disks, without its tier, or `system`")
                })?;
                Some(disk.directory.join(DATA_DIRECTORY))
            }
        };
        if is_finished || has_data(machine, Service::Chunkserver)? {
            // The disks still need their label if the command was interrupted.
            let layout = Self { disks, data_directory: None };
            layout.check_unchanged(machine, &configured, chosen.as_deref())?;
            return Ok(layout);
        }
        disks.iter().try_for_each(Disk::check_empty)?;
        let data_directory = match chosen {
            Some(chosen) => Some(chosen),
            None => default_data_directory(machine, args, &disks, &configured)?,
        };
        Ok(Self { disks, data_directory })
    }

    fn check_unchanged(
        &self,
        machine: &Machine,
        configured: &Configured,
        chosen: Option<&Path>,
    ) -> Result<(), Failure> {
        for disk in &self.disks {
            if configured.find(disk, &machine.config)?.is_none() {
                let name = disk.argument.path.display();
                return Err(Failure::new(
                    Code::Conflict,
                    "the chunkserver has already been set up with other disks",
                )
                .hint(format!("omit --disk; `tidewater device add {name}` adds the disk")));
            }
        }
        let existing = machine.data_directory(Service::Chunkserver)?;
        if chosen.is_some_and(|chosen| chosen != existing) {
            let message = format!("the journal is already in {}", existing.display());
            return Err(Failure::new(Code::Conflict, message)
                .hint("omit --journal; no command moves a data directory"));
        }
        Ok(())
    }

    /// Checks the directories in which the chunkserver will keep files.
    pub(crate) fn check_directories(
        &self,
        machine: &Machine,
        is_unit: bool,
    ) -> Result<(), Failure> {
        let owner = machine.owner.as_ref();
        self.disks.iter().try_for_each(|disk| disk.check_directory(owner, is_unit))?;
        let present = machine.data_directory(Service::Chunkserver)?;
        let data = self.data_directory.as_ref().unwrap_or(&present);
        if self.disks.iter().any(|disk| data.starts_with(&disk.directory)) {
            return Ok(());
        }
        checks::data_directory(data, owner, is_unit)
    }

    /// Prepares the disks, and writes them to the configuration. Safe to repeat.
    pub(crate) fn apply(&self, machine: &Machine) -> Result<(), Failure> {
        let Some(data_directory) = &self.data_directory else { return Ok(()) };
        self.print(data_directory);
        let mut record = Record::load(&machine.config)?;
        for disk in &self.disks {
            disk.prepare(&mut record, &machine.config, machine.owner.as_ref())?;
        }
        settings::edit_file(&machine.config_file(Service::Chunkserver), |table| {
            set(table, "data-dir", data_directory.to_string_lossy().into_owned());
            if !self.disks.is_empty() {
                let devices = self.merge(configured::entries(table));
                set(table, "device", devices);
                table.remove("give-up-device");
            }
        })
    }

    /// Drops the disks of an earlier run, so that repeating the command corrects a wrong disk. Keeps the devices and
    /// the keys that the operator has written.
    fn merge(&self, mut listed: Vec<toml::Table>) -> Vec<toml::Table> {
        let path = |entry: &toml::Table| {
            PathBuf::from(entry.get("path").and_then(Value::as_str).unwrap_or_default())
        };
        listed.retain(|entry| {
            !path(entry).ends_with(DIRECTORY)
                || self.disks.iter().any(|disk| disk.directory == path(entry))
        });
        for disk in &self.disks {
            match listed.iter_mut().find(|entry| path(entry) == disk.directory) {
                Some(old) if disk.argument.tier.is_none() && old.contains_key("tier") => {}
                Some(old) => old.extend(configured::entry(disk)),
                None => listed.push(configured::entry(disk)),
            }
        }
        // Names from an earlier server could collide with the names that follow from positions.
        if listed.iter().all(|entry| path(entry).ends_with(DIRECTORY))
            && listed.iter().any(|entry| !entry.contains_key("name"))
        {
            for entry in &mut listed {
                entry.remove("name");
            }
        }
        listed
    }

    fn print(&self, data_directory: &Path) {
        self.disks.iter().for_each(Disk::print);
        let Some(disk) = self.disks.iter().find(|disk| data_directory.starts_with(&disk.directory))
        else {
            eprintln!("the journal and the catalog go to {}", data_directory.display());
            return;
        };
        let name = disk.argument.path.display();
        eprintln!(
            "the journal and the catalog go to {name}; losing that disk loses this chunkserver"
        );
        if self.disks.len() > 1 {
            eprintln!(
                "the replicas on its other disks are then rebuilt too; if the system disk is mirrored and fast, prefer --journal system"
            );
        }
        let all_bytes: u64 = self.disks.iter().map(|disk| disk.size_bytes).sum();
        let catalog = ByteSize(all_bytes / super::CATALOG_SHARE);
        if catalog.0 > disk.size_bytes / 2 {
            eprintln!(
                "warning: the catalog of these disks can grow to {catalog}, which is more than half of {name}"
            );
        }
    }

    /// Marks the disks as those of `cluster`.
    pub(crate) fn label(&self, cluster: &str) -> Result<(), Failure> {
        self.disks.iter().try_for_each(|disk| disk.label(cluster))
    }
}

/// The data directory of a new chunkserver without `--journal`, or `None` if nothing changes.
fn default_data_directory(
    machine: &Machine,
    args: &MachineArgs,
    disks: &[Disk],
    configured: &Configured,
) -> Result<Option<PathBuf>, Failure> {
    let system = machine.default_data_directory(Service::Chunkserver);
    let present = machine.data_directory(Service::Chunkserver)?;
    let device =
        configured.devices.iter().find(|device| present.parent() == Some(&device.directory));
    if disks.is_empty() {
        return match device {
            Some(device) if !device.directory.is_dir() => {
                let message = format!("{} is configured, but missing", device.directory.display());
                Err(Failure::new(Code::Conflict, message).hint("name every disk with --disk"))
            }
            _ => Ok(None),
        };
    }
    if args.data_dir.is_some() {
        return Ok(Some(system));
    }
    // Neither the packaged directory nor the choice of an earlier run is the operator's choice.
    if device.is_none()
        && present != system
        && present != Path::new(SYSTEM_DATA).join(Service::Chunkserver.name())
    {
        return Ok(Some(present));
    }
    let fastest =
        disks.iter().filter(|disk| disk.tier != TierName::Hdd).min_by_key(|disk| disk.tier as u8);
    Ok(Some(fastest.map_or(system, |disk| disk.directory.join(DATA_DIRECTORY))))
}
