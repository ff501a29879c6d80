//! Serves one volume as a mount or a raw device of the whole host, until it is unmounted or detached.
//!
//! If the server dies, its [keeper](crate::keeper) starts another, which resumes the attachment. That fences the dead
//! server's writes before the kernel repeats its requests (INV-FENCE). If another holder has had the volume in between,
//! the kernel's cache is stale, so the mount is lost and all its I/O fails.

use std::{
    convert::Infallible,
    fs::File,
    io,
    num::NonZeroUsize,
    path::Path,
    process::Stdio,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tidewater_client::{
    BlockDevice as _, BlockDeviceExt as _, Cluster, MetaCode, Open, OpenError, Volume, rpc,
};
use tidewater_proto::tls;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    backup,
    control::{self, Mount},
    disk::Disk,
    error::{Context as _, Error, Result},
    exports::{self, Exports, Pace},
    grow,
    handover::{self, HANDED_OVER},
    helper::{Task, own_binary},
    idle, keeper, key,
    lifecycle::{self, StopSignals, keep_keeper, mount_point},
    link,
    metadata::Metadata,
    options::Options,
    overlay::Overlay,
    partition::{self, Partitions},
    registry::{Entry, Record, Role, file},
    report::Reporter,
    request::{Holder, Request},
    sys::set_io_flusher,
    target::Usage,
};

/// Time allowed for the previous server to detach the volume after a plain `umount`.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const CLAIM_PAUSE: Duration = Duration::from_millis(50);
const RESUME_PAUSE: Duration = Duration::from_millis(200);
const TICK: Duration = Duration::from_secs(1);
/// The age of a request at which its mount is listed as stalled.
const STALL: Duration = Duration::from_secs(5);
pub(crate) const TAKEN_OVER: &str = "the volume was taken over or detached";

/// The server of a mount or a raw device. I/O waits unless it [runs](Self::run).
pub struct Server {
    cluster: Cluster,
    pub(crate) entry: Entry,
    record: Record,
    pub(crate) exports: Exports,
    /// SIGTERM and SIGINT, unless the process serves for a [`SharedServer`](crate::SharedServer).
    signals: StopSignals,
    /// A restarted server holds its lock as its standard input instead.
    _lock: Option<File>,
}

fn open_options(
    entry: &Entry,
    instance: &str,
    holder: Option<&Holder>,
    read_only: bool,
    threads: Option<NonZeroUsize>,
    pace: Pace,
) -> Result<Open> {
    let options = if read_only { Open::read_only() } else { Open::exclusive() };
    let options = match holder {
        Some(holder) => {
            options.program(&holder.program, &holder.instance).topology(holder.topology())
        }
        None => options.tool("mount", instance),
    };
    let options = if pace.is_lazy { options.lazy_watch() } else { options };
    let options = if let Some(threads) = threads { options.threads(threads) } else { options };
    let key = key::load(entry).context("read the volume's key")?;
    let options = key.into_iter().fold(options, Open::unlocked);
    let state = Arc::new(entry.open(file::ATTACHMENT).context(entry.recording())?);
    // An outage must stall I/O instead of failing it, or the file system would shut down.
    Ok(options.take_over_own().failing_after_loss().io_timeout(Duration::MAX).resumable(state))
}

/// Attaches a volume. A signal cancels the attach, and releases an attachment that already exists.
async fn attach(
    cluster: &Cluster,
    name: &str,
    open: Open,
    signals: &mut StopSignals,
) -> Result<Volume> {
    let cancel = CancellationToken::new();
    let mut opening = Box::pin(cluster.volume(name).open(open.given_up_at(cancel.clone())));
    tokio::select! {
        opened = &mut opening => return Ok(opened?),
        () = signals.received() => cancel.cancel(),
    }
    if let Ok(volume) = opening.await {
        drop(volume.close().await);
    }
    Err(Error::with_hint("it was interrupted", "run the command again"))
}

