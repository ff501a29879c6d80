//! Lists, restarts and ends the mounts and raw devices of this host, from any process.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{MetadataExt as _, OpenOptionsExt as _},
            net::{SocketAddr, UnixStream},
        },
    },
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use rustix::{
    mount::UnmountFlags,
    process::{Pid, Signal},
};
use serde::Serialize;

use crate::{
    error::{Context as _, Error, Result, step},
    exports::PREFIX,
    grow,
    helper::Helper,
    keeper, link, loop_device, nbd,
    opener::Opener,
    options::Driver,
    partition::{LogicalVolume, Partition},
    registry::{CLOSED, Entry, Record, Role, file},
    request::{Holder, Request},
    target::{self, Source, Target, mounted_device, open, run, tool},
};

const POLL: Duration = Duration::from_millis(10);
/// udev opens a device briefly after each change.
const OPENERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unmount waits for its file system to finish growing.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a mount's I/O is being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ServerState {
    /// A server holds the volume.
    Serving,
    /// I/O waits while a new server resumes the attachment.
    Resuming,
    /// Both processes of an NBD device are dead. I/O waits until [`Mount::restart`].
    Stopped,
    /// All I/O fails.
    Lost,
    /// A server holds the volume, but I/O waits for the cluster or for a valid certificate.
    Stalled,
}

/// A mounted volume or a raw device on this host.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Mount {
    /// The volume's name when it was attached.
    pub volume: String,
    /// The block device, unless it has just been freed.
    pub device: Option<PathBuf>,
    /// The mount point, or `None` for a raw device.
    pub directory: Option<PathBuf>,
    /// The driver of the device.
    pub driver: Driver,
    /// Whether the device rejects writes.
    pub read_only: bool,
    /// Whether I/O is being served.
    pub state: ServerState,
    /// Why the mount is [lost](State::Lost).
    pub reason: Option<String>,
    /// Why the mount is [stalled](State::Stalled).
    pub stall: Option<String>,
    /// The server's process id, if it is running in this PID namespace.
    pub server_pid: Option<u32>,
    /// The keeper's process id, likewise.
    pub keeper_pid: Option<u32>,
    pub(crate) entry: Entry,
    pub(crate) record: Record,
}

/// Lists the mounts and raw devices of this host, ordered by volume. Those of supervised programs are not included.
pub fn list() -> Result<Vec<Mount>> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::NotRoot);
    }
    let entries = Entry::all().context("list the mounts under /run")?;
    let mut mounts: Vec<_> =
        entries.iter().map(|(entry, record)| Mount::new(entry, record)).collect();
    mounts.sort_by(|a, b| (&a.volume, &a.device).cmp(&(&b.volume, &b.device)));
    Ok(mounts)
}

/// Makes this process's binary, at its installed path, the one from which the entry's processes are restarted.
pub(crate) fn record_own_binary(entry: &Entry) -> io::Result<()> {
    let path = std::env::current_exe()?;
    let path = path.as_os_str().as_bytes();
    entry.write(file::BINARY, path.strip_suffix(b" (deleted)").unwrap_or(path))
}

pub(crate) fn wait_until(timeout: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() >= timeout {
            return false;
        }
        thread::sleep(POLL);
    }
    true
}

impl Mount {
    pub(crate) fn new(entry: &Entry, record: &Record) -> Self {
        let Target { source, usage } = &record.target;
        let [server, keeper] = Role::BOTH.map(|role| entry.process(role));
        let is_dead = server.is_none() && keeper.is_none();
        let is_aborted = is_dead && source.nbd.is_none();
        let reason = entry.lost();
        let reason = reason.or_else(|| is_aborted.then(|| "its server had died".to_owned()));
        let stall = entry.text(file::STALLED);
        let state = match server {
            _ if reason.is_some() => ServerState::Lost,
            _ if is_dead => ServerState::Stopped,
            Some(server) if server.is_ready && stall.is_some() => ServerState::Stalled,
            Some(server) if server.is_ready => ServerState::Serving,
            _ => ServerState::Resuming,
        };
        let [server_pid, keeper_pid] =
            [server, keeper].map(|process| Some(Pid::as_raw(Some(process?.pid?)).cast_unsigned()));
        Self {
            volume: record.volume.clone(),
            device: source.device(),
            directory: usage.directory.clone(),
            driver: if source.nbd.is_some() { Driver::Nbd } else { Driver::Fuse },
            read_only: usage.read_only,
            state,
            reason,
            stall: stall.filter(|_| state == ServerState::Stalled),
            server_pid,
            keeper_pid,
            entry: entry.clone(),
            record: record.clone(),
        }
    }

