//! Listens on a socket for each requested export, and admits the front ends that connect.

use std::{
    cell::RefCell,
    collections::VecDeque,
    fs::{self, DirBuilder},
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::DirBuilderExt as _,
    },
    rc::Rc,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream};
use tidewater_proto::{tls::Caller, users::Users};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    task::spawn_local,
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    connection::{Disk, Ended, serve},
    device::MemoryUpdates,
    directory::{CREATED, PATH_BYTES_MAX, UNKNOWN, VhostUserDirectory},
};
use crate::{
    gateway::{
        admission::{Admission, Admitted, Client, Target},
        listeners::{ListenError, Unlink, accept_failed, bind_unix},
        metrics::GatewayMetrics,
    },
    session::LocalVolume,
};

/// At this limit, a new socket replaces the least recently requested socket without a client.
const SOCKETS_MAX: usize = 1024;
/// Concurrent requests on the control socket, and the timeout of each.
const REQUESTS_MAX: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Server {
    directory: VhostUserDirectory,
    admission: Rc<Admission>,
    metrics: GatewayMetrics,
    stop: CancellationToken,
    /// Export names and their accepting tasks, in the order of their last request.
    sockets: RefCell<VecDeque<(String, AbortOnDropHandle<()>)>>,
}

impl Server {
    /// Binds the control socket, which fails if another gateway uses the directory. The result serves until `stop` is
    /// cancelled, and [`GatewayMetrics::idle`] then waits for the connections.
    pub(crate) fn bind(
        directory: VhostUserDirectory,
        admission: Rc<Admission>,
        metrics: GatewayMetrics,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = ()>, ListenError> {
        let path = directory.control();
        let created = DirBuilder::new().recursive(true).mode(0o755).create(directory.path());
        let bound = created.and_then(|()| bind_unix(&path, admission.settings.unix_permissions));
        let control = bound.map_err(|source| ListenError::Unix { path, source })?;
        Ok(Rc::new(Self { directory, admission, metrics, stop, sockets: RefCell::default() })
            .run(control))
    }

    async fn run(self: Rc<Self>, control: (Unlink, UnixListener, Users)) {
        // The files of the sockets outlast the gateway, as the record of the sockets that guests will reconnect to.
        let files = fs::read_dir(self.directory.path()).into_iter().flatten().flatten();
        let names: Vec<_> = files.filter_map(|file| self.directory.export(&file.path())).collect();
        for export in names {
            if let Err(error) = self.listen(&export) {
                tracing::error!(export, %error, "cannot restore the vhost-user socket");
            }
        }
        let requests = stream::repeat(&control.1).then(accept);
        let answers = requests.for_each_concurrent(REQUESTS_MAX, |socket| {
            timeout(REQUEST_TIMEOUT, self.answer(socket, control.2)).map(drop)
        });
        self.stop.run_until_cancelled(answers).await;
        self.sockets.take();
    }

    async fn answer(self: &Rc<Self>, mut socket: UnixStream, users: Users) -> io::Result<()> {
        let mut name = String::new();
        (&mut socket).take(PATH_BYTES_MAX as u64).read_to_string(&mut name).await?;
        if let Some(why) = users.refusal(socket.as_fd(), "unix-group").await {
            return socket.write_all(why.as_bytes()).await;
        }
        let reply = match self.admission.catalog.may_exist(name.clone()).await {
            Ok(true) => self.listen(&name).map_or_else(|e| e.to_string(), |()| CREATED.to_owned()),
            Ok(false) => UNKNOWN.to_owned(),
            Err(why) => why,
        };
        socket.write_all(reply.as_bytes()).await
    }

    fn listen(self: &Rc<Self>, name: &str) -> io::Result<()> {
        let path = self.directory.socket(name)?;
        let mut sockets = self.sockets.borrow_mut();
        let known = sockets.iter().position(|(known, _)| known == name);
        if let Some(known) = known.and_then(|at| sockets.remove(at)).filter(|_| path.exists()) {
            sockets.push_back(known);
            return Ok(());
        }
        if sockets.len() >= SOCKETS_MAX {
            let unused = sockets.iter().position(|(name, _)| !self.admission.has_clients(name));
            let (unused, _) = unused
                .and_then(|at| sockets.remove(at))
                .ok_or_else(|| io::Error::other(format!("all {SOCKETS_MAX} sockets are in use")))?;
            fs::remove_file(self.directory.socket(&unused)?).ok();
        }
        // The rename replaces an earlier run's file atomically, so that a crash cannot lose the socket.
        let temporary = self.directory.path().join("new");
        let (_unlink, listener, users) =
            bind_unix(&temporary, self.admission.settings.unix_permissions)?;
        fs::rename(temporary, path)?;
        let task = spawn_local(Rc::clone(self).accept_clients(listener, users, name.to_owned()));
        sockets.push_back((name.to_owned(), AbortOnDropHandle::new(task)));
        Ok(())
    }

    async fn accept_clients(self: Rc<Self>, listener: UnixListener, users: Users, export: String) {
        let limit = self.admission.settings.config.max_connections;
        while let Some(socket) = self.stop.run_until_cancelled(accept(&listener)).await {
            let Some(open) = self.metrics.connection_opened(limit) else {
                tracing::warn!(limit, "too many connections; rejecting a client");
                continue;
            };
            let server = Rc::clone(&self);
            let export = export.clone();
            spawn_local(async move {
                let ended = match socket.into_std() {
                    Ok(socket) => server.serve_client(socket.into(), users, &export).await,
                    Err(error) => Ended::Fault(error.into()),
                };
                // The protocol cannot send a reason, so only this log has it.
                if matches!(ended, Ended::Refused(_) | Ended::Fault(_)) {
                    tracing::warn!(export, %ended, "vhost-user connection ended");
                } else {
                    tracing::debug!(export, %ended, "vhost-user connection ended");
                }
                drop(open);
            });
        }
    }

    async fn serve_client(&self, socket: OwnedFd, users: Users, name: &str) -> Ended {
        if let Some(why) = users.refusal(socket.as_fd(), "unix-group").await {
            return Ended::Refused(why);
        }
        let client = self.admission.identify(Caller::Trusted, &socket).await;
        let Some(mut client) = client else { return Ended::Left };
        let found = self.stop.run_until_cancelled(client.find_or_wait(name, &socket)).await;
        let ended = match found {
            Some(Ok(target)) => self.serve_target(&mut client, socket, name, target).await,
            Some(Err(why)) => Ended::Refused(why),
            None => Ended::Stopping,
        };
        // A process that stays in the record is forgotten when it exits, which frees its volume.
        let has_closed = matches!(ended, Ended::Left | Ended::LeftUnused);
        client.disconnect(has_closed, matches!(ended, Ended::Left));
        ended
    }

    async fn serve_target(
        &self,
        client: &mut Client<'_>,
        socket: OwnedFd,
        name: &str,
        target: Target,
    ) -> Ended {
        let size_bytes = match &target {
            Target::Export(export) => export.info().size_bytes,
            Target::Stale(_, size_bytes) => *size_bytes,
        };
        let metrics = self.metrics.clone();
        let stop = self.stop.clone();
        let admitted = client.connect(target);
        let command = client.command_line().await;
        let updates = if command.has_few_memory_blocks() {
            MemoryUpdates::Table
        } else {
            MemoryUpdates::Slots
        };
        let (_open, export) = match admitted {
            Ok(Admitted::Export(open, export)) => (open, export),
            Ok(Admitted::Stale) => {
                let disk = Disk::<LocalVolume>::Stale { name: name.to_owned(), size_bytes };
                let interrupt = stop.cancelled().map(|()| Ended::Stopping);
                return serve(socket, disk, updates, metrics, interrupt).await;
            }
            Err(denial) => return denial.into(),
        };
        let _attributed = client.attribute(&export, &command).await;
        let revoked = client.revoked(&export);
        let interrupt = async move {
            stop.run_until_cancelled(revoked).await.map_or(Ended::Stopping, Ended::Denied)
        };
        let served = export
            .remote
            .call(move |export| serve(socket, Disk::Export(export), updates, metrics, interrupt));
        served.await.unwrap_or(Ended::Stopping)
    }
}

async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => accept_failed(&error).await,
        }
    }
}