/// Creates the mount's registry entry, once no running entry has the same cluster, volume, mode and directory. The new mount
/// takes over the attachment of such an earlier mount, and must not fence a file system that is still in use.
async fn claim(
    cluster: &str,
    request: &Request,
    directory: Option<&Path>,
) -> Result<(Entry, File)> {
    let identity = format!("{cluster} {} {:?} {directory:?}", request.read_only, request.volume);
    let began = Instant::now();
    loop {
        if let Some(claimed) =
            Entry::claim(&identity).context("record the mount in /run/tidewater-mounts")?
        {
            return Ok(claimed);
        }
        let volume = request.volume.clone();
        match directory.map(Path::to_path_buf) {
            None => return Err(Error::AlreadyAttached(volume)),
            Some(directory) if began.elapsed() >= CLAIM_TIMEOUT => {
                return Err(Error::StillInUse { volume, directory });
            }
            Some(_) => sleep(CLAIM_PAUSE).await,
        }
    }
}

impl Server {
    /// Attaches the volume, mounts it or creates its device, and starts the keeper.
    ///
    /// The process must serve nothing else, and must exit after [`run`](Self::run). It handles SIGTERM and SIGINT from
    /// here on.
    pub async fn start(cluster: &Cluster, request: &Request, options: &Options) -> Result<Self> {
        tidewater_proto::resources::set_up();
        set_io_flusher(true);
        let mut server = Self::create(cluster, request, options, None).await?;
        // The file system is mounted now, so no failure may stop the server.
        lifecycle::start_keeper(&server.entry, &mut server.exports).await;
        if let Err(error) = server.publish_link() {
            // Nothing uses the device yet.
            let release = Task::Release(server.record.target.clone());
            if release.run(options.helper, Stdio::null()).await.is_ok() {
                drop(Box::pin(server.run()).await);
                return Err(error);
            }
            tracing::warn!(%error, "the device has no link");
        }
        Ok(server)
    }

    /// An NBD device's guard must be dismissed first, because it would release the device behind the link.
    fn publish_link(&self) -> Result<()> {
        let Some(path) = &self.record.link else { return Ok(()) };
        link::publish(&self.record.target.source, path)
            .context(format!("create {}", path.display()))
    }

