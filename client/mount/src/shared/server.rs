//! The process that serves many mounts. Each has a thread that runs its [`Server`] on the shared runtime.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::net::UnixStream,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc},
    thread,
    time::Duration,
};

use tidewater_client::{Cluster, rpc};
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{sleep, timeout},
};

use super::{
    Directory,
    link::{Link, Message},
};
use crate::{
    bind::unbind,
    control::{Mount, ServerState, may_be_orphan, wait_until},
    disk::Disk,
    error::{Context as _, Error, Result, step},
    exports::Pace,
    helper::{Task, own_binary},
    nbd,
    options::{Driver, Options},
    registry::{Entry, Role, file},
    request::Request,
    server::{Server, TAKEN_OVER},
    target::mounted_device,
};

const CONNECT_PAUSE: Duration = Duration::from_millis(100);
const RESUME_PAUSE: Duration = Duration::from_secs(1);
const KEEPER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a session to report whether it is fenced. A session whose queue is full does not answer.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);
/// A mount is reported as having a problem once an I/O request has waited this long.
const STALL_MAX: Duration = Duration::from_secs(10);

/// Serves the mounts and raw devices that are recorded in one directory. Clones share them.
///
/// The mounts outlive this process if [`keep_shared`](crate::keep_shared) runs in another. All methods block, so they
/// must not be called from asynchronous code. The process must exit without shutting its runtime down, because that
/// would detach the volumes.
#[derive(Clone)]
pub struct SharedServer(Arc<Shared>);

struct Shared {
    cluster: Cluster,
    runtime: Handle,
    directory: Directory,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// The mounts that have a thread, by the name of their entry.
    served: BTreeMap<String, Served>,
    /// Set once the keeper has been sent every mount.
    keeper: Option<Arc<Link>>,
    is_leaving: bool,
    /// Whether the keeper has agreed that this process exits.
    may_leave: bool,
}

struct Served {
    /// `None` if the kernel cannot hand the mount over.
    connection: Option<Arc<File>>,
    /// `None` until the attachment has been resumed.
    running: Option<(Disk, Arc<Notify>)>,
}

impl SharedServer {
    /// Continues the mounts of an earlier process in the background. `runtime` must have worker threads.
    pub fn open(cluster: Cluster, directory: &Path, runtime: Handle) -> Result<Self> {
        let directory = Directory::open(directory, Role::Server)?;
        let this = Self(Arc::new(Shared { cluster, runtime, directory, table: Mutex::default() }));
        for (entry, connection) in this.0.directory.nbd_devices() {
            this.adopt(entry, connection)?;
        }
        this.spawn("keeper", |this| {
            loop {
                if let Ok(stream) = UnixStream::connect(&this.0.directory.socket) {
                    let error = this.follow_keeper(stream).err().map(tracing::field::display);
                    tracing::warn!(error, "the keeper is gone; mounts cannot outlive this process");
                    let mut table = this.table();
                    table.keeper = None;
                    table.may_leave = false;
                }
                thread::sleep(CONNECT_PAUSE);
            }
        })?;
        Ok(this)
    }

