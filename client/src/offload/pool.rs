//! The process's I/O threads.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError, Weak},
    thread,
};

use tokio::runtime::{Builder, Handle, Runtime};

/// The pools by size, so that the number of threads does not grow with the number of volumes.
static POOLS: Mutex<BTreeMap<usize, Weak<Pool>>> = Mutex::new(BTreeMap::new());

/// A work-stealing runtime that stops when it is dropped.
pub(super) struct Pool {
    handle: Handle,
    /// Taken on drop.
    runtime: Option<Runtime>,
}

impl Pool {
    /// Returns the pool with this many threads, and starts it if necessary.
    pub(super) fn shared(threads: usize) -> io::Result<Arc<Self>> {
        let mut pools = POOLS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pool) = pools.get(&threads).and_then(Weak::upgrade) {
            return Ok(pool);
        }
        let build = move || {
            Builder::new_multi_thread()
                .worker_threads(threads)
                .thread_name("tw-io")
                .enable_all()
                .build()
        };
        // tokio panics if it cannot create a thread, which must not end the caller's session.
        let built = thread::Builder::new().spawn(build)?.join();
        let runtime = built.map_err(|_| io::Error::other("cannot create a thread"))??;
        let pool = Arc::new(Self { handle: runtime.handle().clone(), runtime: Some(runtime) });
        pools.insert(threads, Arc::downgrade(&pool));
        Ok(pool)
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // A plain drop waits for the threads, and therefore panics in asynchronous code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