    /// Attaches the volume, and mounts it or creates its device. A shared server gives the directory of its entries.
    pub(crate) async fn create(
        cluster: &Cluster,
        request: &Request,
        options: &Options,
        shared: Option<&Path>,
    ) -> Result<Self> {
        let directory = request.directory.as_deref().map(mount_point).transpose()?;
        let is_raw = directory.is_none();
        let link = request.link.as_deref().filter(|_| is_raw).map(link::prepare).transpose()?;
        let failed = |source| OpenError::Meta { volume: request.volume.clone(), source };
        let status = cluster.status(rpc::StatusRequest {}).await.map_err(failed)?;
        let unlocked = match &request.secret {
            Some(secret) => {
                Some(cluster.volume(&request.volume).unlock(secret).await.map_err(failed)?)
            }
            None => None,
        };
        let (entry, lock) = match shared {
            Some(root) => {
                Entry::create_in(root).context(format!("record the mount in {}", root.display()))?
            }
            None => claim(&status.cluster, request, directory.as_deref()).await?,
        };
        if let Some(unlocked) = unlocked {
            let stored = key::store(&entry, &unlocked).inspect_err(|_| entry.remove());
            stored.context(format!("keep the volume's key in {}", entry.directory().display()))?;
        }
        let instance =
            directory.as_ref().map_or("device".into(), |path| path.display().to_string());
        let instance = instance.replace(char::is_control, "?");
        let pace = if shared.is_some() { Pace::SHARED } else { Pace::PROMPT };
        let is_movable = request.is_movable && is_raw;
        let open = open_options(
            &entry,
            &instance,
            request.holder.as_ref(),
            request.read_only,
            request.threads,
            pace.watching_if(is_movable),
        )?;
        // The kernel caches blocks and a file system's metadata, which a writer would make stale.
        let excludes_writers = request.read_only || !is_raw;
        let open = if excludes_writers { open.excluding_writers() } else { open };
        let open = if is_raw { open } else { open.needing_first_segment() };
        let open = if is_movable { open.accepting_handover().refusing_copies() } else { open };
        let open = if request.take_over { open.take_over() } else { open };
        let open = request.take_over_after.into_iter().fold(open, Open::take_over_after);
        // A signal must not kill the process while it has an attachment. A signal after the attach unmounts the volume at once.
        let mut signals =
            shared.is_none().then(StopSignals::listen).transpose()?.unwrap_or_default();
        let volume = attach(cluster, &request.volume, open, &mut signals).await;
        let volume = volume.inspect_err(|_| entry.remove())?;
        let started = async {
            let size = volume.info().size_bytes;
            let mut exports =
                export(cluster, &entry, &volume, directory.as_deref(), request, options).await?;
            exports.pace = pace;
            let size = exports.targets[0].usage.partition.map_or(size, |part| part.size_bytes);
            let logical_volume = exports.targets[0].usage.logical_volume.as_ref();
            let size = logical_volume.map_or(size, partition::LogicalVolume::size_bytes);
            let tls = tls::current().ok().flatten();
            let mut record = Record {
                volume: request.volume.clone(),
                volume_id: volume.id(),
                cluster: status.cluster.clone(),
                endpoints: cluster.endpoints().to_vec(),
                tls_directory: tls.map(|credentials| credentials.directory().to_path_buf()),
                instance,
                holder: request.holder.clone(),
                threads: request.threads,
                is_movable,
                waits_for_space: request.waits_for_space,
                link,
                is_backup: false,
                detach_idle: request.detach_idle.filter(|_| is_raw),
                keep_while_locked: request.keep_while_locked.clone(),
                target: exports.targets[0].clone(),
                can_hand_over: exports.can_hand_over,
            };
            add_endpoints(&mut record, &status);
            control::record_own_binary(&entry).context(entry.recording())?;
            if !record.target.usage.can_grow {
                entry.write(file::GROWN, size.to_string()).context(entry.recording())?;
            }
            record_session(&entry, &volume).context(entry.recording())?;
            entry.set_record(&record).context(entry.recording())?;
            entry.announce(Role::Server, true).context(entry.recording())?;
            let mount = Task::Mount(record.target.clone());
            let root = exports.take_root();
            // The kernel may read any segment while it mounts, and the entry is already listed.
            let stalls = Box::pin(watch_stalls(&entry, &record, &exports.disks[0]));
            tokio::select! {
                mounted = mount.run(options.helper, root) => mounted?,
                never = stalls, if shared.is_none() => match never {},
            }
            partition::devices::hide(&record.target, options.helper).await;
            // An attempt to grow the file system may have failed, and has then been undone.
            drop(entry.overwrite(file::WRITE_FAILED, ""));
            Ok((record, exports))
        };
        let (record, exports) = match started.await {
            Ok(started) => started,
            Err(error) => {
                drop(volume.close().await);
                entry.remove();
                return Err(error);
            }
        };
        let cluster = cluster.clone();
        Ok(Self { cluster, entry, record, exports, signals, _lock: Some(lock) })
    }

