//! A FIFO lock on byte ranges that serialises overlapping writes to an export.
//!
//! After reconnecting, a client resends its unanswered writes and continues. The originals may still be in
//! flight or awaiting a retry, and must not be applied after newer writes.

use std::{
    cell::RefCell,
    future::poll_fn,
    ops::Range,
    rc::Rc,
    task::{Context, Poll, Waker},
};

struct Held {
    id: u64,
    range: Range<u64>,
}

struct Waiting {
    id: u64,
    range: Range<u64>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Table {
    next_id: u64,
    held: Vec<Held>,
    /// Waiters in arrival order. A waiter never overtakes an earlier one with an overlapping range.
    waiting: Vec<Waiting>,
}

/// The ranges of one export that are being changed. Bounded by the requests in flight.
#[derive(Clone, Default)]
pub(crate) struct RangeLock(Rc<RefCell<Table>>);

/// A range that is locked or awaited. Dropping it releases the range, or leaves the queue.
pub(crate) struct Guard {
    lock: RangeLock,
    id: u64,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl RangeLock {
    /// Locks `range` once all overlapping holders and earlier waiters have released it.
    pub(crate) fn hold(&self, range: Range<u64>) -> impl Future<Output = Guard> + Unpin {
        let mut table = self.0.borrow_mut();
        let id = table.next_id;
        table.next_id += 1;
        if table.is_free(&range, table.waiting.len()) {
            table.held.push(Held { id, range });
        } else {
            table.waiting.push(Waiting { id, range, waker: None });
        }
        let mut guard = Some(Guard { lock: self.clone(), id });
        poll_fn(move |cx| {
            guard.take_if(|guard| guard.is_held(cx)).map_or(Poll::Pending, Poll::Ready)
        })
    }
}

impl Table {
    /// Whether `range` overlaps neither a holder nor one of the first `ahead` waiters.
    fn is_free(&self, range: &Range<u64>, ahead: usize) -> bool {
        !self.held.iter().any(|h| overlap(range, &h.range))
            && !self.waiting[..ahead].iter().any(|w| overlap(range, &w.range))
    }

    fn leave(&mut self, id: u64) {
        self.held.retain(|h| h.id != id);
        self.waiting.retain(|w| w.id != id);
        let mut at = 0;
        while let Some(next) = self.waiting.get(at) {
            if self.is_free(&next.range, at) {
                let Waiting { id, range, waker } = self.waiting.remove(at);
                self.held.push(Held { id, range });
                waker.into_iter().for_each(Waker::wake);
            } else {
                at += 1;
            }
        }
    }
}

impl Guard {
    /// If the range is still awaited, also registers the task for a wake-up.
    fn is_held(&self, cx: &Context<'_>) -> bool {
        let mut table = self.lock.0.borrow_mut();
        let Some(waiting) = table.waiting.iter_mut().find(|w| w.id == self.id) else { return true };
        waiting.waker = Some(cx.waker().clone());
        false
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.lock.0.borrow_mut().leave(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn overlapping_writes_run_serially_in_arrival_order() {
        let lock = RangeLock::default();
        let first = lock.hold(0..1024).now_or_never().expect("free");
        let mut second = lock.hold(512..2048);
        assert!((&mut second).now_or_never().is_none());
        let mut third = lock.hold(1024..2048);
        assert!((&mut third).now_or_never().is_none(), "waiters are served in order");
        assert!(lock.hold(2048..4096).now_or_never().is_some(), "elsewhere is free");
        drop(first);
        let second = second.now_or_never().expect("free now");
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn a_cancelled_range_lock_waiter_unblocks_the_next_waiter() {
        let lock = RangeLock::default();
        let first = lock.hold(0..512).now_or_never().expect("free");
        let quitter = lock.hold(0..512);
        let last = lock.hold(0..512);
        drop(quitter);
        drop(first);
        assert!(last.now_or_never().is_some());
    }
}
