//! Virtual time and the event queue.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{cell::Cell, cmp::Ordering, collections::BinaryHeap, fmt, rc::Rc};

/// Microseconds since the simulation began.
pub(crate) type Micros = u64;

/// Microseconds of a millisecond.
pub(crate) const MS: Micros = 1_000;
/// Microseconds of a second.
pub(crate) const SECOND: Micros = 1_000 * MS;

/// True time, read by every simulated clock.
pub(crate) type TrueTime = Rc<Cell<Micros>>;

struct Slot<E> {
    at: Micros,
    number: u64,
    event: E,
}

/// Events ordered by time, then by insertion. Taking an event advances virtual time.
pub(crate) struct Queue<E> {
    time: TrueTime,
    numbers: u64,
    slots: BinaryHeap<Slot<E>>,
}

impl<E> PartialEq for Slot<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Slot<E> {}

impl<E> PartialOrd for Slot<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Reversed, so that the max-heap yields the earliest event first.
impl<E> Ord for Slot<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl<E> fmt::Debug for Queue<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} events at {} us", self.slots.len(), self.time.get())
    }
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { time: Rc::default(), numbers: 0, slots: BinaryHeap::new() }
    }
}

impl<E> Queue<E> {
    /// The current virtual time.
    pub(crate) fn now(&self) -> Micros {
        self.time.get()
    }

    /// A shared handle to virtual time, for simulated clocks.
    pub(crate) fn time(&self) -> TrueTime {
        Rc::clone(&self.time)
    }

    /// Schedules `event` for `at`, or for now if `at` has passed.
    pub(crate) fn put_at(&mut self, at: Micros, event: E) {
        self.numbers += 1;
        self.slots.push(Slot { at: at.max(self.now()), number: self.numbers, event });
    }

    /// Schedules `event` after a delay.
    pub(crate) fn put(&mut self, after: Micros, event: E) {
        self.put_at(self.now() + after, event);
    }

    /// When the next event is due.
    pub(crate) fn next_at(&self) -> Micros {
        self.slots.peek().map_or(Micros::MAX, |slot| slot.at)
    }

    /// Advances time to `at`, unless that has passed.
    pub(crate) fn advance(&mut self, at: Micros) {
        assert!(at <= self.next_at(), "time must not pass an event");
        self.time.set(at.max(self.now()));
    }

    /// Takes the next event due by `until` and advances time to it. If there is none, advances to `until`.
    pub(crate) fn take(&mut self, until: Micros) -> Option<E> {
        if self.slots.peek().is_none_or(|slot| slot.at > until) {
            self.advance(until);
            return None;
        }
        let Slot { at, event, .. } = self.slots.pop()?;
        self.time.set(at);
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_and_then_by_insertion() {
        let mut queue = Queue::default();
        for (at, event) in [(5, 'c'), (3, 'a'), (5, 'd'), (4, 'b'), (9, 'e')] {
            queue.put_at(at, event);
        }
        let mut taken = Vec::new();
        while let Some(event) = queue.take(8) {
            taken.push((queue.now(), event));
        }
        assert_eq!(taken, [(3, 'a'), (4, 'b'), (5, 'c'), (5, 'd')]);
        assert_eq!(queue.now(), 8);
        queue.put_at(1, 'f');
        assert_eq!((queue.take(9), queue.now()), (Some('f'), 8), "time does not go back");
    }
}
