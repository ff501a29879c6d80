#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! A bounded history of segment changes, from which watches resume at a given revision.

use std::collections::VecDeque;

use tidewater_proto::ids::{Revision, SegmentId, ServerId};

use crate::state::Touched;

/// Maximum number of changes retained. A watch that falls further behind receives the full state.
const CHANGES_MAX: usize = 1 << 16;

/// A segment's record changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    pub(crate) segment: SegmentId,
    /// Servers listed in the record before or after the change.
    pub(crate) servers: Vec<ServerId>,
}

/// The newest changes.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    changes: VecDeque<Change>,
    /// The history is complete after this revision.
    floor: Revision,
}

impl Feed {
    /// Creates an empty feed that covers the revisions after `floor`.
    pub(crate) fn starting_after(floor: Revision) -> Self {
        Self { changes: VecDeque::new(), floor }
    }

    pub(crate) fn push(&mut self, revision: Revision, touched: Touched) {
        for (segment, servers) in touched {
            let servers = servers.into_iter().collect();
            self.changes.push_back(Change { revision, segment, servers });
        }
        while self.changes.len() > CHANGES_MAX {
            self.floor = self.changes.pop_front().map_or(self.floor, |change| change.revision);
        }
    }

    /// Changes after `revision`, oldest first, or `None` if some have been dropped.
    pub(crate) fn since(&self, revision: Revision) -> Option<impl Iterator<Item = &Change>> {
        let first = self.changes.partition_point(|change| change.revision <= revision);
        (revision >= self.floor).then(|| self.changes.range(first..))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tidewater_proto::ids::VolumeId;

    use super::*;

    fn touched(indices: std::ops::Range<u32>) -> Touched {
        indices
            .map(|index| (SegmentId { volume: VolumeId(1), index }, BTreeSet::from([ServerId(1)])))
            .collect()
    }

    #[test]
    fn a_feed_covers_exactly_its_retained_changes() {
        let mut feed = Feed::starting_after(Revision(10));
        assert!(feed.since(Revision(9)).is_none());
        feed.push(Revision(11), touched(0..2));
        feed.push(Revision(14), touched(1..2));
        let indices = |feed: &Feed, from| -> Option<Vec<u32>> {
            feed.since(Revision(from)).map(|changes| changes.map(|c| c.segment.index).collect())
        };
        assert_eq!(indices(&feed, 10), Some(vec![0, 1, 1]));
        assert_eq!(indices(&feed, 11), Some(vec![1]));
        assert_eq!(indices(&feed, 14), Some(vec![]));
        feed.push(Revision(15), touched(0..CHANGES_MAX as u32));
        assert_eq!(indices(&feed, 13), None);
        assert_eq!(indices(&feed, 14).map(|i| i.len()), Some(CHANGES_MAX));
    }
}
