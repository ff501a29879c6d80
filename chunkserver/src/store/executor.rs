//! Runs blocking work: on worker threads in production, and inline in deterministic tests.

use std::{
    collections::VecDeque,
    fmt, io,
    panic::resume_unwind,
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread::{self, JoinHandle},
};

use tokio::sync::Notify;

use super::time_slice;

/// Executes blocking jobs.
pub(crate) trait Worker: Send + 'static {
    type Job: Send + 'static;
    type Report: Send + 'static;

    /// Whether the worker's thread should give way to threads that serve clients.
    fn is_background(&self) -> bool {
        false
    }

    /// Whether the next step is short enough to run on the caller's thread.
    fn is_light(&self) -> bool {
        false
    }

    /// Whether the job can be batched with the last one accepted.
    fn joins(&self, _next: &Self::Job) -> bool {
        false
    }

    /// Accepts a job; does not block.
    fn take(&mut self, job: Self::Job);

    /// Runs one step, or returns `None` if idle.
    fn step(&mut self) -> Option<Self::Report>;
}

/// Whether jobs are done by threads or by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    /// Jobs run on dedicated threads.
    Threads,
    /// Jobs run deterministically on the caller's thread, within `submit` and `poll`.
    Inline,
}

impl Execution {
    /// Calls `work` for all `items` at once, or in turn in inline mode, and returns the results in order.
    pub(super) fn concurrently<T: Sync, R: Send>(
        self,
        items: &[T],
        work: impl Fn(&T) -> R + Sync,
    ) -> Vec<R> {
        if self == Self::Inline || items.len() < 2 {
            return items.iter().map(work).collect();
        }
        let work = &work;
        thread::scope(|scope| {
            let spawn = |item| thread::Builder::new().spawn_scoped(scope, move || work(item));
            let others: Vec<_> = items[1..].iter().map(|item| (item, spawn(item))).collect();
            let first = work(&items[0]);
            let others = others.into_iter().map(|(item, thread)| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => work(item),
            });
            std::iter::once(first).chain(others).collect()
        })
    }
}

/// Carries reports from workers to the shard. The lock is held only for a push or a swap.
pub(crate) struct Inbox<R> {
    reports: Mutex<VecDeque<R>>,
    notify: Arc<Notify>,
}

impl<R> Inbox<R> {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { reports: Mutex::default(), notify: Arc::default() })
    }

    pub(crate) fn notifier(&self) -> Arc<Notify> {
        self.notify.clone()
    }

    pub(crate) fn push(&self, report: R) {
        self.reports.lock().expect("lock is not poisoned").push_back(report);
        self.notify.notify_one();
    }

    /// Appends all reports to `out`. Unlike [`drain`](Self::drain), this keeps the inbox's memory for the next push.
    pub(crate) fn drain_into(&self, out: &mut VecDeque<R>) {
        out.append(&mut self.reports.lock().expect("lock is not poisoned"));
    }

    pub(crate) fn drain(&self) -> VecDeque<R> {
        std::mem::take(&mut *self.reports.lock().expect("lock is not poisoned"))
    }
}

pub(crate) struct Queue<J> {
    state: Mutex<QueueState<J>>,
    ready: Condvar,
}

struct QueueState<J> {
    jobs: VecDeque<J>,
    /// The worker has already accepted jobs that its thread must finish.
    loaded: bool,
    closed: bool,
}

