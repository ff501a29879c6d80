//! A FIFO lock on byte ranges that serialises overlapping writes to an export.
//!
//! After reconnecting, a client resends its unanswered writes and continues. The originals may still be in
//! flight or awaiting a retry, and must not be applied after newer writes.

use std::{
    cell::RefCell,
    ops::Range,
    pin::Pin,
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
    granted: bool,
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

/// A locked range, released on drop.
pub(crate) struct Guard {
    lock: RangeLock,
    id: u64,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl RangeLock {
    /// Locks `range` once all overlapping holders and earlier waiters have released it.
    pub(crate) fn hold(&self, range: Range<u64>) -> Hold {
        let mut table = self.0.borrow_mut();
        let id = table.next_id;
        table.next_id += 1;
        if table.is_free(&range) {
            table.held.push(Held { id, range });
        } else {
            table.waiting.push(Waiting { id, range, waker: None, granted: false });
        }
        Hold { lock: Some(self.clone()), id }
    }
}

impl Table {
    fn is_free(&self, range: &Range<u64>) -> bool {
        !self.held.iter().any(|h| overlap(range, &h.range))
            && !self.waiting.iter().any(|w| overlap(range, &w.range))
    }

    fn leave(&mut self, id: u64) {
        self.held.retain(|h| h.id != id);
        self.waiting.retain(|w| w.id != id);
        self.grant();
    }

    fn grant(&mut self) {
        for i in 0..self.waiting.len() {
            let (before, rest) = self.waiting.split_at_mut(i);
            let this = &mut rest[0];
            let blocked = this.granted
                || self.held.iter().any(|h| overlap(&this.range, &h.range))
                || before.iter().any(|w| !w.granted && overlap(&this.range, &w.range));
            if !blocked {
                this.granted = true;
                let (id, range) = (this.id, this.range.clone());
                self.held.push(Held { id, range });
                if let Some(waker) = this.waker.take() {
                    waker.wake();
                }
            }
        }
        self.waiting.retain(|w| !w.granted);
    }
}

/// The future returned by [`RangeLock::hold`].
pub(crate) struct Hold {
    lock: Option<RangeLock>,
    id: u64,
}

impl Future for Hold {
    type Output = Guard;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Guard> {
        let id = self.id;
        let lock = self.lock.take().expect("polled after it was ready");
        let mut table = lock.0.borrow_mut();
        if let Some(waiting) = table.waiting.iter_mut().find(|w| w.id == id) {
            waiting.waker = Some(cx.waker().clone());
            drop(table);
            self.lock = Some(lock);
            return Poll::Pending;
        }
        drop(table);
        Poll::Ready(Guard { lock, id })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(lock) = &self.lock {
            lock.0.borrow_mut().leave(self.id);
        }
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
    fn changes_of_the_same_bytes_go_one_by_one_as_they_came() {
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
    fn who_stops_waiting_lets_the_next_one_in() {
        let lock = RangeLock::default();
        let first = lock.hold(0..512).now_or_never().expect("free");
        let quitter = lock.hold(0..512);
        let last = lock.hold(0..512);
        drop(quitter);
        drop(first);
        assert!(last.now_or_never().is_some());
    }
}