    /// Resumes the attachment of a dead server, whose lock the caller holds, and continues on its `connection`.
    pub(crate) async fn adopt(
        cluster: Cluster,
        entry: &Entry,
        connection: File,
        pace: Pace,
    ) -> Result<Self> {
        let record = entry.record()?;
        let volume = reattach(&cluster, entry, &record, pace).await?;
        if let Some(volume) = &volume {
            // The entry of an earlier release has no room reserved for this file.
            drop(record_session(entry, volume));
        }
        let disk = Disk::new(volume).with_overlay(Overlay::of(entry)?);
        let disk = disk.movable_if(record.is_movable).waiting_for_space_if(record.waits_for_space);
        let mut disk = disk.recording_failures_in(entry);
        if let (Some(volume), Some(_)) = (disk.volume.clone(), &record.target.usage.directory) {
            let metadata = Metadata::protect(&volume, record.target.usage.start()).await;
            // Load in the background: the superblock's segment may be down, which must not stall I/O to other segments.
            tokio::spawn(Arc::clone(&metadata).load(volume));
            disk = disk.tracking(metadata);
        }
        let mut exports = Exports::adopt(disk, record.target.clone(), connection, own_binary)?;
        exports.pace = pace;
        entry.announce(Role::Server, true)?;
        let entry = entry.clone();
        Ok(Self { cluster, entry, record, exports, signals: StopSignals::default(), _lock: None })
    }

    /// Describes the mount or device.
    pub fn describe(&self) -> Mount {
        Mount::new(&self.entry, &self.record)
    }

    /// Whether the file system has just been created.
    pub fn is_formatted(&self) -> bool {
        self.record.target.usage.formatted
    }

    /// Why the mount would not outlive this process, if it would not.
    pub fn caveat(&self) -> Option<&'static str> {
        (!self.record.can_hand_over)
            .then_some("FUSE can change servers only from Linux 6.9; load the nbd module instead")
    }

    /// Serves until the file system is unmounted or the device is detached, which SIGTERM and SIGINT also request.
    /// Then flushes and detaches the volume.
    pub async fn run(self) -> Result<()> {
        let Self { cluster, entry, record, exports, mut signals, _lock, .. } = self;
        let grown_to = entry.read(file::GROWN).and_then(|size| size.parse().ok());
        let on_attempt = |size: u64, failure: Option<&str>| {
            drop(entry.overwrite(file::NOT_GROWN, failure.unwrap_or_default()));
            if failure.is_none() {
                drop(entry.write(file::GROWN, size.to_string()));
            }
        };
        // No command can freeze the mounts of a shared server, which also reports their stalls itself.
        let is_alone = signals.are_handled();
        let reporter =
            || Reporter::new(&cluster, record.volume_id, &record.target, rpc::MountProblem::Lost);
        let disk = &exports.disks[0];
        let withdrawal = reporter();
        // The owner of a shared server removes its movable devices when they are lost.
        let losses = (is_alone || !record.is_movable).then(reporter);
        tokio::select! {
            () = lifecycle::released(&record, &exports, &mut signals) => {}
            never = grow::follow(&cluster, &exports, 0, grown_to, None, on_attempt) => match never {},
            never = watch_attachment(&entry, disk, losses, exports.pace) => match never {},
            never = handover::follow(&exports) => match never {},
            never = idle::watch(&entry, &exports, &record) => match never {},
            never = follow_endpoints(&cluster, &entry, record.clone()) => match never {},
            never = thaw_abandoned(&entry, &exports), if is_alone => match never {},
            never = watch_stalls(&entry, &record, disk), if is_alone => match never {},
        }
        // Another tool may have released the device, and closing the volume can take long.
        drop(link::withdraw(&record.target.source));
        let closed = close(&entry, disk).await;
        if matches!(closed, Err(Error::Lost(_))) {
            drop(timeout(TICK, withdrawal.withdraw()).await);
        }
        lifecycle::finish(&entry, closed)
    }
}

fn record_session(entry: &Entry, volume: &Volume) -> io::Result<()> {
    entry.overwrite(file::SESSION, &volume.session().to_string())
}

