//! Keeps the most recently used objects, and lets concurrent reads share one fetch.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::OnceCell;

type Entries<T> = VecDeque<(u64, Arc<OnceCell<T>>)>;

/// An LRU cache of repository objects. The least recently used entry is at the front.
pub(super) struct Cache<T> {
    entries: Mutex<Entries<T>>,
    capacity: usize,
}

impl<T> Cache<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self { entries: Mutex::default(), capacity }
    }

    fn entries(&self) -> MutexGuard<'_, Entries<T>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the object has been requested recently. Its fetch may be unfinished, or have failed.
    pub(super) fn contains(&self, number: u64) -> bool {
        self.entries().iter().any(|(known, _)| *known == number)
    }

    /// Returns the object's cell. A failed fetch leaves the cell empty, so the next read tries again.
    pub(super) fn cell(&self, number: u64) -> Arc<OnceCell<T>> {
        let mut entries = self.entries();
        let position = entries.iter().position(|(known, _)| *known == number);
        let (_, cell) = position.and_then(|position| entries.remove(position)).unwrap_or_default();
        if entries.len() == self.capacity {
            entries.pop_front();
        }
        entries.push_back((number, Arc::clone(&cell)));
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_object() {
        let cache = Cache::new(64);
        for number in 0..64_u64 {
            cache.cell(number).set(number).unwrap();
        }
        assert_eq!(cache.cell(0).get(), Some(&0));
        assert_eq!(cache.cell(1000).get(), None);
        assert_eq!([0, 1, 2].map(|number| cache.contains(number)), [true, false, true]);
    }
}
