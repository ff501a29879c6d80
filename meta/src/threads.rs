//! Keeps passes over the state away from Raft and from heartbeats.
//!
//! | threads | run |
//! | --- | --- |
//! | the caller's runtime | Raft, the connections, the probes of links and the disk watchdog; nothing that locks the state for long |
//! | `meta-heartbeat` | the handlers of heartbeats and status calls |
//! | `meta-work` | all other handlers, and the loops |

use std::{cell::Cell, io, thread};

use tokio::runtime::{Builder, Handle, Runtime};

thread_local! {
    static MAKES_PASSES: Cell<bool> = const { Cell::new(false) };
}

/// Whether the current thread may keep the state locked for a long time.
pub(crate) fn makes_passes() -> bool {
    MAKES_PASSES.get()
}

/// Runs a pass over the state on a thread that does not belong to the node.
pub(crate) fn as_pass<T>(pass: impl FnOnce() -> T) -> T {
    let before = MAKES_PASSES.replace(true);
    let result = pass();
    MAKES_PASSES.set(before);
    result
}

/// Spawns tasks on the node's own threads.
#[derive(Clone)]
pub(crate) struct Executors {
    pub(crate) heartbeats: Handle,
    pub(crate) work: Handle,
}

/// Owns the node's threads. Dropping it cancels their tasks, and blocks until the threads have exited.
pub(crate) struct Threads {
    pub(crate) executors: Executors,
    runtimes: Vec<Runtime>,
}

impl Threads {
    pub(crate) fn start() -> io::Result<Self> {
        let heartbeats = Builder::new_multi_thread()
            .thread_name("meta-heartbeat")
            .worker_threads(1)
            .enable_all()
            .build()?;
        let work = Builder::new_multi_thread()
            .thread_name("meta-work")
            .on_thread_start(|| MAKES_PASSES.set(true))
            .enable_all()
            .build();
        let work = match work {
            Ok(work) => work,
            Err(error) => {
                heartbeats.shutdown_background();
                return Err(error);
            }
        };
        let executors =
            Executors { heartbeats: heartbeats.handle().clone(), work: work.handle().clone() };
        Ok(Self { executors, runtimes: vec![heartbeats, work] })
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // The tasks hold the database open, so they must be gone before the process exits. tokio refuses to wait for
        // them on a thread of another runtime.
        thread::scope(|scope| {
            scope.spawn(|| self.runtimes.clear());
        });
    }
}
