//! Serves volumes as block devices, and prepares their file systems.

use std::{fs::File, io, os::fd::OwnedFd, path::Path, process::Stdio, sync::Arc, time::Duration};

use tidewater_client::{BlockDevice, Cluster, Io, IoDone, Volume};
use tidewater_proto::geometry::CHUNK_BYTES;
use tokio::sync::Notify;

use crate::{
    disk::Disk,
    error::{Context as _, Error, Result, step},
    file_system::Superblock,
    format::{self, Contents},
    fuse,
    helper::{Helper, Task},
    metadata::Metadata,
    nbd,
    offline_growth::OfflineGrowth,
    options::{Driver, Options},
    overlay::Overlay,
    partition, report,
    sys::{blocking, hold_mount_namespace},
    target::{Source, Target, Usage},
    udev,
};

/// Prefix of every [`Source::name`].
pub(crate) const PREFIX: &str = "tidewater-";

/// The [rules of udev](udev) recognise the devices to hide by these names.
fn unique_name(usage: &Usage) -> String {
    let mark = if usage.is_scanned { "scanned-" } else { "" };
    format!("{PREFIX}{mark}{:016x}", rand::random::<u64>())
}

/// How often a server looks for changes.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// Time between checks of a volume's size.
    pub(crate) growth: Duration,
    /// Time between checks whether an NBD device is still mounted.
    unmount: Duration,
    /// Time between checks whether the volume has been taken over.
    pub(crate) attachment: Duration,
    /// See [`Open::lazy_watch`](tidewater_client::Open::lazy_watch).
    pub(crate) is_lazy: bool,
}

impl Pace {
    pub(crate) const PROMPT: Self = Self {
        growth: Duration::from_millis(250),
        unmount: Duration::from_millis(200),
        attachment: report::PERIOD,
        is_lazy: false,
    };
    /// For a process that serves many volumes, and would otherwise spend its time polling. A problem is still reported
    /// again before the leader forgets it, after 30 s.
    pub(crate) const SHARED: Self = Self {
        growth: Duration::from_secs(20),
        unmount: Duration::from_secs(2),
        attachment: Duration::from_secs(20),
        is_lazy: true,
    };

    /// The source of a handover learns of it from its watch, which therefore must not pause.
    pub(crate) fn watching_if(self, is_movable: bool) -> Self {
        Self { is_lazy: self.is_lazy && !is_movable, ..self }
    }
}

/// Volumes that are being served as block devices.
pub(crate) struct Exports {
    pub(crate) disks: Vec<Disk>,
    pub(crate) targets: Vec<Target>,
    /// Whether another process could continue to serve the devices.
    pub(crate) can_hand_over: bool,
    pub(crate) fuse: Option<fuse::Server>,
    pub(crate) devices: Vec<nbd::Device>,
    /// The detached FUSE mount, until it is handed to the process that mounts.
    root: Option<OwnedFd>,
    pub(crate) helper: Helper,
    pub(crate) pace: Pace,
    /// Starts an attempt to grow without waiting for the next check.
    pub(crate) grow_now: Arc<Notify>,
}

impl Exports {
    fn new(disks: Vec<Disk>, targets: Vec<Target>, helper: Helper) -> Self {
        hold_mount_namespace();
        let devices = Vec::new();
        let pace = Pace::PROMPT;
        let grow_now = Arc::default();
        let can_hand_over = true;
        let fuse = None;
        let root = None;
        Self { disks, targets, can_hand_over, fuse, devices, root, helper, pace, grow_now }
    }

