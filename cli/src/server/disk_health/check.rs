//! `tidewater chunkserver check-disks`.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use futures::future::join_all;
use serde_json::Value;
use tidewater_base::process::runtime;
use tidewater_proto::atomic_file;
use tokio::{process::Command, task::spawn_blocking, time::timeout};

use super::{Record, directory, read_records, seconds_since_boot, smart, sysfs};
use crate::failure::{Code, Failure};

/// For each directory and each disk, so that one that hangs does not hide the others.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Writes the record of each disk under `directories`.
pub(crate) fn run(directories: &[PathBuf]) -> Result<(), Failure> {
    let runtime = runtime()?;
    let records = directory();
    let result = runtime.block_on(check(directories, &records));
    // A thread may be waiting for a disk.
    runtime.shutdown_background();
    result.map_err(|error| {
        Failure::new(Code::Other, format!("cannot write to {}: {error}", records.display()))
            .hint("run this command as root")
    })
}

async fn check(directories: &[PathBuf], records: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(records)?;
    let mut old = read_records(records);
    let (disks, unresolved) = resolve(directories).await;
    let checks = disks.into_iter().map(|(disk, directories)| {
        let name = disk.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let path = records.join(format!("{name}.json"));
        let previous = old.remove(&path).unwrap_or_default();
        async move {
            // sysfs writes the slashes in a device's name as exclamation marks.
            let node = format!("/dev/{}", name.replace('!', "/"));
            let record = Record { directories, ..examine(&disk, node, previous).await };
            write(&path, &record)
        }
    });
    let written = join_all(checks).await;

    // The record of a disk that has vanished stays, because it tells the operator which disk to replace.
    for (path, mut record) in old {
        record.directories.retain(|directory| unresolved.contains(directory));
        if record.directories.is_empty() {
            fs::remove_file(path)?;
        } else {
            write(&path, &record)?;
        }
    }
    written.into_iter().collect()
}

/// Returns the directories of each disk, and the directories whose disks are unknown.
async fn resolve(directories: &[PathBuf]) -> (BTreeMap<PathBuf, Vec<PathBuf>>, Vec<PathBuf>) {
    let lookups = directories.iter().map(|directory| async {
        let directory = directory.clone();
        let lookup = spawn_blocking(move || sysfs::disks_under(&directory));
        timeout(TIMEOUT, lookup).await.ok().and_then(Result::ok).unwrap_or_default()
    });
    let mut disks = BTreeMap::<_, Vec<_>>::new();
    let mut unresolved = Vec::new();
    for (directory, found) in directories.iter().zip(join_all(lookups).await) {
        if found.is_empty() {
            eprintln!("{}: no disk found", directory.display());
            unresolved.push(directory.clone());
        }
        for disk in found {
            disks.entry(disk).or_default().push(directory.clone());
        }
    }
    (disks, unresolved)
}

async fn examine(disk: &Path, node: String, previous: Record) -> Record {
    let output = smartctl(&node).await.unwrap_or_else(|error| {
        eprintln!("{node}: cannot run smartctl, which is part of smartmontools: {error}");
        Value::Null
    });
    let (model, serial) = smart::labels(&output);
    // Another disk may have taken the name, and must not inherit the count of errors.
    let is_same = serial.as_ref().is_none_or(|serial| *serial == previous.serial);
    let mut record = if is_same { previous } else { Record::default() };
    let (kernel_model, kernel_serial) = sysfs::labels(disk);
    record.model = model.or(smart::label(&record.model)).or(kernel_model).unwrap_or_default();
    record.serial = serial.or(kernel_serial).unwrap_or(record.serial);
    record.node = node;
    smart::assess(&mut record, &output, seconds_since_boot());
    record
}

async fn smartctl(node: &str) -> io::Result<Value> {
    let mut command = Command::new("smartctl");
    command.args(smart::OPTIONS).arg(node).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(TIMEOUT, command.output()).await??;
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn write(path: &Path, record: &Record) -> io::Result<()> {
    let prepare = &|file: &File| file.set_permissions(Permissions::from_mode(0o644));
    let temporary = atomic_file::Temporary::Random;
    let options = atomic_file::Options { temporary, prepare, sync: false, ..Default::default() };
    atomic_file::replace(path, serde_json::to_vec_pretty(record)?, options)
}