impl<J> Queue<J> {
    fn new() -> Arc<Self> {
        let state = QueueState { jobs: VecDeque::new(), loaded: false, closed: false };
        Arc::new(Self { state: Mutex::new(state), ready: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, QueueState<J>> {
        self.state.lock().expect("lock is not poisoned")
    }

    fn push(&self, job: J) {
        self.lock().jobs.push_back(job);
        self.ready.notify_one();
    }

    fn wait(&self) -> Option<J> {
        let waiting = |state: &mut QueueState<J>| state.jobs.is_empty() && !state.closed;
        let mut state = self.ready.wait_while(self.lock(), waiting).expect("lock is not poisoned");
        state.jobs.pop_front()
    }

    /// Pops the next job if it satisfies `wanted`.
    fn next_if(&self, wanted: impl FnOnce(&J) -> bool) -> Option<J> {
        let mut state = self.lock();
        if state.jobs.front().is_some_and(wanted) { state.jobs.pop_front() } else { None }
    }

    /// Waits for work without taking it. Returns false once closed and drained.
    fn has_work(&self) -> bool {
        let idle = |s: &mut QueueState<J>| s.jobs.is_empty() && !s.loaded && !s.closed;
        let mut state = self.ready.wait_while(self.lock(), idle).expect("lock is not poisoned");
        let stop = state.closed && state.jobs.is_empty() && !state.loaded;
        state.loaded = false;
        !stop
    }

    fn close(&self) {
        self.lock().closed = true;
        self.ready.notify_all();
    }
}

/// Workers of one type and their job queue.
pub(crate) enum WorkerPool<W: Worker> {
    Inline(W),
    Threads {
        queue: Arc<Queue<W::Job>>,
        threads: Vec<JoinHandle<()>>,
    },
    /// A single worker, run by the caller for light work and by a thread otherwise. The mutex serialises the
    /// two.
    Shared {
        worker: Arc<Mutex<W>>,
        queue: Arc<Queue<W::Job>>,
        thread: Option<JoinHandle<()>>,
    },
}

impl<W: Worker> fmt::Debug for WorkerPool<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inline(_) => "WorkerPool::Inline",
            Self::Threads { .. } => "WorkerPool::Threads",
            Self::Shared { .. } => "WorkerPool::Shared",
        })
    }
}

impl<W: Worker> WorkerPool<W> {
    /// Starts one thread per worker. In inline mode, keeps only the first worker.
    pub(crate) fn start<R: From<W::Report> + Send + 'static>(
        execution: Execution,
        name: &str,
        mut workers: Vec<W>,
        inbox: &Arc<Inbox<R>>,
    ) -> io::Result<Self> {
        if execution == Execution::Inline {
            return Ok(Self::Inline(workers.swap_remove(0)));
        }
        let queue = Queue::new();
        let mut threads = Vec::with_capacity(workers.len());
        for worker in workers {
            let queue = queue.clone();
            let inbox = inbox.clone();
            let thread = thread::Builder::new().name(name.to_string());
            threads.push(thread.spawn(move || run(worker, &queue, &inbox))?);
        }
        Ok(Self::Threads { queue, threads })
    }

    /// Starts one thread, and lets the caller do light work itself.
    pub(crate) fn share<R: From<W::Report> + Send + 'static>(
        execution: Execution,
        name: &str,
        worker: W,
        inbox: &Arc<Inbox<R>>,
    ) -> io::Result<Self> {
        if execution == Execution::Inline {
            return Ok(Self::Inline(worker));
        }
        let worker = Arc::new(Mutex::new(worker));
        let queue = Queue::new();
        let theirs = (worker.clone(), queue.clone(), inbox.clone());
        let thread = thread::Builder::new().name(name.to_string()).spawn(move || {
            let (worker, queue, inbox) = theirs;
            while queue.has_work() {
                let mut worker = worker.lock().expect("lock is not poisoned");
                // Jobs leave the queue only under the worker's lock. Otherwise `turn` could run later ones first.
                let jobs = std::mem::take(&mut queue.lock().jobs);
                for job in jobs {
                    worker.take(job);
                }
                while let Some(report) = worker.step() {
                    inbox.push(report.into());
                    let more = std::mem::take(&mut queue.lock().jobs);
                    for job in more {
                        worker.take(job);
                    }
                }
            }
        })?;
        Ok(Self::Shared { worker, queue, thread: Some(thread) })
    }

    /// Hands over a job.
    pub(crate) fn give(&mut self, job: W::Job) {
        match self {
            Self::Inline(worker) => worker.take(job),
            Self::Threads { queue, .. } => queue.push(job),
            Self::Shared { queue, .. } => queue.lock().jobs.push_back(job),
        }
    }

    /// Like [`turn`](Self::turn), but leaves light work to the thread too.
    pub(crate) fn hand_over<R: From<W::Report>>(&mut self, inbox: &Inbox<R>) {
        match self {
            Self::Shared { queue, .. } if queue.lock().jobs.is_empty() => {}
            Self::Shared { queue, .. } => queue.ready.notify_one(),
            Self::Inline(_) | Self::Threads { .. } => self.turn(inbox),
        }
    }

    /// Runs the pending work that belongs on the caller's thread.
    pub(crate) fn turn<R: From<W::Report>>(&mut self, inbox: &Inbox<R>) {
        match self {
            Self::Inline(worker) => {
                while let Some(report) = worker.step() {
                    inbox.push(report.into());
                }
            }
            Self::Threads { .. } => {}
            Self::Shared { worker, queue, .. } => {
                // If the thread holds the worker, it drains the queue before sleeping.
                let Ok(mut worker) = worker.try_lock() else {
                    queue.ready.notify_one();
                    return;
                };
                let jobs = std::mem::take(&mut queue.lock().jobs);
                for job in jobs {
                    worker.take(job);
                }
                while worker.is_light() {
                    let Some(report) = worker.step() else { return };
                    inbox.push(report.into());
                }
                queue.lock().loaded = true;
                queue.ready.notify_one();
            }
        }
    }
}