    /// Replaces the keeper and then the server with processes of the calling binary, and waits up to `timeout` for
    /// each. I/O pauses meanwhile. `helper` is as in [`Options::new`](crate::Options::new).
    pub fn restart(&self, helper: fn() -> Command, timeout: Duration) -> Result<Self> {
        if let Some(reason) = &self.reason {
            return Err(Error::Lost(reason.clone()));
        }
        if !self.record.can_hand_over {
            return Err(Error::CannotRestart("FUSE needs Linux 6.9 for that"));
        }
        // Two restarts at once could kill one process each, and so close the connection.
        let turn = open(self.entry.directory())?;
        if !wait_until(timeout, || turn.try_lock().is_ok()) {
            return Err(Error::CannotRestart("another restart is in progress"));
        }
        record_own_binary(&self.entry).context(self.entry.recording())?;
        let is_ready = |role| self.entry.process(role).filter(|process| process.is_ready);
        if self.revive(helper)? {
            wait_until(timeout, || Role::BOTH.into_iter().all(|role| is_ready(role).is_some()));
        } else {
            // A paused server would not replace its keeper.
            drop(self.signal(Role::Server, Signal::CONT));
            let _lock = self.await_resize(timeout)?;
            for role in [Role::Keeper, Role::Server] {
                // The other process must hold the connection when this one is killed.
                if !wait_until(timeout, || {
                    Role::BOTH.into_iter().all(|role| is_ready(role).is_some())
                }) {
                    break;
                }
                let old = self.signal(role, Signal::KILL)?;
                wait_until(timeout, || is_ready(role).is_some_and(|new| new.pid != Some(old)));
            }
        }
        let now = Self::new(&self.entry, &self.record);
        match (&now.reason, now.state) {
            (Some(reason), _) => Err(Error::Lost(reason.clone())),
            (None, ServerState::Serving | ServerState::Stalled)
                if now.server_pid != self.server_pid =>
            {
                Ok(now)
            }
            (None, _) => Err(Error::NotResumed(now.volume)),
        }
    }

    /// The cluster's id, and the volume's id in it.
    pub fn volume_id(&self) -> (&str, u64) {
        (&self.record.cluster, self.record.volume_id)
    }

    /// Whether this is the mount of a backup, which has no cluster.
    pub fn is_backup(&self) -> bool {
        self.record.is_backup
    }

    /// The partition that is mounted, if the volume is partitioned.
    pub fn partition(&self) -> Option<Partition> {
        self.record.target.usage.partition
    }

    /// The LVM logical volume that is mounted instead of a partition.
    pub fn logical_volume(&self) -> Option<&LogicalVolume> {
        self.record.target.usage.logical_volume.as_ref()
    }

    /// Sentences that name the other parts of a partitioned volume, and those that cannot be mounted.
    pub fn notes(&self) -> &[String] {
        &self.record.target.usage.notes
    }

    /// The meta nodes through which the server reaches its cluster.
    pub fn endpoints(&self) -> &[String] {
        &self.record.endpoints
    }

    /// The directory of the server's certificate, if it has one.
    pub fn tls_directory(&self) -> Option<&Path> {
        self.record.tls_directory.as_deref()
    }

    /// The owner of the attachment, if the request named one.
    pub fn holder(&self) -> Option<&Holder> {
        self.record.holder.as_ref()
    }

    /// The path of the device's [link](crate::Request::link), if it has one.
    pub fn link(&self) -> Option<&Path> {
        self.record.link.as_deref()
    }

    /// The options that were given for mount(8).
    pub fn mount_options(&self) -> Option<&str> {
        self.record.target.usage.options.as_deref()
    }