async fn export(
    cluster: &Cluster,
    entry: &Entry,
    volume: &Volume,
    directory: Option<&Path>,
    request: &Request,
    options: &Options,
) -> Result<Exports> {
    let (disk, usage) = if let Some(directory) = directory {
        let overlay = entry.path(file::OVERLAY);
        exports::prepare(cluster, &request.volume, volume, directory, options, Some(&overlay))
            .await?
    } else {
        // A partition has a page cache of its own, which a handover would leave stale.
        let is_scanned = options.partitions != Partitions::Ignore && !request.is_movable;
        let partitions = if is_scanned { partition::scan(volume).await } else { None };
        let usage = Usage {
            read_only: volume.info().read_only,
            is_scanned,
            partitions,
            ..Usage::default()
        };
        (Disk::new(Some(volume.clone())).movable_if(request.is_movable), usage)
    };
    let disk = disk.waiting_for_space_if(request.waits_for_space);
    Exports::serve(vec![(disk.recording_failures_in(entry), usage)], options).await
}

/// Runs this process in place of a dead server.
pub(crate) fn resume(entry: &Entry) -> Result<()> {
    tidewater_proto::resources::set_up();
    let connection = keeper::begin(entry, Role::Server)?;
    let record = entry.record()?;
    // The cluster may be unreachable for long, and the keeper may die meanwhile.
    keep_keeper(entry.clone(), Some(connection.try_clone()?.into()), own_binary);
    continue_alone(entry, &record, connection, true)
}

