//! The identity and health of the disks under a chunkserver's directories.
//!
//! The chunkserver may not query disks, so a timer runs `chunkserver check-disks` as root. That command writes one
//! [`Record`] per disk, and the chunkserver only reads the records. A disk that hangs therefore cannot delay it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `check` | the command |
//! | `smart` | interpreting the output of `smartctl` (pure) |
//! | `sysfs` | finding the disks under a directory |

mod check;
mod smart;
mod sysfs;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tidewater_chunkserver::store::StoreConfig;
use tidewater_proto::{
    health::JOURNAL_DEVICE,
    rpc::{DiskHealth, DiskReport},
};
use tokio::sync::watch;

pub(super) use self::check::run as check;

const DIRECTORY: &str = "/run/tidewater-disks";
const DIRECTORY_VARIABLE: &str = "TIDEWATER_DISK_HEALTH_DIR";
const READ_INTERVAL: Duration = Duration::from_secs(2);
/// The timer runs every ten minutes.
const STALE_SECONDS: u64 = 3_600;

/// What is known about one disk. Times are seconds since the boot, because the records do not outlast it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Record {
    /// Such as `/dev/nvme0n1`.
    node: String,
    /// The directories of the chunkserver's configuration that are on this disk.
    directories: Vec<PathBuf>,
    model: String,
    serial: String,
    wear_percent: Option<u32>,
    /// When the disk last reported its health.
    assessed_at: Option<u64>,
    /// Why the disk is expected to fail.
    failing: Option<String>,
    uncorrectable_errors: Option<u64>,
    errors_grew_at: Option<u64>,
}

fn directory() -> PathBuf {
    let chosen = std::env::var_os(DIRECTORY_VARIABLE).filter(|path| !path.is_empty());
    chosen.map_or_else(|| DIRECTORY.into(), PathBuf::from)
}

fn seconds_since_boot() -> u64 {
    clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs()
}

/// The readable records, by the paths of their files.
fn read_records(directory: &Path) -> BTreeMap<PathBuf, Record> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
        .filter_map(|path| {
            Some((path.clone(), serde_json::from_slice(&fs::read(path).ok()?).ok()?))
        })
        .collect()
}

/// Returns the reports for the store's heartbeats, which a thread keeps current.
pub(super) fn follow(store: &StoreConfig) -> watch::Receiver<Vec<DiskReport>> {
    let data_dir = store.dir.clone();
    let devices: Vec<_> = store.devices.iter().map(|d| (d.name.clone(), d.path.clone())).collect();
    let read = move || {
        let records: Vec<_> = read_records(&directory()).into_values().collect();
        reports(&data_dir, &devices, &records, seconds_since_boot())
    };
    let (sender, receiver) = watch::channel(read());
    std::thread::spawn(move || {
        while sender.send(read()).is_ok() {
            std::thread::sleep(READ_INTERVAL);
        }
    });
    receiver
}

/// One report for each disk of each device, and for each disk that holds only the journal.
fn reports(
    data_dir: &Path,
    devices: &[(String, PathBuf)],
    records: &[Record],
    now: u64,
) -> Vec<DiskReport> {
    let holds = |record: &Record, path: &Path| record.directories.iter().any(|own| own == path);
    let report = |device: &str, path: &Path, record: &Record| {
        let is_fresh = record.assessed_at.is_some_and(|at| now.saturating_sub(at) < STALE_SECONDS);
        let reason = record.failing.clone().filter(|_| is_fresh);
        let health = match reason {
            Some(_) => DiskHealth::Failing,
            None if is_fresh => DiskHealth::Good,
            None => DiskHealth::Unknown,
        };
        DiskReport {
            device: device.to_owned(),
            path: path.display().to_string(),
            node: record.node.clone(),
            model: record.model.clone(),
            serial: record.serial.clone(),
            wear_percent: record.wear_percent,
            health: health.into(),
            reason: reason.unwrap_or_default(),
            holds_journal: holds(record, data_dir),
        }
    };
    let mut reports = Vec::new();
    for (name, path) in devices {
        let before = reports.len();
        let own = records.iter().filter(|record| holds(record, path));
        reports.extend(own.map(|record| report(name, path, record)));
        if reports.len() == before {
            reports.push(report(name, path, &Record::default()));
        }
    }
    for record in records.iter().filter(|record| holds(record, data_dir)) {
        if !devices.iter().any(|(_, path)| holds(record, path)) {
            reports.push(report(JOURNAL_DEVICE, data_dir, record));
        }
    }
    reports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_or_missing_records_are_unknown_and_a_disk_with_only_the_journal_is_reported() {
        let record = |serial: &str, directory: &str| Record {
            serial: serial.to_owned(),
            directories: vec![directory.into()],
            assessed_at: Some(100),
            failing: Some("worn out".to_owned()),
            ..Record::default()
        };
        let records = [record("A", "/a"), record("J", "/data"), record("X", "/other")];
        let devices = [("d0".to_owned(), "/a".into()), ("d1".to_owned(), "/b".into())];
        let at = |now| -> Vec<_> {
            let show = |r: DiskReport| format!("{} {} {:?}", r.device, r.serial, r.health());
            reports(Path::new("/data"), &devices, &records, now).into_iter().map(show).collect()
        };
        assert_eq!(at(200), ["d0 A Failing", "d1  Unknown", "journal J Failing"]);
        assert_eq!(at(100 + STALE_SECONDS), ["d0 A Unknown", "d1  Unknown", "journal J Unknown"]);
    }
}