impl<W: Worker> Drop for WorkerPool<W> {
    fn drop(&mut self) {
        let (queue, threads) = match self {
            Self::Inline(_) => return,
            Self::Threads { queue, threads } => (queue, std::mem::take(threads)),
            Self::Shared { queue, thread, .. } => (queue, thread.take().into_iter().collect()),
        };
        queue.close();
        for thread in threads {
            // A worker's panic has already been printed, and `drop` must not panic again.
            thread.join().ok();
        }
    }
}

fn run<W: Worker, R: From<W::Report>>(mut worker: W, queue: &Queue<W::Job>, inbox: &Inbox<R>) {
    if worker.is_background()
        && let Err(error) = time_slice::lengthen()
    {
        tracing::debug!(%error, "failed to lengthen a background thread's time slice");
    }
    while let Some(job) = queue.wait() {
        worker.take(job);
        while let Some(next) = queue.next_if(|next| worker.joins(next)) {
            worker.take(next);
        }
        while let Some(report) = worker.step() {
            inbox.push(report.into());
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Reports each job as it is.
    struct Echo(VecDeque<u32>);

    impl Worker for Echo {
        type Job = u32;
        type Report = u32;

        fn is_light(&self) -> bool {
            true
        }

        fn take(&mut self, job: u32) {
            self.0.push_back(job);
        }

        fn step(&mut self) -> Option<u32> {
            self.0.pop_front()
        }
    }

    #[test]
    fn jobs_keep_their_order_between_the_caller_and_the_thread() {
        let inbox = Inbox::<u32>::new();
        let echo = Echo(VecDeque::new());
        let mut pool = WorkerPool::share(Execution::Threads, "echo", echo, &inbox).expect("starts");
        let WorkerPool::Shared { worker, queue, .. } = &pool else { panic!("{pool:?}") };
        let worker = worker.clone();
        let queue = queue.clone();
        let held = worker.lock().expect("lock is not poisoned");
        *queue.lock() = QueueState { jobs: [0].into(), loaded: true, closed: false };
        queue.ready.notify_one();
        // The thread clears the flag when it has seen the job.
        while queue.lock().loaded {
            thread::yield_now();
        }
        // Nothing signals that the thread is blocked, so give it time to take the job by mistake.
        thread::sleep(std::time::Duration::from_millis(200));
        let queued = queue.lock().jobs.len();
        drop(held);
        assert_eq!(queued, 1, "the thread took a job without holding the worker");
        for job in 1..10_000 {
            pool.give(job);
            if job % 2 == 0 { pool.hand_over(&inbox) } else { pool.turn(&inbox) }
        }
        drop(pool);
        assert!(inbox.drain().into_iter().eq(0..10_000));
    }
}
