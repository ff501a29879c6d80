//! Threads that run an event loop, and the pool of them that open volumes share.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError, Weak, mpsc::sync_channel},
    thread::JoinHandle,
};

use futures::future::{FutureExt as _, LocalBoxFuture};
use tidewater_proto::tls::{Choice, Credentials};
use tokio::{
    runtime::{Builder, Handle},
    sync::mpsc,
    task::{LocalSet, spawn_local},
};

use crate::{fork, offload::CORES};

/// The most shared loops for each set of credentials. With as many I/O threads, a process stays below 32 threads.
pub(crate) const SHARED_MAX: usize = 12;

/// The shared loops. A loop's strong count is the number of its volumes.
static SHARED: Mutex<Vec<Weak<EventLoop>>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Starts a thread that runs `main` in a `LocalSet`, with `tls` in scope. Its other tasks end together with `main`.
pub(crate) fn start<F: Future<Output = ()>>(
    name: &str,
    tls: Choice,
    main: impl FnOnce() -> F + Send + 'static,
) -> io::Result<(Handle, JoinHandle<()>)> {
    fork::watch();
    let (built, outcome) = sync_channel(1);
    // The runtime is built on its thread, because dropping one within another panics.
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            drop(built.send(Ok(runtime.handle().clone())));
            tls.scope(|| LocalSet::new().block_on(&runtime, async { main().await }));
            // A name lookup that is still running must not delay a thread that joins this one.
            runtime.shutdown_background();
        }
        Err(error) => drop(built.send(Err(error))),
    };
    let thread = tidewater_proto::thread::spawn(name, run)?;
    Ok((outcome.recv().map_err(io::Error::other)??, thread))
}

/// A thread for sessions, which exits when this value is dropped.
///
/// A session takes its credentials from its thread, so only sessions with the same credentials can share one.
pub(crate) struct EventLoop {
    credentials: Option<Credentials>,
    /// Carries one job for each volume.
    jobs: mpsc::UnboundedSender<Job>,
}

impl EventLoop {
    /// Starts a loop that no other volume uses.
    pub(crate) fn dedicated(name: &str, credentials: Option<Credentials>) -> io::Result<Arc<Self>> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        start(name, Choice::Set(credentials.clone()), async move || {
            while let Some(job) = queue.recv().await {
                spawn_local(job());
            }
        })?;
        Ok(Arc::new(Self { credentials, jobs }))
    }

    /// Returns a new loop until there is one for each core, and then the loop with the fewest volumes.
    pub(crate) fn shared(credentials: Option<Credentials>) -> io::Result<Arc<Self>> {
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.retain(|each| each.strong_count() > 0);
        let running = shared.iter().filter_map(Weak::upgrade);
        let suitable: Vec<_> = running.filter(|each| each.credentials == credentials).collect();
        if suitable.len() >= CORES.min(SHARED_MAX) {
            return Ok(suitable.into_iter().min_by_key(Arc::strong_count).expect("a loop exists"));
        }
        let new = Self::dedicated("tw-volumes", credentials)?;
        shared.push(Arc::downgrade(&new));
        Ok(new)
    }

    /// Runs `session` on the loop, which lasts at least until the session ends.
    pub(crate) fn run<F>(self: Arc<Self>, session: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let own = Arc::clone(&self);
        drop(self.jobs.send(Box::new(move || session().map(move |()| drop(own)).boxed_local())));
    }
}
