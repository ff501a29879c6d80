//! Serves a backup as a read-only mount, without a cluster.
//!
//! The mount has an entry and a keeper like any other. A backup never changes, so a new server only opens it again.

mod device;

use std::{fs::File, path::Path, sync::Arc, time::Duration};

use tidewater_backup::{Backup, ErrorKind, Reader, Ticket};
use tokio::time::sleep;

pub(crate) use self::device::BackupDevice;
use crate::{
    control::{self, Mount},
    disk::Disk,
    error::{Context as _, Error, Result},
    exports::{self, Exports},
    file_system::has_signature,
    helper::{Task, own_binary},
    key,
    lifecycle::{self, StopSignals},
    options::Options,
    overlay::Overlay,
    partition::{self, Partitions},
    registry::{Entry, Record, Role, file},
};

const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// Mounts a backup at `directory`, calls `on_mounted`, and serves the mount until it is unmounted, which SIGTERM and
/// SIGINT also request. Prunes spare the backup meanwhile.
///
/// The process must serve nothing else, and must exit afterwards.
pub async fn serve_backup(
    ticket: &Ticket,
    directory: &Path,
    options: &Options,
    on_mounted: impl FnOnce(&Backup, Mount),
) -> Result<()> {
    let reader = Reader::open(ticket).await?;
    let directory = lifecycle::mount_point(directory)?;
    // From here on, a signal must not leave the keys or the repository's lock behind.
    let mut signals = StopSignals::listen()?;
    let (entry, _lock) = Entry::create_unclaimed().context("record the mount under /run")?;
    let serve = async {
        key::store_ticket(&entry, ticket).context(entry.recording())?;
        let device = BackupDevice::new(&reader);
        let mounted = mount(&entry, reader.backup(), &device, &directory, options).await;
        let (record, mut exports) =
            mounted.map_err(|error| device.take_failure().map_or(error, Error::from))?;
        lifecycle::start_keeper(&entry, &mut exports).await;
        on_mounted(reader.backup(), Mount::new(&entry, &record));
        lifecycle::released(&record, &exports, &mut signals).await;
        Ok(())
    };
    let result = protected(&reader, Box::pin(serve)).await;
    lifecycle::finish(&entry, result)
}

async fn protected<T>(reader: &Reader, work: impl Future<Output = T>) -> T {
    let warn =
        |error| tracing::warn!(%error, "a prune could remove the backup while it is mounted");
    reader.protect(warn, work).await
}

async fn mount(
    entry: &Entry,
    backup: &Backup,
    device: &BackupDevice,
    directory: &Path,
    options: &Options,
) -> Result<(Record, Exports)> {
    let (mut usage, superblock) = exports::examine(device, directory, options).await?;
    usage.is_untrusted = true;
    let head = partition::head(device, usage.start()).await?;
    if options.partitions == Partitions::Detect && !has_signature(&head) {
        let hint = "restore the backup, and attach the volume as a raw device";
        return Err(Error::with_hint("it holds no known file system", hint));
    }
    let mut disk = Disk::of_backup(Some(device.clone()));
    if !superblock.is_some_and(|found| found.is_clean) {
        disk = exports::replay(disk, &usage, options, &entry.path(file::OVERLAY)).await?;
    }
    let mut exports = Exports::serve(vec![(disk, usage)], options).await?;
    let record = Record {
        volume: format!("{}@{}", backup.manifest.source.volume, backup.id),
        is_backup: true,
        target: exports.targets[0].clone(),
        can_hand_over: exports.can_hand_over,
        ..Record::default()
    };
    control::record_own_binary(entry).context(entry.recording())?;
    entry.set_record(&record).context(entry.recording())?;
    entry.announce(Role::Server, true).context(entry.recording())?;
    Task::Mount(record.target.clone()).run(options.helper, exports.take_root()).await?;
    Ok((record, exports))
}

/// Serves the mount of a dead server on its `connection`.
pub(crate) async fn resume(entry: &Entry, record: &Record, connection: File) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let reader = reopen(entry).await;
    let lost = reader
        .as_ref()
        .err()
        .map(|error| format!("its server cannot resume: {}", error.with_causes()));
    entry.overwrite(file::LOST, &lost.unwrap_or_default())?;
    let device = reader.as_ref().ok().map(BackupDevice::new);
    let disk = Disk::of_backup(device).with_overlay(Overlay::of(entry)?);
    let exports = Exports::adopt(disk, record.target.clone(), connection, own_binary)?;
    entry.announce(Role::Server, true)?;
    let released = lifecycle::released(record, &exports, &mut signals);
    match reader {
        Ok(reader) => protected(&reader, released).await,
        Err(_) => released.await,
    }
    lifecycle::finish(entry, Ok(()))
}

/// Opens the backup, and waits for as long as its repository is unreachable.
async fn reopen(entry: &Entry) -> Result<Arc<Reader>> {
    let ticket = key::load_ticket(entry).context("read the backup's keys")?;
    loop {
        match Reader::open(&ticket).await {
            Err(error) if error.kind == ErrorKind::Storage => sleep(REOPEN_PAUSE).await,
            opened => return Ok(opened?),
        }
    }
}
