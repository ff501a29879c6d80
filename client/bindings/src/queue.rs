//! Runs the client's futures from a foreign event loop.
//!
//! The caller's own thread polls the futures, so a future touches the caller's buffers only inside [`Queue::submit`] and
//! [`Queue::take`]. The library's threads only record which futures are worth polling, and signal a descriptor.

use std::{
    collections::{HashMap, VecDeque},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
};

use rustix::event::{EventfdFlags, eventfd};
use tidewater_client::blocking::runtime;

use crate::{Failure, check_process};

/// The most operations that a queue holds, including finished ones that the caller has not taken.
const OPERATIONS_MAX: usize = 65_536;

/// Operations that yield a `T`, each with a tag `C` by which the caller recognises it. Dropping the queue abandons them.
pub struct Queue<C, T> {
    woken: Arc<Woken>,
    table: Mutex<Table<C, T>>,
}

struct Table<C, T> {
    next_id: u64,
    operations: HashMap<u64, Operation<C, T>>,
}

struct Operation<C, T> {
    tag: C,
    future: Pin<Box<dyn Future<Output = Result<T, Failure>> + Send>>,
    waker: Waker,
    result: Option<Result<T, Failure>>,
}

impl<C, T> Operation<C, T> {
    /// Polls the future unless it has finished, and returns whether there is a result.
    fn advance(&mut self) -> bool {
        if self.result.is_none() {
            let poll = || self.future.as_mut().poll(&mut Context::from_waker(&self.waker));
            self.result = match catch_unwind(AssertUnwindSafe(poll)) {
                Ok(Poll::Pending) => None,
                Ok(Poll::Ready(result)) => Some(result),
                Err(payload) => Some(Err(Failure::from_panic(&*payload))),
            };
        }
        self.result.is_some()
    }
}

/// The ids of the operations to poll. While there are any, the descriptor is readable or about to be.
struct Woken {
    descriptor: OwnedFd,
    ids: Mutex<VecDeque<u64>>,
}

impl Woken {
    fn push(&self, id: u64) {
        let mut ids = lock(&self.ids);
        let was_empty = ids.is_empty();
        ids.push_back(id);
        drop(ids);
        if was_empty {
            // This fails only if the counter is full, and the descriptor is then readable anyway.
            rustix::io::write(&self.descriptor, &1_u64.to_ne_bytes()).unwrap_or_default();
        }
    }

    fn pop(&self) -> Option<u64> {
        let mut ids = lock(&self.ids);
        let id = ids.pop_front();
        if id.is_none() {
            // Resetting the counter under the lock cannot swallow the signal of a later push. It may already be zero.
            rustix::io::read(&self.descriptor, &mut [0_u8; 8]).unwrap_or_default();
        }
        id
    }
}

struct Wakeup {
    id: u64,
    woken: Arc<Woken>,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.woken.push(self.id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<C, T> Queue<C, T> {
    /// Creates an empty queue. Fails if the process has no descriptor left.
    pub fn new() -> Result<Self, Failure> {
        check_process()?;
        let descriptor = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|errno| Failure::from(std::io::Error::from(errno)))?;
        Ok(Self {
            woken: Arc::new(Woken { descriptor, ids: Mutex::default() }),
            table: Mutex::new(Table { next_id: 0, operations: HashMap::new() }),
        })
    }

    /// Starts an operation, and returns its id. Fails if the queue is full.
    pub fn submit(
        &self,
        tag: C,
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<u64, Failure> {
        let runtime = runtime();
        let _entered = runtime.enter();
        let mut table = lock(&self.table);
        if table.operations.len() >= OPERATIONS_MAX {
            let message = format!("the queue already has {OPERATIONS_MAX} operations");
            return Err(Failure::refused(libc::EAGAIN, "busy", message));
        }
        let id = table.next_id;
        table.next_id += 1;
        let waker = Waker::from(Arc::new(Wakeup { id, woken: Arc::clone(&self.woken) }));
        let mut operation = Operation { tag, future: Box::pin(future), waker, result: None };
        if operation.advance() {
            self.woken.push(id);
        }
        table.operations.insert(id, operation);
        Ok(id)
    }

    /// Removes and returns up to `limit` finished operations, without waiting.
    pub fn take(&self, limit: usize) -> Vec<(C, Result<T, Failure>)> {
        let runtime = runtime();
        let _entered = runtime.enter();
        let mut finished = Vec::new();
        let mut table = lock(&self.table);
        while finished.len() < limit
            && let Some(id) = self.woken.pop()
        {
            // An id may be stale, because an operation can be woken twice, or after it was abandoned.
            if table.operations.get_mut(&id).is_some_and(Operation::advance)
                && let Some(Operation { tag, result: Some(result), .. }) =
                    table.operations.remove(&id)
            {
                finished.push((tag, result));
            }
        }
        finished
    }

    /// Forgets an operation. A write may still take effect, and later writes that overlap it wait for it.
    pub fn abandon(&self, id: u64) {
        // Dropping the operation may run the caller's destructors, which may use this queue, so the lock is released first.
        let operation = lock(&self.table).operations.remove(&id);
        drop(operation);
    }
}

/// The descriptor is readable whenever [`Queue::take`] has work to do.
impl<C, T> AsFd for Queue<C, T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.woken.descriptor.as_fd()
    }
}