/// Serves a dead server's mount with the credentials in its record, in a process that does nothing else.
pub(crate) fn continue_alone(
    entry: &Entry,
    record: &Record,
    connection: File,
    handles_signals: bool,
) -> Result<()> {
    let load = |directory| tls::Credentials::load(directory, tls::Mode::Require);
    loop {
        // An operator can still renew the certificate.
        match record.tls_directory.as_ref().map(load).transpose() {
            Ok(credentials) => break tls::install(credentials),
            Err(_) => thread::sleep(TICK),
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if record.is_backup {
        return runtime.block_on(backup::resume(entry, record, connection));
    }
    runtime.block_on(async {
        let signals = handles_signals.then(StopSignals::listen).transpose()?.unwrap_or_default();
        let cluster = Cluster::builder().endpoints(&record.endpoints).build();
        let mut server =
            Server::adopt(cluster.map_err(io::Error::other)?, entry, connection, Pace::PROMPT)
                .await?;
        server.signals = signals;
        server.run().await
    })
}

/// Resumes the attachment, however long that takes. Returns `None` if it has ended.
async fn reattach(
    cluster: &Cluster,
    entry: &Entry,
    record: &Record,
    pace: Pace,
) -> Result<Option<Volume>> {
    while entry.lost().is_none() {
        let options = open_options(
            entry,
            &record.instance,
            record.holder.as_ref(),
            record.target.usage.read_only,
            record.threads,
            pace.watching_if(record.is_movable),
        )?;
        match cluster.volume(&record.volume).open(options).await {
            Ok(volume) => return Ok(Some(volume)),
            // The leader has refused the resume, and would refuse a retry too.
            Err(OpenError::Meta { source, .. })
                if matches!(
                    source.code,
                    MetaCode::Conflict | MetaCode::NotFound | MetaCode::Invalid
                ) =>
            {
                if entry.read(file::FLUSHED).is_some() {
                    break;
                }
                let reason = format!("its server died, and cannot resume: {}", source.message);
                entry.overwrite(file::LOST, &reason)?;
            }
            Err(_) => sleep(RESUME_PAUSE).await,
        }
    }
    Ok(None)
}

/// Why the attachment of a fenced volume has ended.
fn end_reason(disk: &Disk) -> &'static str {
    if disk.is_handed_over() { HANDED_OVER } else { TAKEN_OVER }
}

/// Notices when an idle volume is taken over, and reports a lost mount for as long as it exists.
async fn watch_attachment(
    entry: &Entry,
    disk: &Disk,
    mut reporter: Option<Reporter<'_>>,
    pace: Pace,
) -> Infallible {
    loop {
        let mut lost = entry.lost();
        if let Some(volume) = disk.volume.as_ref().filter(|_| lost.is_none())
            && volume.is_fenced().await
        {
            let reason = end_reason(disk);
            drop(entry.overwrite(file::LOST, reason));
            lost = Some(reason.to_owned());
        }
        if let Some(reporter) = &mut reporter {
            reporter.report(lost.as_deref().filter(|&reason| reason != HANDED_OVER)).await;
        }
        sleep(pace.attachment).await;
    }
}

/// Records and logs why I/O waits. An invalid certificate counts even while the mount is idle.
async fn watch_stalls(entry: &Entry, record: &Record, disk: &Disk) -> Infallible {
    let volume = &record.volume;
    let mut known = entry.text(file::STALLED);
    loop {
        let credentials = tls::current().ok().flatten();
        let defect = credentials.and_then(|own| {
            let defect = own.defect()?;
            let directory = own.directory().display();
            Some(format!("the certificate in {directory} {defect}; issue it again"))
        });
        let is_waiting = !disk.is_throttled() && disk.stall() >= STALL;
        let waiting = || "requests are waiting for the cluster; see `tidewater health`".to_owned();
        let cause = defect.or_else(|| is_waiting.then(waiting));
        if cause != known {
            drop(entry.overwrite(file::STALLED, cause.as_deref().unwrap_or_default()));
            if let Some(cause) = &cause {
                tracing::warn!(volume, cause, "the mount is stalled");
            } else {
                tracing::warn!(volume, "the mount is no longer stalled");
            }
            known = cause;
        }
        sleep(TICK).await;
    }
}

/// Adds the current meta nodes to the record. Returns whether any was new.
fn add_endpoints(record: &mut Record, status: &rpc::StatusReply) -> bool {
    const ENDPOINTS_MAX: usize = 16;
    let current = status.nodes.iter().map(|node| node.address.clone());
    let mut new: Vec<_> = current.filter(|address| !record.endpoints.contains(address)).collect();
    if new.is_empty() || status.cluster != record.cluster {
        return false;
    }
    new.append(&mut record.endpoints);
    new.truncate(ENDPOINTS_MAX);
    record.endpoints = new;
    true
}

/// A mount can outlast every meta node that it started with, and a new server must still find the cluster.
async fn follow_endpoints(cluster: &Cluster, entry: &Entry, mut record: Record) -> Infallible {
    loop {
        sleep(Duration::from_mins(1)).await;
        if let Ok(status) = cluster.status(rpc::StatusRequest {}).await
            && add_endpoints(&mut record, &status)
        {
            drop(entry.set_record(&record));
        }
    }
}

/// Thaws the file system if the helper that froze it was killed.
async fn thaw_abandoned(entry: &Entry, exports: &Exports) -> Infallible {
    loop {
        sleep(TICK).await;
        if entry.read(file::FROZEN).is_some_and(|contents| !contents.is_empty()) {
            drop(Task::Thaw(entry.clone()).run(exports.helper, Stdio::null()).await);
        }
    }
}

async fn close(entry: &Entry, disk: &Disk) -> Result<()> {
    let volume = disk.volume.as_ref();
    let mut lost = entry.lost();
    if let Some(volume) = volume.filter(|_| lost.is_none())
        && volume.is_fenced().await
    {
        lost = Some(end_reason(disk).to_owned());
    }
    let written = entry.text(file::WRITE_FAILED).map_or(Ok(()), |why| Err(Error::WriteFailed(why)));
    match lost {
        // A handover loses nothing, unless a write followed it.
        Some(reason) if reason == HANDED_OVER => return written,
        Some(reason) if volume.is_some_and(|volume| volume.info().read_only) => {
            let text =
                format!("reads had been failing, because {reason}, or its snapshot was deleted");
            return Err(Error::Helper(text));
        }
        Some(reason) => return Err(Error::Lost(reason)),
        None => {}
    }
    let Some(volume) = volume else { return written };
    let flushed = if volume.info().read_only { Ok(()) } else { volume.flush().await };
    if flushed.is_ok() {
        drop(entry.write(file::FLUSHED, ""));
    }
    let closed = volume.clone().close().await;
    flushed?;
    written?;
    Ok(closed?)
}