    /// Options whose helpers run this binary, which must pass its arguments to [`run_helper`](crate::run_helper).
    pub fn options(driver: Driver) -> Options {
        Options::new(driver, own_binary)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn(&self, name: &str, work: impl FnOnce(Self) + Send + 'static) -> io::Result<()> {
        let this = self.clone();
        thread::Builder::new().name(name.to_owned()).spawn(move || work(this)).map(drop)
    }

    fn follow_keeper(&self, stream: UnixStream) -> io::Result<()> {
        let link = Arc::new(Link::new(stream, None)?);
        loop {
            match link.receive()? {
                Some(Message::Mount(name, connection)) => {
                    self.adopt(self.0.directory.entry(&name), connection)?;
                }
                Some(Message::Synced) => {
                    let mut table = self.table();
                    for (name, served) in &table.served {
                        if let Some(connection) = &served.connection {
                            link.send_mount(name, connection);
                        }
                    }
                    link.send_synced();
                    if table.is_leaving {
                        link.send_leaving();
                    }
                    table.keeper = Some(Arc::clone(&link));
                    tracing::info!(mounts = table.served.len(), "the keeper is connected");
                }
                Some(Message::Leaving) => self.table().may_leave = true,
                None => {}
            }
        }
    }

    /// Starts a thread that resumes the mount as soon as its previous server is gone, unless the mount already has a thread.
    fn adopt(&self, entry: Entry, connection: File) -> io::Result<()> {
        let name = entry.name();
        let connection = Arc::new(connection);
        let mut table = self.table();
        if table.served.contains_key(&name) {
            return Ok(());
        }
        let served = Served { connection: Some(Arc::clone(&connection)), running: None };
        self.spawn("mount", move |this| {
            while !entry.is_stopped() {
                if let Err(error) = this.resume(&entry, &connection) {
                    tracing::warn!(error = error.with_causes(), "cannot resume a mount");
                    thread::sleep(RESUME_PAUSE);
                }
            }
            this.table().served.remove(&entry.name());
        })?;
        table.served.insert(name, served);
        Ok(())
    }

    fn resume(&self, entry: &Entry, connection: &File) -> Result<()> {
        let lock = entry.open(Role::Server.name())?;
        lock.lock()?;
        entry.announce(Role::Server, false)?;
        let cluster = &self.0.cluster;
        let expected = entry.record()?.cluster;
        self.0.runtime.block_on(async {
            // Wait while the wrong cluster answers. It would report that the attachment has ended, and the mount would be lost.
            while let Ok(status) = cluster.status(rpc::StatusRequest {}).await
                && status.cluster != expected
            {
                tracing::error!(expected, found = status.cluster, "a mount is of another cluster");
                sleep(10 * RESUME_PAUSE).await;
            }
            let server =
                Server::adopt(cluster.clone(), entry, connection.try_clone()?, Pace::SHARED)
                    .await?;
            if let Some(served) = self.table().served.get_mut(&entry.name()) {
                served.running = Some(running(&server));
            }
            run(server).await;
            Ok(())
        })
    }

    /// Attaches a volume, and mounts it or creates its device. The caller must not start one volume twice.
    pub fn start(&self, request: &Request, options: &Options) -> Result<Mount> {
        let request = request.clone();
        let options = options.clone();
        let (sender, started) = mpsc::sync_channel(1);
        self.spawn("mount", move |this| {
            let Shared { cluster, runtime, directory, .. } = &*this.0;
            let created = Server::create(cluster, &request, &options, Some(&directory.entries));
            match runtime.block_on(created) {
                Ok(mut server) => {
                    let name = server.entry.name();
                    this.register(&mut server);
                    drop(sender.send(Ok(server.describe())));
                    runtime.block_on(run(server));
                    this.table().served.remove(&name);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        })
        .context("start the mount's thread")?;
        let mount = started.recv().map_err(io::Error::other)??;
        let is_kept = || mount.entry.process(Role::Keeper).is_some_and(|keeper| keeper.is_ready);
        if mount.record.can_hand_over {
            wait_until(KEEPER_TIMEOUT, || is_kept() || self.table().keeper.is_none());
        }
        Ok(mount)
    }

    /// Records a new mount, and sends it to the keeper.
    fn register(&self, server: &mut Server) {
        if let Some(caveat) = server.caveat() {
            tracing::warn!("a mount will not outlive this process: {caveat}");
        }
        let fuse = server.exports.fuse.as_ref().map(|fuse| Arc::clone(&fuse.device));
        let connection = fuse.or_else(|| File::open("/dev/null").ok().map(Arc::new));
        let connection = connection.filter(|_| server.exports.can_hand_over);
        server.exports.devices.iter_mut().for_each(nbd::Device::dismiss_guard);
        let name = server.entry.name();
        let mut table = self.table();
        if let Some((keeper, connection)) = table.keeper.as_ref().zip(connection.as_ref()) {
            keeper.send_mount(&name, connection);
        }
        table.served.insert(name, Served { connection, running: Some(running(server)) });
    }

    fn running(&self, mount: &Mount) -> Option<(Disk, Arc<Notify>)> {
        self.table().served.get(&mount.entry.name())?.running.clone()
    }

    /// The mounts of `volume`. A lost one is listed for as long as its device is in use.
    pub fn mounts(&self, volume: &str) -> Result<Vec<Mount>> {
        let entries = Entry::all_in(&self.0.directory.entries).context("list the mounts")?;
        let own = entries.iter().filter(|(_, record)| record.volume == volume);
        Ok(own.map(|(entry, record)| Mount::new(entry, record)).collect())
    }

    /// The mounts of all volumes.
    pub fn all_mounts(&self) -> Result<Vec<Mount>> {
        let entries = Entry::all_in(&self.0.directory.entries).context("list the mounts")?;
        Ok(entries.iter().map(|(entry, record)| Mount::new(entry, record)).collect())
    }

    /// Like [`Self::mounts`], but first asks the cluster whether they have been taken over, if it answers promptly.
    pub fn confirmed_mounts(&self, volume: &str) -> Result<Vec<Mount>> {
        let mut mounts = self.mounts(volume)?;
        for mount in mounts.iter_mut().filter(|mount| mount.state == ServerState::Serving) {
            let Some(volume) = self.running(mount).and_then(|(disk, _)| disk.volume) else {
                continue;
            };
            let check = async { timeout(SESSION_TIMEOUT, volume.is_fenced()).await };
            if self.0.runtime.block_on(check) == Ok(true) {
                drop(mount.entry.overwrite(file::LOST, TAKEN_OVER));
                mount.state = ServerState::Lost;
                mount.reason = Some(TAKEN_OVER.to_owned());
            }
        }
        Ok(mounts)
    }

    /// Mounts a file system again that has been unmounted from its directory, but is still in use elsewhere.
    pub fn remount(mount: &Mount) -> Result<()> {
        Task::Remount(mount.record.target.clone()).output().map(drop)
    }

    /// Grows the device and its file system now, and waits up to `limit` until they have at least `bytes`.
    pub fn grow(&self, mount: &Mount, bytes: u64, limit: Duration) -> Result<()> {
        let entry = &mount.entry;
        let grown = || entry.read(file::GROWN).and_then(|size| size.parse::<u64>().ok());
        let has_grown = || grown().is_some_and(|size| size >= bytes);
        entry.overwrite(file::NOT_GROWN, "")?;
        let mut failure = None;
        wait_until(limit, || {
            failure = entry.text(file::NOT_GROWN);
            if failure.is_some() || has_grown() {
                return true;
            }
            // The server may not have learned the new size yet.
            if let Some((Disk { volume: Some(volume), .. }, grow_now)) = self.running(mount) {
                let resumed = async { timeout(SESSION_TIMEOUT, volume.resume_watch()).await };
                self.0.runtime.block_on(resumed).unwrap_or_default();
                grow_now.notify_waiters();
            }
            false
        });
        let why = failure.unwrap_or_else(|| "the device has not grown yet".to_owned());
        has_grown().then_some(()).ok_or(Error::Helper(why))
    }

    /// What is wrong with a mount, if anything. This never waits for its file system or for the cluster.
    pub fn problem(&self, mount: &Mount) -> Option<String> {
        if let Some(reason) = &mount.reason {
            return Some(Error::Lost(reason.clone()).to_string());
        } else if mount.state != ServerState::Serving {
            return Some("I/O waits until a server has resumed the attachment".to_owned());
        } else if let Some(why) = mount.entry.text(file::WRITE_FAILED) {
            return Some(Error::WriteFailed(why).to_string());
        }
        let stall = self.running(mount).map(|(disk, _)| disk.stall()).unwrap_or_default();
        if stall >= STALL_MAX {
            let seconds = stall.as_secs();
            return Some(format!("I/O has been waiting for {seconds} s; check `tidewater health`"));
        }
        if mount.is_marked_failed() {
            return Some("the file system no longer accepts writes; see the kernel log".to_owned());
        }
        let why = mount.entry.text(file::NOT_GROWN)?;
        Some(format!("the file system has not grown with the volume: {why}"))
    }

    /// Unmounts the file system or detaches the device, and waits up to `limit` until the volume is closed. A lost
    /// mount has nothing to write, so it is released without waiting.
    ///
    /// # Errors
    ///
    /// As for [`Mount::end`].
    pub fn end(mount: &Mount, limit: Duration) -> Result<()> {
        let release_here = || match &mount.directory {
            Some(directory) if mount.is_read_only_at(directory)?.is_none() => Ok(()),
            Some(directory) if mount.state == ServerState::Lost => unbind(directory),
            _ => Task::Release(mount.record.target.clone()).output().map(drop),
        };
        let release = || -> Result<()> {
            release_here()?;
            if let Some(directory) = &mount.directory
                && let Err(error) = Task::RemoveCopies(directory.clone()).output()
            {
                tracing::warn!(volume = mount.volume, %error, "cannot remove copies of a mount");
            }
            Ok(())
        };
        if mount.state == ServerState::Lost {
            return release();
        }
        match mount.close_after(limit, release) {
            // The mount has just ended by itself.
            Err(Error::Step { step, .. })
                if step == step::READ_RESULT && mount.entry.is_stopped() =>
            {
                Ok(())
            }
            ended => ended,
        }
    }

    /// Unmounts a volume's file system at `directory` if its device is dead and no longer recorded.
    pub fn unmount_orphan(&self, directory: &Path) -> Result<()> {
        let Some(device) = mounted_device(directory)?.filter(|device| may_be_orphan(device)) else {
            return Ok(());
        };
        if self.all_mounts()?.iter().any(|mount| mount.is_on(Some(&device))) {
            return Ok(());
        }
        unbind(directory)
    }

    /// Waits until this process can exit without losing a mount: the keeper has agreed, or no mount can be handed over.
    pub fn leave(&self) {
        let mut table = self.table();
        table.is_leaving = true;
        if let Some(keeper) = &table.keeper {
            keeper.send_leaving();
        }
        drop(table);
        wait_until(Duration::MAX, || {
            let table = self.table();
            table.may_leave || table.served.values().all(|served| served.connection.is_none())
        });
    }
}

fn running(server: &Server) -> (Disk, Arc<Notify>) {
    (server.exports.disks[0].clone(), Arc::clone(&server.exports.grow_now))
}

async fn run(server: Server) {
    let volume = server.describe().volume;
    if let Err(error) = server.run().await {
        tracing::warn!(volume, error = error.with_causes(), "a mount has ended with an error");
    }
}
