#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The state hashes at recent log indices, so that the leader can check a follower that lags behind it.

use std::collections::VecDeque;

use tidewater_proto::ids::Revision;

/// A follower that lags by more entries is not checked until it catches up.
const ENTRIES_MAX: usize = 1 << 14;

/// The state hash after each of the latest entries, oldest first. The history is empty after a start or a snapshot's
/// installation. That suffices on an idle cluster, because a leader begins its term with an entry.
#[derive(Debug, Default)]
pub(crate) struct HashHistory(VecDeque<(Revision, u64)>);

impl HashHistory {
    pub(crate) fn push(&mut self, index: Revision, hash: u64) {
        if self.0.len() == ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((index, hash));
    }

    /// Returns `None` if the entry is too old, or has not been applied yet.
    pub(crate) fn at(&self, index: Revision) -> Option<u64> {
        let position = self.0.binary_search_by_key(&index, |&(index, _)| index).ok()?;
        Some(self.0[position].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_has_the_hashes_of_exactly_the_latest_entries() {
        let mut history = HashHistory::default();
        let last = ENTRIES_MAX as u64 + 1;
        (1..=last).for_each(|index| history.push(Revision(index), index * 10));
        let hashes = [1, 2, last, last + 1].map(|index| history.at(Revision(index)));
        assert_eq!(hashes, [None, Some(20), Some(last * 10), None]);
    }
}
