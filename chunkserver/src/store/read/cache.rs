//! A bounded cache that approximates LRU eviction.

use std::{
    collections::{HashMap, hash_map},
    hash::Hash,
};

use crate::hash::IntegerHash;

/// See [`Cache::admits`].
const ADMISSION_INTERVAL: usize = 8;

/// A two-generation cache of at most `capacity` entries. A hit moves the entry to the young generation. When
/// that reaches half the capacity it replaces the old one, so lookups need no recency list.
#[derive(Debug)]
pub(crate) struct Cache<K, V> {
    young: HashMap<K, V, IntegerHash>,
    old: HashMap<K, V, IntegerHash>,
    /// Evicted entries. Each insertion frees one, because freeing a large generation at once would stall the shard.
    evicted: hash_map::IntoIter<K, V>,
    half: usize,
    misses: usize,
}

impl<K: Hash + Eq + Copy, V> Cache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        let hash = IntegerHash::default();
        let young = HashMap::with_hasher(hash);
        let old = HashMap::with_hasher(hash);
        Self {
            young,
            old,
            evicted: hash_map::IntoIter::default(),
            half: capacity.div_ceil(2),
            misses: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    pub(crate) fn get(&mut self, key: K) -> Option<&V> {
        if !self.young.contains_key(&key) {
            let value = self.old.remove(&key)?;
            self.insert(key, value);
        }
        self.young.get(&key)
    }

    /// Counts a miss, and returns whether to insert its entry. Once a generation is full, only some misses are admitted:
    /// a hot entry is soon among them, and most entries that are used only once cost no insertion and no eviction.
    pub(crate) fn admits(&mut self) -> bool {
        self.misses += 1;
        self.old.is_empty() || self.misses.is_multiple_of(ADMISSION_INTERVAL)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if self.half == 0 {
            return;
        }
        if self.young.len() >= self.half {
            let empty = HashMap::with_capacity_and_hasher(self.half, *self.young.hasher());
            let full = std::mem::replace(&mut self.young, empty);
            self.evicted = std::mem::replace(&mut self.old, full).into_iter();
        }
        if self.evicted.next().is_none() {
            // Frees the exhausted table.
            self.evicted = hash_map::IntoIter::default();
        }
        self.old.remove(&key);
        self.young.insert(key, value);
    }

    /// Frees up to `count` entries of the oldest generation. Repeated calls empty the cache and free its tables.
    pub(crate) fn shrink(&mut self, count: usize) {
        if self.evicted.len() == 0 {
            let empty = HashMap::with_hasher(*self.young.hasher());
            let young = std::mem::replace(&mut self.young, empty);
            self.evicted = std::mem::replace(&mut self.old, young).into_iter();
        }
        self.evicted.by_ref().take(count).for_each(drop);
    }

    /// Returns whether the entry was cached.
    pub(crate) fn remove(&mut self, key: K) -> bool {
        self.young.remove(&key).or_else(|| self.old.remove(&key)).is_some()
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.young.retain(|key, _| keep(key));
        self.old.retain(|key, _| keep(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_keeps_accessed_entries_and_evicts_the_others() {
        let mut recent = Cache::new(8);
        for n in 0..100 {
            recent.insert(n, n);
            assert_eq!(recent.get(0), Some(&0), "after {n}");
            assert!(recent.len() <= 8);
        }
        assert_eq!(recent.get(99), Some(&99));
        assert_eq!(recent.get(50), None);
        recent.remove(99);
        recent.retain(|&key| key != 0);
        assert_eq!(recent.get(99), None);
        assert_eq!(recent.get(0), None);
    }

    #[test]
    fn evicted_entries_count_against_the_capacity_until_they_are_freed() {
        let value = std::rc::Rc::new(());
        let mut recent = Cache::new(8);
        for n in 0..100 {
            recent.insert(n, std::rc::Rc::clone(&value));
            assert!(std::rc::Rc::strong_count(&value) <= 1 + 8, "after {n}");
        }
    }

    #[test]
    fn shrinking_frees_the_oldest_entries_first_and_finally_the_tables() {
        let value = std::rc::Rc::new(());
        let mut recent = Cache::new(8);
        for n in 0..8 {
            recent.insert(n, std::rc::Rc::clone(&value));
        }
        for left in [6, 4, 2, 0] {
            recent.shrink(2);
            assert_eq!(std::rc::Rc::strong_count(&value), 1 + left);
            assert_eq!(recent.old.contains_key(&7), left >= 4);
        }
        assert_eq!(recent.young.capacity() + recent.old.capacity(), 0);
    }

    #[test]
    fn admission_keeps_hot_entries_through_a_scan_and_learns_new_ones() {
        let mut cache = Cache::new(64);
        let mut hits = |keys: std::ops::Range<u32>| {
            let is_hit = |key: &u32| {
                let is_hit = cache.get(*key).is_some();
                if !is_hit && cache.admits() {
                    cache.insert(*key, ());
                }
                is_hit
            };
            keys.filter(is_hit).count()
        };
        assert_eq!([hits(0..8), hits(0..8)], [0, 8], "an empty cache admits everything");
        assert_eq!([hits(100..228), hits(0..8)], [0, 8]);
        assert!((0..32).any(|_| hits(8..16) == 8));
    }

    #[test]
    fn without_capacity_nothing_is_kept() {
        let mut recent = Cache::new(0);
        recent.insert(1, 1);
        assert_eq!(recent.get(1), None);
    }
}
