//! The keeper of a shared server. It holds the FUSE connections, and has the mounts served while no server is connected.
//!
//! Waiting for the next server would not do. Its start can be delayed for minutes, and even be blocked by a helper of
//! the dead server that waits for I/O.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::net::UnixListener,
    path::Path,
    process::Child,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec},
    process::{Signal, getppid, set_parent_process_death_signal},
};

use super::{
    Directory,
    link::{Link, Message},
};
use crate::{
    error::{Context as _, Result},
    helper::own_binary,
    keeper,
    registry::{Entry, Role},
    server,
    sys::{hold_mount_namespace, set_io_flusher},
};

/// The first argument of a stand-in. The second is the entry's directory.
pub(crate) const STAND_IN: &str = "__stand_in";
/// Time between checks of the mounts with and without a server.
const CONNECTED_TICK: Duration = Duration::from_secs(1);
const ALONE_TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// The least time between two starts of one mount's stand-in.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// A process that serves one mount for the keeper. It is killed when this value is dropped.
struct StandIn {
    process: Child,
    started: Instant,
}

impl Drop for StandIn {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
    }
}

/// Runs this process as a stand-in.
pub(crate) fn stand_in(entry: &Entry) -> Result<()> {
    // Without the keeper, nothing would make this process give the mount back.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if entry.process(Role::Keeper).and_then(|keeper| keeper.pid) != getppid() {
        return Ok(());
    }
    let connection = keeper::begin(entry, Role::Server)?;
    server::continue_alone(entry, &entry.record()?, connection, false)
}

struct Held {
    entry: Entry,
    connection: File,
    stand_in: Option<StandIn>,
    _lock: File,
}

impl Held {
    fn new(entry: Entry, connection: File) -> io::Result<Self> {
        let lock = entry.open(Role::Keeper.name())?;
        lock.lock()?;
        entry.announce(Role::Keeper, true)?;
        Ok(Self { entry, connection, stand_in: None, _lock: lock })
    }

    /// Starts a stand-in unless the mount has a server.
    fn serve(&mut self) -> io::Result<()> {
        if let Some(StandIn { process, started }) = &mut self.stand_in
            && (process.try_wait()?.is_none() || started.elapsed() < RESTART_PAUSE)
        {
            return Ok(());
        }
        let lock = self.entry.open(Role::Server.name())?;
        if lock.try_lock().is_ok() {
            self.entry.overwrite(Role::Server.name(), "")?;
            let mut command = own_binary();
            command.arg(STAND_IN).arg(self.entry.directory());
            let process = command.stdin(lock).stdout(self.connection.try_clone()?).spawn()?;
            self.stand_in = Some(StandIn { process, started: Instant::now() });
        }
        Ok(())
    }
}

struct Keeper<'a> {
    directory: Directory,
    held: BTreeMap<String, Held>,
    stop: &'a AtomicBool,
}

/// Keeps the mounts of the [`SharedServer`](crate::SharedServer) that uses `directory`. Once `stop` is set, this
/// returns as soon as that endangers no mount.
pub fn keep_shared(directory: &Path, stop: &AtomicBool) -> Result<()> {
    hold_mount_namespace();
    set_io_flusher(true);
    drop(fs::write("/proc/self/oom_score_adj", "-1000"));
    let directory = Directory::open(directory, Role::Keeper)?;
    drop(fs::remove_file(&directory.socket));
    let listener = UnixListener::bind(&directory.socket)
        .context(format!("listen on {}", directory.socket.display()))?;
    let mut keeper = Keeper { directory, held: BTreeMap::new(), stop };
    while let Some(link) = keeper.serve_alone(&listener) {
        tracing::info!(mounts = keeper.held.len(), "a server is connected");
        if keeper.follow(&link).is_ok() {
            break;
        }
        tracing::info!(mounts = keeper.held.len(), "the server is gone; serving its mounts");
    }
    Ok(())
}

impl Keeper<'_> {
    fn hold(&mut self, entry: Entry, connection: File) {
        if let std::collections::btree_map::Entry::Vacant(slot) = self.held.entry(entry.name()) {
            match Held::new(entry, connection) {
                Ok(held) => {
                    slot.insert(held);
                }
                Err(error) => tracing::warn!(%error, name = slot.key(), "cannot keep a mount"),
            }
        }
    }

    /// Forgets the mounts that have ended, and returns whether the keeper should exit.
    fn review(&mut self, server_holds_all: bool) -> bool {
        self.held.retain(|_, held| !held.entry.is_stopped());
        self.stop.load(Ordering::Relaxed) && (server_holds_all || self.held.is_empty())
    }

    /// Keeps stand-ins running until a server connects. Returns `None` if the keeper should exit.
    fn serve_alone(&mut self, listener: &UnixListener) -> Option<Link> {
        for (entry, connection) in self.directory.nbd_devices() {
            self.hold(entry, connection);
        }
        while !self.review(false) {
            for (name, held) in &mut self.held {
                if let Err(error) = held.serve() {
                    tracing::warn!(%error, name, "cannot start a stand-in server");
                }
            }
            let mut waiting = [PollFd::new(listener, PollFlags::IN)];
            if rustix::event::poll(&mut waiting, Some(&ALONE_TICK)) == Ok(1)
                && let Ok((stream, _)) = listener.accept()
                && let Ok(link) = Link::new(stream, Some(CONNECTED_TICK))
            {
                return Some(link);
            }
        }
        None
    }

    /// Exchanges mounts with a server. Returns `Ok` if the keeper should exit, and an error if the server is gone.
    fn follow(&mut self, link: &Link) -> io::Result<()> {
        for (name, held) in &self.held {
            link.send_mount(name, &held.connection);
        }
        link.send_synced();
        let mut server_holds_all = false;
        loop {
            match link.receive()? {
                Some(Message::Mount(name, connection)) => {
                    self.hold(self.directory.entry(&name), connection);
                }
                Some(Message::Synced) => {
                    self.held.values_mut().for_each(|held| held.stand_in = None);
                    server_holds_all = true;
                }
                Some(Message::Leaving) => {
                    server_holds_all = false;
                    link.send_leaving();
                }
                // Deciding only when nothing has arrived keeps a dead server from counting as one that holds all.
                None if self.review(server_holds_all) => return Ok(()),
                None => {}
            }
        }
    }
}
