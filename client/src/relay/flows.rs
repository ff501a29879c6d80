//! A bounded table of UDP flows with idle expiry and least-recently-used eviction.

use std::{
    collections::{BTreeMap, HashMap},
    hash::Hash,
    time::{Duration, Instant},
};

/// A flow expires this long after the client's last datagram.
pub(crate) const IDLE: Duration = Duration::from_mins(1);

struct Entry<V> {
    value: V,
    order: u64,
    used: Instant,
}

pub(crate) struct Flows<K, V> {
    entries: HashMap<K, Entry<V>>,
    by_use: BTreeMap<u64, K>,
    uses: u64,
    limit: usize,
}

impl<K: Copy + Eq + Hash, V> Flows<K, V> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { entries: HashMap::new(), by_use: BTreeMap::new(), uses: 0, limit: limit.max(1) }
    }

    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Returns the flow and marks it as used.
    pub(crate) fn touch(&mut self, key: K, now: Instant) -> Option<&V> {
        let entry = self.entries.get_mut(&key)?;
        self.by_use.remove(&entry.order);
        self.uses += 1;
        entry.order = self.uses;
        entry.used = now;
        self.by_use.insert(self.uses, key);
        Some(&entry.value)
    }

    /// Adds or replaces a flow, evicting the least recently used one if the table is full.
    pub(crate) fn insert(&mut self, key: K, value: V, now: Instant) {
        if let Some(old) = self.entries.remove(&key) {
            self.by_use.remove(&old.order);
        } else if self.entries.len() >= self.limit
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.entries.remove(&oldest);
        }
        self.uses += 1;
        self.by_use.insert(self.uses, key);
        self.entries.insert(key, Entry { value, order: self.uses, used: now });
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some(oldest) = self.by_use.first_entry()
            && now.duration_since(self.entries[oldest.get()].used) >= IDLE
        {
            self.entries.remove(&oldest.remove());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_table_matches_a_list_in_order_of_use(
            steps in prop::collection::vec((0_u8..8, any::<bool>(), 0_u64..40), 0..100),
        ) {
            let (mut flows, mut model, mut now) = (Flows::new(4), Vec::new(), Instant::now());
            for (key, insert, seconds) in steps {
                now += Duration::from_secs(seconds);
                flows.expire(now);
                model.retain(|&(_, used)| now - used < IDLE);
                let known = model.iter().any(|&(other, _)| other == key);
                if insert {
                    flows.insert(key, (), now);
                } else {
                    prop_assert_eq!(flows.touch(key, now).is_some(), known);
                }
                if insert || known {
                    model.retain(|&(other, _)| other != key);
                    model.push((key, now));
                    model.drain(..model.len().saturating_sub(4));
                }
                prop_assert!(flows.by_use.values().eq(model.iter().map(|(key, _)| key)));
                prop_assert_eq!(flows.entries.len(), model.len());
            }
        }
    }
}
