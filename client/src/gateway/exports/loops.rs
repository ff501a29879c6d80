//! The gateway's event loops, and calls from one loop into state that lives on another.

use std::{cell::RefCell, num::NonZeroUsize, rc::Rc, thread};

use futures::future::LocalBoxFuture;
use tidewater_proto::tls::Choice;
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_local,
};
use tokio_util::sync::CancellationToken;

use crate::event_loop;

/// Calls that may wait for a loop to start them. Further callers wait.
const QUEUED_CALLS_MAX: usize = 64;

type Job<S> = Box<dyn FnOnce(S) -> LocalBoxFuture<'static, ()> + Send>;

/// A thread-safe handle to a value that stays on one event loop. The loop keeps the value while a handle exists.
pub(crate) struct Remote<S>(mpsc::Sender<Job<S>>);

impl<S> Clone for Remote<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: Clone + 'static> Remote<S> {
    /// Keeps `state` on the current loop.
    pub(super) fn here(state: S) -> Self {
        let (jobs, queue) = mpsc::channel(QUEUED_CALLS_MAX);
        spawn_local(start_jobs(state, queue));
        Self(jobs)
    }

    /// Runs `work` as a task on the value's loop. As with a local future, dropping the call cancels the work.
    /// Returns `None` if the work panicked or the loop has stopped.
    pub(crate) async fn call<T, F>(&self, work: impl FnOnce(S) -> F + Send + 'static) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (mut reply, result) = oneshot::channel();
        let job: Job<S> = Box::new(move |state| {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    value = work(state) => drop(reply.send(value)),
                    () = reply.closed() => {}
                }
            })
        });
        self.0.send(job).await.ok()?;
        result.await.ok()
    }
}

async fn start_jobs<S: Clone>(state: S, mut queue: mpsc::Receiver<Job<S>>) {
    while let Some(job) = queue.recv().await {
        spawn_local(job(state.clone()));
    }
}

/// Counts one export against its loop until dropped.
pub(super) type Assignment = Rc<()>;

struct Loop {
    remote: Remote<()>,
    /// The reference count tracks the loop's exports.
    assigned: Rc<()>,
}

/// The loops that serve exports. The first is the main loop, and the others get a thread when they are needed.
pub(crate) struct Loops {
    most: NonZeroUsize,
    running: RefCell<Vec<Loop>>,
    threads: RefCell<Vec<thread::JoinHandle<()>>>,
    stop: CancellationToken,
}

impl Loops {
    /// Must be called in a `LocalSet`.
    pub(crate) fn new(most: NonZeroUsize) -> Self {
        let own = Loop { remote: Remote::here(()), assigned: Rc::default() };
        let (threads, stop) = Default::default();
        Self { most, running: RefCell::new(vec![own]), threads, stop }
    }

    /// Chooses the loop with the fewest exports, after starting another if each has one.
    pub(super) fn assign(&self) -> (Remote<()>, Assignment) {
        let mut running = self.running.borrow_mut();
        let exports = |of: &Loop| Rc::strong_count(&of.assigned) - 1;
        if running.len() < self.most.get() && running.iter().all(|of| exports(of) > 0) {
            match self.start(running.len()) {
                Ok(remote) => running.push(Loop { remote, assigned: Rc::default() }),
                Err(error) => tracing::warn!(%error, "cannot start another gateway thread"),
            }
        }
        let chosen = running.iter().min_by_key(|of| exports(of)).expect("the first loop exists");
        (chosen.remote.clone(), Rc::clone(&chosen.assigned))
    }

    fn start(&self, index: usize) -> std::io::Result<Remote<()>> {
        let (jobs, queue) = mpsc::channel(QUEUED_CALLS_MAX);
        let stop = self.stop.clone();
        let main = async move || _ = stop.run_until_cancelled(start_jobs((), queue)).await;
        let (_, thread) = event_loop::start(&format!("gateway-{index}"), Choice::Unset, main)?;
        self.threads.borrow_mut().push(thread);
        Ok(Remote(jobs))
    }
}

impl Drop for Loops {
    /// Cancels all work on the other threads, and waits until their sockets are closed.
    fn drop(&mut self) {
        self.stop.cancel();
        for thread in self.threads.take() {
            if thread.join().is_err() {
                tracing::error!("a gateway thread panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::task::LocalSet;

    use super::*;

    async fn assign(loops: &Loops) -> (thread::ThreadId, Assignment) {
        let (remote, assignment) = loops.assign();
        (remote.call(|()| ready(thread::current().id())).await.expect("runs"), assignment)
    }

    #[tokio::test]
    async fn exports_go_to_the_emptiest_loop_and_the_first_needs_no_thread() {
        let test = async {
            let loops = Loops::new(2.try_into().expect("positive"));
            let first = assign(&loops).await;
            assert_eq!(first.0, thread::current().id());
            assert!(loops.threads.borrow().is_empty());
            let second = assign(&loops).await;
            let third = assign(&loops).await;
            assert!(second.0 != first.0 && third.0 == first.0);
            let other = second.0;
            drop(second);
            assert_eq!(assign(&loops).await.0, other);
            assert_eq!(loops.threads.borrow().len(), 1);
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn a_dropped_call_is_cancelled_and_a_stopped_loop_answers_none() {
        let test = async {
            let loops = Loops::new(2.try_into().expect("positive"));
            let _first = loops.assign();
            let (remote, _second) = loops.assign();
            let (started, is_started) = oneshot::channel();
            let (held, released) = oneshot::channel::<()>();
            let endless = remote.call(move |()| async move {
                let _held = held;
                started.send(()).expect("awaited");
                pending::<()>().await;
            });
            tokio::select! {
                _ = endless => unreachable!("the work never ends"),
                _ = is_started => {}
            }
            assert!(released.await.is_err(), "the work was dropped");
            drop(loops);
            assert_eq!(remote.call(|()| ready(1)).await, None);
        };
        LocalSet::new().run_until(test).await;
    }
}
