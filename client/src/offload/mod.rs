//! Moves the per-byte work of a busy volume to I/O threads.
//!
//! The session's thread makes every decision, whatever the number of threads. An I/O thread only borrows a socket for one
//! read or write, or computes the checksums of one payload. To the session, that is no more than a delay in the network.
//! See docs/adr/0018-io-threads-for-a-busy-volume.md.

mod governor;
mod pool;

use std::{
    future::{Future, poll_fn},
    num::NonZeroUsize,
    pin::pin,
    sync::{
        Arc, LazyLock, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use self::{
    governor::{Clocks, Governor},
    pool::Pool,
};

/// Most threads per volume, including the session's.
const THREADS_MAX: usize = 256;
/// The checksums of a smaller payload take less time than a hand-off.
const CHECKSUM_BYTES_MIN: usize = 128 << 10;

/// The cores within the process's CPU affinity and its cgroup's quota.
pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZeroUsize::get));

/// One volume's use of the I/O threads. By default, it never uses them.
#[derive(Default)]
pub(crate) struct Offload {
    io_threads: usize,
    is_on: AtomicBool,
    /// Decides `is_on`, unless the user has chosen a number of threads.
    governor: Option<Mutex<Governor>>,
    /// Started on first use, and kept because sockets may still be registered with it. Holds `None` if that failed.
    pool: OnceLock<Option<Arc<Pool>>>,
    /// The time that this volume's jobs have run.
    busy_nanos: Arc<AtomicU64>,
}

/// The I/O threads, while a volume uses them.
#[derive(Clone, Copy)]
pub(crate) struct IoThreads<'a> {
    pub(crate) runtime: &'a Handle,
    busy_nanos: &'a Arc<AtomicU64>,
}

impl Offload {
    /// See [`Open::threads`](crate::Open::threads). `None` follows the load.
    pub(crate) fn new(threads: Option<NonZeroUsize>) -> Self {
        let io_threads = threads.map_or_else(|| *CORES, NonZeroUsize::get).min(THREADS_MAX) - 1;
        let governor = threads.is_none().then(|| Governor::new(*CORES)).flatten();
        let is_on = AtomicBool::new(threads.is_some() && io_threads > 0);
        Self { io_threads, is_on, governor: governor.map(Mutex::new), ..Self::default() }
    }

    /// Lowers the number of I/O threads to `most`.
    pub(crate) fn at_most(self, most: usize) -> Self {
        Self { io_threads: self.io_threads.min(most), ..self }
    }

    /// Returns the I/O threads, or `None` if the caller should do the work itself.
    pub(crate) fn threads(&self) -> Option<IoThreads<'_>> {
        if !self.is_on.load(Relaxed) {
            return None;
        }
        let start = || {
            Pool::shared(self.io_threads)
                .inspect_err(|error| {
                    tracing::warn!(%error, "cannot start I/O threads; the volume uses one core");
                })
                .ok()
        };
        let pool = self.pool.get_or_init(start).as_ref()?;
        Some(IoThreads { runtime: pool.handle(), busy_nanos: &self.busy_nanos })
    }

    /// Like [`Self::threads`], for the checksums of a payload.
    pub(crate) fn checksum_threads(&self, payload_bytes: usize) -> Option<IoThreads<'_>> {
        if payload_bytes >= CHECKSUM_BYTES_MIN { self.threads() } else { None }
    }

    /// Reports the most requests that were in flight since the last call. The session's thread must call it periodically.
    pub(crate) fn observe(&self, depth: usize) {
        let Some(governor) = &self.governor else { return };
        let clocks = || Clocks {
            session: read(ClockId::ThreadCPUTime),
            jobs: Duration::from_nanos(self.busy_nanos.load(Relaxed)),
            process: read(ClockId::ProcessCPUTime),
        };
        let mut governor = governor.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_on.store(governor.observe(read(ClockId::Monotonic), depth, clocks), Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn switch(&self, is_on: bool) {
        self.is_on.store(is_on, Relaxed);
    }
}

fn read(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

impl IoThreads<'_> {
    /// Starts `job`. Dropping the handle cancels it at its next wait.
    pub(crate) fn spawn<T: Send + 'static>(
        self,
        job: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        let busy_nanos = Arc::clone(self.busy_nanos);
        AbortOnDropHandle::new(self.runtime.spawn(async move {
            let mut job = pin!(job);
            poll_fn(|context| {
                let began = Instant::now();
                let polled = job.as_mut().poll(context);
                busy_nanos.fetch_add(began.elapsed().as_nanos() as u64, Relaxed);
                polled
            })
            .await
        }))
    }

    /// Runs `work` on an I/O thread.
    pub(crate) async fn compute<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        // The borrowed `Offload` keeps the threads running, so only a panic can end the job early.
        self.spawn(async move { work() }).await.expect("a job on an I/O thread panicked")
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn threads_start_on_first_use_and_are_shared_until_the_last_volume_closes() {
        let [one, other] = [(); 2].map(|()| Offload::new(NonZeroUsize::new(6)));
        assert!(one.checksum_threads(4096).is_none() && one.pool.get().is_none());
        let ours = one.threads().expect("forced");
        let theirs = other.threads().expect("forced");
        assert_eq!(ours.runtime.id(), theirs.runtime.id());
        assert_eq!(ours.runtime.metrics().num_workers(), 5);
        assert_ne!(ours.compute(|| thread::current().id()).await, thread::current().id());

        let endless = ours.spawn(std::future::pending::<()>());
        drop(one);
        assert_eq!(theirs.compute(|| 7).await, 7);
        drop(other);
        assert!(endless.await.expect_err("the threads have stopped").is_cancelled());
    }

    #[test]
    fn a_new_volume_and_a_volume_with_one_thread_do_their_own_work() {
        for offload in [Offload::new(None), Offload::new(Some(NonZeroUsize::MIN))] {
            offload.observe(128);
            assert!(offload.threads().is_none());
        }
    }
}
