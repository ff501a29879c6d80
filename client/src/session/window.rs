//! A sliding window of operation numbers, used to deduplicate retries.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

/// Maximum width of the window, which bounds the servers' deduplication state.
pub(crate) const SPAN_MAX: usize = 16_384;

/// Allocates operation numbers starting at 1, and tracks the lowest outstanding one.
#[derive(Debug)]
pub struct Window {
    lowest: u64,
    /// Whether each number from `lowest` is outstanding. The first element is always `true`.
    open: VecDeque<bool>,
}

impl Default for Window {
    fn default() -> Self {
        Self::new()
    }
}

impl Window {
    /// Creates an empty window.
    pub fn new() -> Self {
        Self { lowest: 1, open: VecDeque::new() }
    }

    /// Allocates the next number, or returns `None` if the window is full.
    pub fn open(&mut self) -> Option<u64> {
        if self.open.len() >= SPAN_MAX {
            return None;
        }
        self.open.push_back(true);
        Some(self.lowest + self.open.len() as u64 - 1)
    }

    /// Returns the lowest outstanding number, or the next to be allocated if there is none.
    pub fn lowest_open(&self) -> u64 {
        self.lowest
    }

    /// Releases a number that will not be sent again. Returns `true` if this made room in a full window.
    pub fn close(&mut self, number: u64) -> bool {
        let was_full = self.open.len() >= SPAN_MAX;
        let slot = number.checked_sub(self.lowest).and_then(|i| self.open.get_mut(i as usize));
        debug_assert_eq!(slot.as_deref(), Some(&true), "number {number} is not open");
        if let Some(slot) = slot {
            *slot = false;
        }
        while self.open.front() == Some(&false) {
            self.open.pop_front();
            self.lowest += 1;
        }
        was_full && self.open.len() < SPAN_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_open_number_advances_only_past_completed_operations() {
        let mut window = Window::new();
        let numbers: Vec<_> = (0..3).map(|_| window.open().expect("room")).collect();
        assert_eq!(numbers, [1, 2, 3]);
        window.close(2);
        assert_eq!(window.lowest_open(), 1);
        window.close(1);
        assert_eq!(window.lowest_open(), 3);
        window.close(3);
        assert_eq!((window.lowest_open(), window.open()), (4, Some(4)));
    }

    #[test]
    fn one_stuck_operation_limits_the_window_of_operation_numbers() {
        let mut window = Window::new();
        let stuck = window.open().expect("room");
        for _ in 1..SPAN_MAX {
            let number = window.open().expect("room");
            window.close(number);
        }
        assert_eq!(window.open(), None);
        assert!(window.close(stuck));
        assert_eq!(window.open(), Some(SPAN_MAX as u64 + 1));
    }
}
