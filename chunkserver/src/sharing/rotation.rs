//! A queue of segments in which the volumes take turns, so that a large volume cannot delay a small one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
};

use tidewater_proto::ids::{SegmentId, VolumeId};

/// Holds each segment at most once. The segments of one volume leave in their order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    members: BTreeSet<SegmentId>,
    /// No queue is empty.
    queues: BTreeMap<VolumeId, VecDeque<SegmentId>>,
    last_served: VolumeId,
}

impl Rotation {
    pub(crate) fn insert(&mut self, segment: SegmentId) {
        if self.members.insert(segment) {
            self.queues.entry(segment.volume).or_default().push_back(segment);
        }
    }

    /// The oldest segment of each volume, starting with the volume whose turn is next.
    pub(crate) fn heads(&self) -> impl Iterator<Item = SegmentId> {
        let later = self.queues.range((Bound::Excluded(self.last_served), Bound::Unbounded));
        later.chain(self.queues.range(..=self.last_served)).map(|(_, queue)| queue[0])
    }

    pub(crate) fn pop(&mut self) -> Option<SegmentId> {
        self.pop_if(|_| true)
    }

    /// Removes the first of the [heads](Self::heads) that is ready.
    pub(crate) fn pop_if(&mut self, is_ready: impl Fn(SegmentId) -> bool) -> Option<SegmentId> {
        let segment = self.heads().find(|&segment| is_ready(segment))?;
        self.last_served = segment.volume;
        self.remove(segment);
        Some(segment)
    }

    pub(crate) fn remove(&mut self, segment: SegmentId) {
        if self.members.remove(&segment)
            && let Some(queue) = self.queues.get_mut(&segment.volume)
            && let Some(place) = queue.iter().position(|&queued| queued == segment)
        {
            queue.remove(place);
            if queue.is_empty() {
                self.queues.remove(&segment.volume);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_take_turns_and_one_that_is_not_ready_is_skipped() {
        let mut rotation = Rotation::default();
        for (volume, index) in [(1, 9), (1, 2), (1, 9), (1, 5), (2, 0), (3, 0)] {
            rotation.insert(SegmentId { volume: VolumeId(volume), index });
        }
        let served = std::iter::from_fn(|| rotation.pop_if(|segment| segment.volume.0 != 2));
        let served: Vec<_> = served.map(|segment| (segment.volume.0, segment.index)).collect();
        assert_eq!(served, [(1, 9), (3, 0), (1, 2), (1, 5)]);
        assert_eq!(rotation.heads().count(), 1);
    }
}