    /// Whether the raw device shows its partitions.
    pub fn shows_partitions(&self) -> bool {
        self.record.target.usage.is_scanned
    }

    /// Whether the name is that of a snapshot or a backup.
    pub fn is_snapshot(&self) -> bool {
        self.read_only && self.volume.contains('@')
    }

    /// The parts of the original request that remain in effect.
    pub fn request(&self) -> Request {
        let record = self.record.clone();
        Request {
            read_only: self.read_only,
            is_movable: record.is_movable,
            waits_for_space: record.waits_for_space,
            link: record.link,
            detach_idle: record.detach_idle,
            keep_while_locked: record.keep_while_locked,
            holder: record.holder,
            threads: record.threads,
            ..Request::new(record.volume, self.directory.clone())
        }
    }

    /// Waits until the NBD driver is not resizing the device, and blocks further resizes until the returned lock is dropped.
    fn await_resize(&self, timeout: Duration) -> Result<Option<File>> {
        let Some(index) = self.record.target.source.nbd.filter(|_| self.device.is_some()) else {
            return Ok(None);
        };
        let mut lock = None;
        wait_until(timeout, || {
            lock = nbd::lock_size(index);
            lock.is_some()
        });
        let why = "the kernel is resizing the device, and would hang; try again when its I/O has finished";
        lock.map(Some).ok_or(Error::CannotRestart(why))
    }

    /// Waits until the mount or the device has ended, through any number of restarts, and returns its server's
    /// result. Whenever `should_end` returns true, the server is asked to unmount or detach it.
    pub fn wait(&self, mut should_end: impl FnMut() -> bool) -> Result<()> {
        let result = self.entry.open(file::RESULT).context(step::READ_RESULT)?;
        let mut is_asked = false;
        while self.entry.is_running() {
            is_asked |= should_end();
            // A server that is still starting would die of the signal.
            if is_asked && self.entry.process(Role::Server).is_some_and(|server| server.is_ready) {
                is_asked = self.signal(Role::Server, Signal::TERM).is_err();
            }
            thread::sleep(10 * POLL);
        }
        match io::read_to_string(result).context(step::READ_RESULT)?.trim() {
            CLOSED => Ok(()),
            "" => Err(Error::ServerDied),
            text => Err(Error::NotClosed(text.to_owned())),
        }
    }

    fn signal(&self, role: Role, signal: Signal) -> Result<Pid> {
        let pid = self.entry.process(role).and_then(|process| process.pid);
        let pid = pid.ok_or(Error::CannotRestart("its processes are in another PID namespace"))?;
        rustix::process::kill_process(pid, signal)
            .map(|()| pid)
            .context(format!("signal the mount's {}", role.name()))
    }

    /// Starts a server for an NBD device that has no process. Returns whether it did.
    fn revive(&self, helper: Helper) -> Result<bool> {
        if self.driver != Driver::Nbd || self.entry.is_running() || self.entry.is_stopped() {
            return Ok(false);
        }
        let mut server = keeper::start(&self.entry, Role::Server, None, helper, false)
            .context("start a server")?;
        drop(thread::Builder::new().spawn(move || server.wait()));
        Ok(true)
    }

    /// Unmounts the file system or detaches the device, and waits up to `timeout` until the volume is closed.
    ///
    /// # Errors
    ///
    /// Fails if writes may have been lost, even though the file system has been unmounted.
    pub fn end(&self, helper: fn() -> Command, timeout: Duration) -> Result<()> {
        self.revive(helper)?;
        self.close_after(timeout, || release(&self.record.target))
    }

    /// Calls `release`, and returns the server's result.
    pub(crate) fn close_after(
        &self,
        timeout: Duration,
        release: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let result = self.entry.open(file::RESULT).context(step::READ_RESULT)?;
        release()?;
        let has_ended = wait_until(timeout, || !self.entry.is_running());
        let text = io::read_to_string(result).context(step::READ_RESULT)?;
        match text.trim() {
            CLOSED => Ok(()),
            "" if !has_ended => Err(Error::StillAttached),
            "" => {
                self.entry.remove();
                // A backup has neither writes to lose nor an attachment to release.
                if self.record.is_backup { Ok(()) } else { Err(Error::ServerDied) }
            }
            text => Err(Error::NotClosed(text.to_owned())),
        }
    }

