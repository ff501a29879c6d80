//! Keeps the most recently used objects, and lets concurrent reads share one fetch.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::OnceCell;

/// A chunk takes 1 MiB, and an index less than 100 KiB.
const ENTRIES_MAX: usize = 64;

type Entries<T> = VecDeque<(u64, Arc<OnceCell<T>>)>;

/// An LRU cache of repository objects. The least recently used entry is at the front.
#[derive(Default)]
pub(super) struct Cache<T>(Mutex<Entries<T>>);

impl<T> Cache<T> {
    fn entries(&self) -> MutexGuard<'_, Entries<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        if entries.len() == ENTRIES_MAX {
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
        let cache = Cache::default();
        for number in 0..ENTRIES_MAX as u64 {
            cache.cell(number).set(number).unwrap();
        }
        assert_eq!(cache.cell(0).get(), Some(&0));
        assert_eq!(cache.cell(1000).get(), None);
        assert_eq!([0, 1, 2].map(|number| cache.contains(number)), [true, false, true]);
    }
}
