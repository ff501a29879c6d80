#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Compares the followers' state hashes with the leader's (INV-META), and finds the state that most nodes have.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{MetaId, Revision},
    rpc,
};

use crate::raft::hash_history::HashHistory;

/// A follower's state hash, compared with the leader's at the same log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashComparison {
    pub(crate) index: Revision,
    /// The XOR of the two hashes. A state hash is the XOR of its rows' hashes, so equal rows cancel out. Two followers
    /// with the same difference therefore agree with each other, even if they reported different indices.
    pub(crate) difference: u64,
}

impl HashComparison {
    /// Returns `None` if the leader's `history` lacks the index that the follower has reported.
    pub(crate) fn new(history: &HashHistory, status: &rpc::StatusReply) -> Option<Self> {
        let index = Revision(status.applied);
        let reported = u64::from_str_radix(&status.state_hash, 16).ok()?;
        Some(Self { index, difference: reported ^ history.at(index)? })
    }
}

/// The result of one poll: the followers that responded, each with its comparison if one was possible.
pub(crate) type HashPoll = BTreeMap<MetaId, Option<HashComparison>>;

/// The leader's current comparison with each follower.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashComparisons(BTreeMap<MetaId, HashComparison>);

impl HashComparisons {
    /// A follower that responded without a comparable index keeps its previous comparison.
    pub(crate) fn update(&mut self, poll: HashPoll) {
        let compared = poll.into_iter().filter_map(|(id, comparison)| {
            Some((id, comparison.or_else(|| self.0.get(&id).copied())?))
        });
        let latest = Self(compared.collect());
        // If commands keep changing the rows that differ, two followers show the same difference only when a poll finds
        // them at the same index. Keep the majority that such a poll found, even if later polls find none.
        let is_less_conclusive = self.majority().is_some()
            && latest.majority().is_none()
            && latest.differing().map(|(id, _)| id).eq(self.differing().map(|(id, _)| id));
        if !is_less_conclusive {
            *self = latest;
        }
    }

    /// The followers that differ from the leader, each with the log index of the comparison.
    pub(crate) fn differing(&self) -> impl Iterator<Item = (MetaId, Revision)> {
        let differing = self.0.iter().filter(|(_, comparison)| comparison.difference != 0);
        differing.map(|(&id, comparison)| (id, comparison.index))
    }

    /// The followers that have this difference from the leader.
    pub(crate) fn with_difference(&self, difference: u64) -> impl Iterator<Item = MetaId> {
        let matching = self.0.iter().filter(move |(_, other)| other.difference == difference);
        matching.map(|(&id, _)| id)
    }

    /// The difference that more than half of the compared nodes have. The leader counts with a difference of 0.
    pub(crate) fn majority(&self) -> Option<u64> {
        let all = || self.0.values().map(|comparison| comparison.difference).chain([0]);
        all().find(|&candidate| {
            2 * all().filter(|&other| other == candidate).count() > all().count()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls m2, m3 and so on, which report these indices and hashes. The leader's hash at indices 1 to 3 is 0x10 times
    /// the index.
    fn poll(comparisons: &mut HashComparisons, reports: &[(u64, u64)]) {
        let mut history = HashHistory::default();
        (1..=3).for_each(|index| history.push(Revision(index), index * 0x10));
        let compared = reports.iter().map(|&(applied, hash)| {
            let state_hash = format!("{hash:016x}");
            let status = rpc::StatusReply { applied, state_hash, ..Default::default() };
            HashComparison::new(&history, &status)
        });
        comparisons.update((2..).map(MetaId).zip(compared).collect());
    }

    fn differing(comparisons: &HashComparisons) -> Vec<(u64, u64)> {
        comparisons.differing().map(|(id, index)| (id.0, index.0)).collect()
    }

    #[test]
    fn followers_are_compared_at_their_own_index_or_not_at_all() {
        let mut comparisons = HashComparisons::default();
        poll(&mut comparisons, &[(1, 0x10), (3, 0x30), (0, 0), (4, 0x40)]);
        assert_eq!((differing(&comparisons), comparisons.majority()), (vec![], Some(0)));
        poll(&mut comparisons, &[(1, 0x10), (2, 0x30)]);
        assert_eq!((differing(&comparisons), comparisons.majority()), (vec![(3, 2)], Some(0)));
    }

    #[test]
    fn a_difference_lasts_until_the_follower_agrees_or_leaves() {
        for ending in [&[(3, 0x30), (3, 0x30)][..], &[(3, 0x30)]] {
            let mut comparisons = HashComparisons::default();
            poll(&mut comparisons, &[(2, 0x20), (2, 0x21)]);
            poll(&mut comparisons, &[(3, 0x30), (4, 0x41)]);
            assert_eq!(differing(&comparisons), [(3, 2)]);
            poll(&mut comparisons, ending);
            assert_eq!(differing(&comparisons), []);
        }
    }

    #[test]
    fn followers_outvote_the_leader_once_they_are_seen_to_agree() {
        let mut comparisons = HashComparisons::default();
        poll(&mut comparisons, &[(1, 0x11), (2, 0x22)]);
        assert_eq!(comparisons.majority(), None);
        poll(&mut comparisons, &[(1, 0x11), (2, 0x21)]);
        assert_eq!(comparisons.majority(), Some(1));
        poll(&mut comparisons, &[(2, 0x22), (3, 0x33)]);
        assert_eq!(comparisons.majority(), Some(1), "an inconclusive poll changes nothing");
        poll(&mut comparisons, &[(3, 0x33)]);
        assert_eq!(comparisons.majority(), None, "one of two nodes is no majority");
    }
}
