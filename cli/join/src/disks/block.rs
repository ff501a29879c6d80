//! What the kernel reports about a block device: its identity, its tier and its users.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};
use serde::Deserialize;
use tidewater_base::{config::TierName, failure::Failure};
use tidewater_proto::units::ByteSize;

use super::tools;
use crate::files;

const SYSFS: &str = "/sys/class/block";
const STABLE_LINKS: &str = "/dev/disk/by-id";
/// Unit of a device's `size` in sysfs, regardless of its block size.
const SECTOR_BYTES: u64 = 512;

/// Virtual disks report rotation whatever backs them. These are prefixes of their names, and parts of their models.
const VIRTUAL_NAMES: [&str; 5] = ["vd", "xvd", "loop", "nbd", "rbd"];
const VIRTUAL_MODELS: [&str; 5] = ["qemu", "vbox", "virtual", "persistentdisk", "blockvolume"];

/// One row of `lsblk --json`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    kname: String,
    #[serde(rename = "type")]
    kind: String,
    size: u64,
    ro: bool,
    rota: bool,
    tran: Option<String>,
    model: Option<String>,
    serial: Option<String>,
    wwn: Option<String>,
}

#[derive(Deserialize)]
struct Listing {
    blockdevices: Vec<Row>,
}

impl Row {
    fn tier(&self) -> TierName {
        let model = self.model.as_deref().unwrap_or_default().to_lowercase();
        let is_virtual = VIRTUAL_NAMES.iter().any(|prefix| self.kname.starts_with(prefix))
            || VIRTUAL_MODELS.iter().any(|part| model.contains(part));
        match self.tran.as_deref() {
            _ if self.rota && !is_virtual => TierName::Hdd,
            Some("sata" | "ata" | "sas") => TierName::Ssd,
            _ => TierName::Nvme,
        }
    }
}

/// A disk, a partition or a device that is stacked on them.
#[derive(Clone, Debug)]
pub(super) struct BlockDevice {
    /// The device, and then those below it. Never empty.
    stack: Vec<Row>,
}

impl BlockDevice {
    pub(super) fn at(path: &Path) -> Result<Self, Failure> {
        let columns = "--output=KNAME,TYPE,SIZE,RO,ROTA,TRAN,MODEL,SERIAL,WWN";
        let text = tools::run(
            "lsblk",
            &[&"--json", &"--bytes", &"--list", &"--inverse", &columns, &"--", &path],
        )?;
        let listing: Listing =
            serde_json::from_str(&text).map_err(|error| files::failed("inspect", path, error))?;
        let own = fs::canonicalize(path).map_err(|error| files::failed("inspect", path, error))?;
        let mut stack = listing.blockdevices;
        // A list is sorted by device number, and not from the top of the stack.
        stack.sort_by_key(|row| !own.ends_with(&row.kname));
        if stack.is_empty() {
            return Err(files::failed("inspect", path, "lsblk does not list it"));
        }
        Ok(Self { stack })
    }

    /// Finds the block device with this `st_dev` number. Returns `None` for ZFS and btrfs, whose numbers are anonymous.
    pub(super) fn with_number(number: u64) -> Option<Self> {
        let link = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        Self::at(&Path::new("/dev").join(link.ok()?.file_name()?)).ok()
    }

    /// The paths of this device and of those below it.
    pub(super) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.stack.iter().map(|row| Path::new("/dev").join(&row.kname))
    }

    pub(super) fn path(&self) -> PathBuf {
        Path::new("/dev").join(&self.stack[0].kname)
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.stack[0].size
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.stack[0].ro
    }

    /// The hardware under the device, or else the device itself.
    fn disks(&self) -> Vec<&Row> {
        let disks: Vec<_> = self.stack.iter().filter(|row| row.kind == "disk").collect();
        if disks.is_empty() { self.stack.iter().collect() } else { disks }
    }

    /// A device that spans several disks is as slow as the slowest.
    pub(super) fn tier(&self) -> TierName {
        self.disks().into_iter().map(Row::tier).max_by_key(|&tier| tier as u8).unwrap_or_default()
    }

    /// The model, the serial number and the size.
    pub(super) fn describe(&self) -> String {
        let disk = self.disks()[0];
        let known =
            |value: &Option<String>| value.as_deref().unwrap_or("unknown").trim().to_owned();
        let size = ByteSize(self.size_bytes());
        format!("model {}, serial number {}, {size}", known(&disk.model), known(&disk.serial))
    }

    /// Whether both devices lead to the same storage, as the paths of a multipath disk do.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let storage = |device: &Self| match &device.stack[0] {
            row if row.kind == "disk" => row.wwn.clone(),
            _ => fs::read_to_string(device.sysfs().join("loop/backing_file")).ok(),
        };
        self.path() == other.path() || storage(self).is_some_and(|own| storage(other) == Some(own))
    }

    fn sysfs(&self) -> PathBuf {
        Path::new(SYSFS).join(&self.stack[0].kname)
    }

    /// The devices that are stacked on this one.
    pub(super) fn holders(&self) -> Vec<String> {
        names_in(&self.sysfs().join("holders"))
    }

    pub(super) fn partitions(&self) -> Vec<String> {
        let mut names = names_in(&self.sysfs());
        names.retain(|name| self.sysfs().join(name).join("partition").exists());
        names
    }

    /// A path that names this device after a reboot too, if udev has created one.
    pub(super) fn stable_path(&self) -> PathBuf {
        let links = Path::new(STABLE_LINKS);
        let mut paths = names_in(links).into_iter().map(|name| links.join(name));
        let own = self.path();
        paths.find(|link| link.canonicalize().is_ok_and(|target| target == own)).unwrap_or(own)
    }
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    names.sort();
    names
}