    /// Ends the processes without waiting for the cluster, which fails all waiting I/O, and releases the mount or the
    /// device as soon as it is unused. Unsynced writes are lost, and the volume stays attached.
    pub fn abort(&self, timeout: Duration) -> Result<()> {
        let _lock = self.await_resize(timeout)?;
        self.entry.write(file::STOPPED, "").context(self.entry.recording())?;
        let has_ended = wait_until(timeout, || {
            for role in Role::BOTH {
                drop(self.signal(role, Signal::KILL));
            }
            !self.entry.is_running()
        });
        if !has_ended {
            drop(fs::remove_file(self.entry.path(file::STOPPED)));
            return Err(Error::CannotRestart("its processes cannot be killed from here"));
        }
        let Target { source, usage } = &self.record.target;
        let is_mounted_here =
            |directory: &&PathBuf| self.is_on(mounted_device(directory).ok().flatten().as_deref());
        let mounted = usage.directory.as_ref().filter(is_mounted_here);
        link::withdraw(source).context("remove the device's link")?;
        match (source.nbd, source.device()) {
            (Some(index), _) => nbd::disconnect(index, &source.name),
            (None, Some(device)) => loop_device::detach(&open(&device)?),
            (None, None) => Ok(()),
        }
        .context("detach the device")?;
        if let Some(directory) = mounted {
            unmount_directory(directory, UnmountFlags::DETACH)?;
        }
        self.entry.remove();
        Ok(())
    }

    /// Whether the device has this `major:minor` number.
    pub(crate) fn is_on(&self, number: Option<&str>) -> bool {
        let device = self.device.as_ref().and_then(|device| device.metadata().ok());
        let own = device.map(|device| device.rdev());
        let own = own.map(|own| format!("{}:{}", rustix::fs::major(own), rustix::fs::minor(own)));
        own.is_some() && own.as_deref() == number
    }
}

fn unmount_directory(directory: &Path, flags: UnmountFlags) -> Result<()> {
    // umount(8) also removes what mount(8) has recorded, but only the system call returns the reason for a failure.
    let mut umount = tool("umount");
    umount.args(["--internal-only", "--no-canonicalize"]);
    if run(umount.args(flags.contains(UnmountFlags::DETACH).then_some("--lazy")).arg(directory))
        .is_ok()
    {
        return Ok(());
    }
    target::unmount(directory, flags)
}

/// Repeats `unmount` while a growth, or a brief access such as a measurement, may be keeping the file system busy.
pub(crate) fn retry_while_busy(source: &Source, unmount: impl Fn() -> Result<()>) -> Result<()> {
    let began = Instant::now();
    loop {
        let is_growing = source.device().is_some_and(|device| grow::is_running(&device));
        let is_last = began.elapsed() >= if is_growing { GROWTH_TIMEOUT } else { OPENERS_TIMEOUT };
        match unmount() {
            Err(Error::Unmount { error, .. })
                if error.kind() == io::ErrorKind::ResourceBusy && !is_last => {}
            result => return result,
        }
        thread::sleep(5 * POLL);
    }
}

