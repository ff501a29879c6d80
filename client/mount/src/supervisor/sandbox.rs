//! The agent's handle to the namespaces of one generation.

use std::{
    io,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    process::Command,
    thread,
};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::oneshot,
};

use super::init::{Event, Order};
use crate::{
    error::{Context as _, Result},
    sys::unshare,
};

pub(super) struct Sandbox {
    /// Process id of the init process, outside its namespace.
    pub(super) pid: u32,
    pidfd: OwnedFd,
    orders: OwnedWriteHalf,
    events: Lines<BufReader<OwnedReadHalf>>,
    gone: oneshot::Receiver<()>,
}

impl Sandbox {
    /// Runs `init` as the first process of a new PID namespace.
    pub(super) async fn start(mut init: Command) -> Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        // A Ctrl-C at the terminal is for the agent, which stops the program in order.
        init.stdout(OwnedFd::from(theirs)).process_group(0);
        let (started, spawned) = oneshot::channel();
        let (running, gone) = oneshot::channel();
        // The new namespace applies to all later children of the calling thread, and the child's death signal is
        // tied to that thread, so the child gets a thread of its own.
        thread::Builder::new().name("sandbox".to_owned()).spawn(move || {
            let child = unshare(libc::CLONE_NEWPID).and_then(|()| init.spawn());
            drop(init);
            match child {
                Ok(mut child) => {
                    let pidfd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
                    drop(started.send(pidfd.map(|fd| (child.id(), fd)).map_err(io::Error::from)));
                    drop(child.wait());
                }
                Err(error) => drop(started.send(Err(error))),
            }
            drop(running);
        })?;
        let (pid, pidfd) = spawned
            .await
            .map_err(io::Error::other)?
            .context("create the program's PID namespace")?;
        let (events, orders) = UnixStream::from_std(ours)?.into_split();
        Ok(Self { pid, pidfd, orders, events: BufReader::new(events).lines(), gone })
    }

    /// A failure to send shows as the end of the events.
    pub(super) async fn order(&mut self, order: Order) {
        let line = serde_json::to_string(&order).expect("an order is a plain value") + "\n";
        drop(self.orders.write_all(line.as_bytes()).await);
    }

    /// Returns the next event, or why the init process ended. Cancel safe.
    pub(super) async fn event(&mut self) -> Result<Event, String> {
        let line = self.events.next_line().await.ok().flatten();
        match line.and_then(|line| serde_json::from_str(&line).ok()) {
            Some(Event::Failed(why)) => Err(why),
            Some(event) => Ok(event),
            None => Err("the program's init process died".to_owned()),
        }
    }

    /// Stops the program and unmounts its volumes.
    pub(super) async fn stop(&mut self) -> Result<(), String> {
        self.order(Order::Stop).await;
        while self.event().await? != Event::Unmounted {}
        Ok(())
    }

    /// Kills every process in the namespaces and waits until they are gone.
    pub(super) async fn destroy(self) {
        // The process may have exited already.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        drop(self.gone.await);
    }
}