    pub(crate) async fn serve(volumes: Vec<(Disk, Usage)>, options: &Options) -> Result<Self> {
        // A container may see the host's udev without being allowed to configure it.
        if let Err(error) = blocking(udev::install_rules).await {
            tracing::warn!(%error, "cannot install the rules that hide the device from udev");
        }
        let target = |usage: Usage| Target {
            source: Source { name: unique_name(&usage), nbd: None },
            usage,
        };
        let (disks, targets) =
            volumes.into_iter().map(|(disk, usage)| (disk.within(&usage), target(usage))).unzip();
        let mut this = Self::new(disks, targets, options.helper);
        if options.driver == Driver::Fuse {
            let created = fuse::create().context(step::FUSE)?;
            this.root = Some(created.root);
            this.can_hand_over = created.can_resend;
            this.serve_files(created.device).context(step::FUSE)?;
            return Ok(this);
        }
        for (disk, Target { source, .. }) in this.disks.iter().zip(&mut this.targets) {
            let device = nbd::Device::connect(disk.clone(), source.name.clone(), options.helper);
            let device = device.await.context(step::NBD_DEVICE)?;
            source.nbd = Some(device.index);
            this.devices.push(device);
        }
        Ok(this)
    }

    /// Continues the work of a dead server, whose writes must be fenced by now. `fuse` is its FUSE connection.
    pub(crate) fn adopt(disk: Disk, target: Target, fuse: File, helper: Helper) -> Result<Self> {
        let disk = disk.within(&target.usage);
        let Source { name, nbd } = target.source.clone();
        let mut this = Self::new(vec![disk.clone()], vec![target], helper);
        if let Some(index) = nbd {
            this.devices.push(nbd::Device::serve(disk, index, name, None));
        } else {
            // This fails only if the connection has ended, which the server then notices.
            drop(fuse::Server::resend(&fuse));
            this.serve_files(fuse)?;
        }
        Ok(this)
    }

    fn serve_files(&mut self, device: File) -> io::Result<()> {
        let names = self.targets.iter().map(|target| target.source.name.clone());
        self.fuse = Some(fuse::Server::start(device, names.zip(self.disks.clone()).collect())?);
        Ok(())
    }

    /// The standard input of the one helper that attaches the FUSE files.
    pub(crate) fn take_root(&mut self) -> Stdio {
        self.root.take().map_or_else(Stdio::null, Stdio::from)
    }

    /// Reports a volume's new size to the kernel. A loop device must then be resized by a helper.
    pub(crate) async fn resize(&self, index: usize, size: u64) -> io::Result<()> {
        if let Some(fuse) = &self.fuse {
            return fuse.resized(index, size);
        }
        self.devices[index].resize(size, &self.disks[index]).await?;
        partition::devices::hide(&self.targets[index], self.helper).await;
        Ok(())
    }

    /// Waits until every file system is unmounted in all namespaces, and every raw device is detached.
    pub(crate) async fn unused(&self) {
        if let Some(fuse) = &self.fuse {
            fuse.unused().await;
        }
        for (device, target) in self.devices.iter().zip(&self.targets) {
            if target.usage.directory.is_some() {
                device.unmounted(self.pace.unmount).await;
            } else {
                device.disconnected().await;
            }
        }
    }
}

/// Prepares the volume `name` for mounting at `directory`. Only a volume without any data is formatted. The journal of a
/// read-only volume is replayed into the file `overlay`.
pub(crate) async fn prepare(
    cluster: &Cluster,
    name: &str,
    volume: &Volume,
    directory: &Path,
    options: &Options,
    overlay: Option<&Path>,
) -> Result<(Disk, Usage)> {
    let growth = OfflineGrowth { cluster, name, volume };
    Box::pin(growth.recover()).await?;
    let formatted = format_if_blank(volume, directory, options).await?;
    let info = volume.info();
    let (usage, found) = examine(volume, directory, options).await?;
    let is_smaller = !info.read_only && found.is_some_and(|found| !found.fills(info.size_bytes));
    // A partition does not grow with its volume.
    let is_partition = usage.start().is_some();
    let can_grow = match found.filter(|_| is_smaller && !is_partition) {
        Some(found) => has_missed_a_resize(volume, found).await?,
        None => false,
    };
    let keeps_size = is_partition || is_smaller && !can_grow;
    let usage = Usage { formatted, can_grow, keeps_size, ..usage };
    Box::pin(growth.attempt(&usage, options)).await?;
    let disk = Disk::new(Some(volume.clone()));
    let needs_replay = info.read_only && !found.is_some_and(|found| found.is_clean);
    if let Some(path) = overlay.filter(|_| needs_replay) {
        return Ok((replay(disk, &usage, options, path).await?, usage));
    }
    let metadata = Metadata::protect(volume, usage.start()).await;
    Arc::clone(&metadata).load(volume.clone()).await;
    Ok((disk.tracking(metadata), usage))
}