/// Unmounts the file system or detaches the raw device, without waiting for the server.
pub(crate) fn release(Target { source, usage }: &Target) -> Result<()> {
    let Some(device) = source.device() else { return Ok(()) };
    let number = device.metadata().context(format!("find {}", device.display()))?.rdev();
    if let Some(directory) = &usage.directory {
        let own = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        if mounted_device(directory)? != Some(own) {
            return Err(Error::NotMounted(directory.clone()));
        }
        return retry_while_busy(source, || unmount_directory(directory, UnmountFlags::empty()));
    }
    if !wait_until(OPENERS_TIMEOUT, || Opener::find(&device).is_none()) {
        let named = |opener: Opener| format!("process {}", opener.pid);
        let user = Opener::find(&device).map_or("a process".to_owned(), named);
        return Err(Error::DeviceInUse { device, user });
    }
    if let Some(view) = loop_device::find_view(&device) {
        loop_device::detach(&open(&view)?).context(format!("detach {}", view.display()))?;
    }
    // File systems, device-mapper and swap hold a device exclusively, without a descriptor.
    let opened = match File::options().read(true).custom_flags(libc::O_EXCL).open(&device) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return Err(Error::DeviceInUse {
                device,
                user: "a mount or another device".to_owned(),
            });
        }
        opened => opened.context(format!("open {}", device.display()))?,
    };
    // A concurrent release may have freed the device for another volume. An open device cannot change.
    if source.device().as_ref() != Some(&device) {
        return Ok(());
    }
    link::withdraw(source).context("remove the device's link")?;
    // Ignore a write-back error: either the server's final flush fails too, or the mount is already lost.
    drop(opened.sync_all());
    match source.nbd {
        Some(index) => nbd::disconnect(index, &source.name),
        None => loop_device::detach(&opened),
    }
    .context(format!("detach {}", device.display()))
}

fn resolve(directory: &Path) -> Result<PathBuf> {
    // A dead file system may fail the lookup of its own root.
    let resolved = directory.canonicalize().or_else(|_| std::path::absolute(directory));
    Ok(resolved.context("resolve the directory")?.components().collect())
}

/// The volume that is mounted at `directory`, which may also be a bind mount of it.
pub fn mounted_at(directory: &Path) -> Result<Mount> {
    let directory = resolve(directory)?;
    let number = mounted_device(&directory)?;
    let is_there = |mount: &Mount| mount.directory.is_some() && mount.is_on(number.as_deref());
    let mounts = if number.is_some() { list()? } else { Vec::new() };
    mounts.into_iter().find(is_there).ok_or(Error::NotMounted(directory))
}

/// Unmounts the volume at `directory`, as [`Mount::end`] does. Other file systems are left alone.
pub fn unmount(directory: &Path, helper: fn() -> Command, timeout: Duration) -> Result<()> {
    let directory = resolve(directory)?;
    match mounted_at(&directory) {
        Ok(mount) => {
            let unmount = || unmount_directory(&directory, UnmountFlags::empty());
            mount.revive(helper)?;
            mount.close_after(timeout, || retry_while_busy(&mount.record.target.source, unmount))
        }
        Err(Error::NotMounted(_)) => unmount_unrecorded(directory, timeout),
        Err(error) => Err(error),
    }
}

/// Whether the device with this `major:minor` number is a disconnected NBD device or a volume's loop device.
pub(crate) fn may_be_orphan(device: &str) -> bool {
    let sys = Path::new("/sys/dev/block").join(device);
    device.starts_with("43:") && !sys.join("pid").exists()
        || loop_device::backing_file(&sys).is_some_and(|name| name.starts_with(PREFIX))
}

/// Unmounts a volume that an earlier release has mounted, or whose device has lost its record. Such a release reports
/// the result on a socket that is named after the mount.
fn unmount_unrecorded(directory: PathBuf, timeout: Duration) -> Result<()> {
    let Some(device) = mounted_device(&directory)? else {
        return Err(Error::NotMounted(directory));
    };
    let hash = blake3::hash(directory.as_os_str().as_bytes()).to_hex();
    let server =
        SocketAddr::from_abstract_name(format!("tidewater-mount-{device}-{}", &hash[..32]))
            .and_then(|name| UnixStream::connect_addr(&name));
    // Somebody else has mounted a raw device there.
    let is_raw = || list().is_ok_and(|all| all.iter().any(|mount| mount.is_on(Some(&device))));
    if server.is_err() && (!may_be_orphan(&device) || is_raw()) {
        return Err(Error::NotMounted(directory));
    }
    unmount_directory(&directory, UnmountFlags::empty())?;
    let mut server = server.map_err(|_| Error::ServerDied)?;
    let mut result = String::new();
    match server.set_read_timeout(Some(timeout)).and_then(|()| server.read_to_string(&mut result)) {
        Ok(_) if result == CLOSED => Ok(()),
        Ok(_) => Err(Error::NotClosed(format!("the volume was not closed: {result}"))),
        Err(_) => Err(Error::StillAttached),
    }
}
