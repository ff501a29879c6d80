//! Runs a device's system calls on other threads, so that the caller can stop waiting for a disk that hangs.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        mpsc::{self, Receiver},
    },
    thread::{self, JoinHandle},
};

use crate::store::Execution;

type Task = Box<dyn FnOnce() + Send>;

/// A pool that grows to the number of concurrent callers. Dropping it waits for every operation, so that no abandoned
/// write can reach the disk after the store has been reopened.
pub(super) struct IoThreads {
    execution: Execution,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<PoolState>,
    ready: Condvar,
}

#[derive(Default)]
struct PoolState {
    tasks: VecDeque<Task>,
    threads: Vec<JoinHandle<()>>,
    idle: usize,
    is_closed: bool,
}

impl IoThreads {
    pub(super) fn new(execution: Execution) -> Self {
        Self { execution, shared: Arc::default() }
    }

    /// Starts `operation`. It runs on the caller's thread in inline mode, or if no thread can be started.
    pub(super) fn start<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Receiver<T> {
        let (done, result) = mpsc::sync_channel(1);
        let task = move || drop(done.send(operation()));
        let mut state = self.shared.lock();
        if state.idle <= state.tasks.len() {
            let Some(thread) = self.spawn() else {
                drop(state);
                task();
                return result;
            };
            state.threads.push(thread);
        }
        state.tasks.push_back(Box::new(task));
        drop(state);
        self.shared.ready.notify_one();
        result
    }

    fn spawn(&self) -> Option<JoinHandle<()>> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new();
        let run = move || std::iter::from_fn(|| shared.next()).for_each(|task| task());
        (self.execution == Execution::Threads)
            .then(|| thread.name("device-io".to_owned()).spawn(run).ok())?
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().expect("lock is not poisoned")
    }

    fn next(&self) -> Option<Task> {
        let mut state = self.lock();
        state.idle += 1;
        let is_waiting = |state: &mut PoolState| state.tasks.is_empty() && !state.is_closed;
        let mut state = self.ready.wait_while(state, is_waiting).expect("lock is not poisoned");
        state.idle -= 1;
        state.tasks.pop_front()
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.is_closed = true;
        let threads = std::mem::take(&mut state.threads);
        drop(state);
        self.shared.ready.notify_all();
        // A panic has already been printed, and `drop` must not panic again.
        for thread in threads {
            thread.join().ok();
        }
    }
}

impl fmt::Debug for IoThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IoThreads")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_operation_delays_no_other_and_ends_before_the_pool() {
        let threads = IoThreads::new(Execution::Threads);
        let (resume, gate) = mpsc::channel();
        let hung = threads.start(move || gate.recv().expect("resumed"));
        for number in 0..100 {
            assert_eq!(threads.start(move || number).recv(), Ok(number));
        }
        resume.send(7).expect("the operation waits");
        drop(threads);
        assert_eq!(hung.try_recv(), Ok(7));
    }
}