/// Finds the file system to mount at `directory`.
pub(crate) async fn examine(
    device: &impl BlockDevice,
    directory: &Path,
    options: &Options,
) -> Result<(Usage, Option<Superblock>)> {
    let choice = Box::pin(partition::choose(device, &options.partitions)).await?;
    let found = Superblock::parse(&partition::head(device, choice.start()).await?);
    let usage = Usage {
        directory: Some(directory.to_path_buf()),
        kind: found.map(|found| found.kind),
        read_only: device.info().read_only,
        options: options.mount_options.clone(),
        // A partitioned image is usually another machine's disk.
        is_untrusted: options.is_untrusted || choice.start().is_some(),
        notes: choice.notes(),
        partition: choice.partition,
        logical_volume: choice.logical_volume,
        partitions: choice.partition.map(|_| choice.contents.partitions),
        ..Usage::default()
    };
    Ok((usage, found))
}

/// Replays the journal of a read-only disk into the file at `path`, and returns the disk with those changes.
pub(crate) async fn replay(
    disk: Disk,
    usage: &Usage,
    options: &Options,
    path: &Path,
) -> Result<Disk> {
    let overlay = Overlay::open(path).context(format!("create {}", path.display()))?;
    let disk = disk.with_overlay(Some(overlay));
    let mut writable =
        Exports::serve(vec![(disk.writing_to_overlay(), usage.clone())], options).await?;
    let replayed =
        Task::Replay(writable.targets[0].clone()).run(options.helper, writable.take_root()).await;
    replayed.map_err(|error| {
        if usage.kind.is_some() {
            return Error::Replay { overlay: path.to_path_buf(), source: error.into() };
        }
        // Without a known superblock, nothing suggests that there was a journal.
        let reason = format!("no file system was recognised: {}", error.with_causes());
        Error::with_hint(reason, "choose another --partition, or attach the volume as a raw device")
    })?;
    writable.unused().await;
    // The next device may get the same index.
    writable.devices.iter_mut().for_each(nbd::Device::dismiss_guard);
    Ok(disk)
}

/// Whether a file system that is smaller than its volume has filled it at an earlier size. If those sizes are not
/// known, it counts as having done so unless data is stored behind it.
async fn has_missed_a_resize(volume: &Volume, found: Superblock) -> Result<bool> {
    if !volume.sizes().is_empty() {
        return Ok(volume
            .sizes()
            .iter()
            .any(|&size| size >= found.size_bytes && found.fills(size)));
    }
    let mut offset = found.size_bytes.next_multiple_of(CHUNK_BYTES);
    let end = volume.info().size_bytes;
    while offset < end {
        let IoDone::Extents(runs) =
            volume.submit(Io::Extents { offset, len: end - offset }).await?
        else {
            return Ok(false);
        };
        if runs.iter().any(|run| run.data) {
            return Ok(false);
        }
        offset += runs.iter().map(|run| run.len).sum::<u64>();
    }
    Ok(true)
}

/// Creates a file system if the volume needs one and the options allow it. Returns whether it did.
async fn format_if_blank(volume: &Volume, directory: &Path, options: &Options) -> Result<bool> {
    let (interrupted, leftovers) = match format::inspect(volume).await? {
        Contents::Data => return Ok(false),
        Contents::Blank => (false, Vec::new()),
        Contents::Unfinished(leftovers) => (true, leftovers),
    };
    let directory = directory.to_path_buf();
    if !options.format {
        return Err(Error::Unformatted { directory, interrupted });
    }
    let formatted = format::format(volume, options.file_system, &leftovers).await;
    formatted.map_err(|error| Error::Format { directory, source: error.into() })?;
    Ok(true)
}