/// The devices of this size that are not part of another device.
pub(super) fn unstacked_of_size(size_bytes: u64) -> Vec<PathBuf> {
    let matches = |name: &String| {
        let directory = Path::new(SYSFS).join(name);
        let sectors = fs::read_to_string(directory.join("size")).unwrap_or_default();
        sectors.trim().parse() == Ok(size_bytes / SECTOR_BYTES)
            && names_in(&directory.join("holders")).is_empty()
    };
    let names = names_in(Path::new(SYSFS)).into_iter().filter(matches);
    names.map(|name| Path::new("/dev").join(name)).collect()
}

/// The start of an XFS superblock.
pub(super) struct Superblock {
    pub(super) uuid: uuid::Uuid,
    pub(super) label: String,
}

impl Superblock {
    /// Reads the fields itself, because blkid ignores a superblock whose `mkfs` was interrupted.
    pub(super) fn read(device: &Path) -> io::Result<Option<Self>> {
        let mut bytes = [0; 120];
        File::open(device)?.read_exact_at(&mut bytes, 0)?;
        // The offsets are those of `sb_uuid` and `sb_fname`.
        let uuid = uuid::Uuid::from_slice(&bytes[32..48]).map_err(io::Error::other)?;
        let label = String::from_utf8_lossy(&bytes[108..]).trim_end_matches('\0').to_owned();
        Ok(bytes.starts_with(b"XFSB").then_some(Self { uuid, label }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(rows: &str) -> BlockDevice {
        BlockDevice { stack: serde_json::from_str(&format!("[{rows}]")).expect("JSON") }
    }

    #[test]
    fn the_tier_follows_the_hardware_and_ignores_virtual_rotation() {
        for (fields, tier) in [
            (r#""kname":"sda","rota":true,"tran":"sas""#, TierName::Hdd),
            (r#""kname":"sda","rota":true,"tran":null"#, TierName::Hdd),
            (r#""kname":"sda","rota":false,"tran":"sata""#, TierName::Ssd),
            (r#""kname":"sda","rota":true,"tran":"sata","model":"QEMU HARDDISK""#, TierName::Ssd),
            (r#""kname":"sda","rota":true,"model":"Virtual Disk""#, TierName::Nvme),
            (r#""kname":"vda","rota":true"#, TierName::Nvme),
            (r#""kname":"nvme0n1","rota":false,"tran":"nvme""#, TierName::Nvme),
        ] {
            assert_eq!(device(&format!(r#"{{"type":"disk",{fields}}}"#)).tier(), tier, "{fields}");
        }
        let mirror = r#"{"kname":"md0","type":"raid1"}, {"kname":"nvme0n1","type":"disk"},
                        {"kname":"sda","type":"disk","tran":"sata"}"#;
        assert_eq!(device(mirror).tier(), TierName::Ssd);
    }

    #[test]
    fn paths_of_one_disk_are_the_same_device_but_its_partitions_are_not() {
        let named = |name: &str, kind: &str| {
            device(&format!(r#"{{"kname":"{name}","type":"{kind}","wwn":"0x5000"}}"#))
        };
        assert!(named("sdy", "disk").is_same(&named("sdz", "disk")));
        assert!(!named("sdy1", "part").is_same(&named("sdy2", "part")));
    }
}
