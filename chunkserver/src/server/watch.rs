//! Converts watch updates for this server's segments to shard commands.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, VolumeId},
    record::SegmentRecord,
    rpc,
};

use crate::shard::ShardCommand;

/// Watch progress, kept across reconnections.
#[derive(Debug, Default)]
pub(super) struct WatchState {
    revision: u64,
    named: BTreeSet<SegmentId>,
    /// Segments received so far in an incomplete full listing.
    full: Option<BTreeSet<SegmentId>>,
}

impl WatchState {
    /// Returns the revision to resume from. Discards any incomplete listing, which will be resent.
    pub(super) fn begin(&mut self) -> u64 {
        self.full = None;
        self.revision
    }

    /// Applies an update and returns the commands for each segment's shard.
    pub(super) fn take(&mut self, news: &rpc::WatchReply) -> Vec<(SegmentId, ShardCommand)> {
        if news.full {
            self.full = Some(BTreeSet::new());
        }
        let mut commands = Vec::new();
        for segment in &news.segments {
            let id = SegmentId { volume: VolumeId(segment.volume), index: segment.index };
            self.named.insert(id);
            if let Some(full) = &mut self.full {
                full.insert(id);
            }
            commands.extend(record(segment));
        }
        for stored in &news.retired {
            let segment = SegmentId { volume: VolumeId(stored.volume), index: stored.index };
            commands.push((segment, ShardCommand::Retired(segment, ReplicaId(stored.replica))));
        }
        for gone in &news.gone {
            let segment = SegmentId { volume: VolumeId(gone.volume), index: gone.index };
            self.named.remove(&segment);
            commands.push((segment, ShardCommand::Gone(segment)));
        }
        // Revision 0 means that more parts of this update follow.
        if news.revision > 0 {
            self.revision = news.revision;
            commands.extend(self.end_full());
        }
        commands
    }

    /// Completes a full listing. Previously known segments that it omits are gone.
    fn end_full(&mut self) -> Vec<(SegmentId, ShardCommand)> {
        let Some(full) = self.full.take() else { return Vec::new() };
        let before = std::mem::replace(&mut self.named, full);
        let gone = before.difference(&self.named);
        gone.map(|&segment| (segment, ShardCommand::Gone(segment))).collect()
    }
}

/// Converts a record to a shard command. Returns `None` if the record is malformed.
pub(super) fn record(segment: &rpc::Segment) -> Option<(SegmentId, ShardCommand)> {
    match SegmentRecord::try_from(segment) {
        Ok(record) => Some((record.segment, ShardCommand::Record(record))),
        Err(error) => {
            tracing::warn!(%error, "ignoring malformed segment record");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(index: u32) -> rpc::Segment {
        let member = rpc::Member { replica: 1, server: 1, fresh: false };
        rpc::Segment {
            volume: 1,
            index,
            revision: 1,
            epoch: 1,
            primary: 1,
            members: vec![member],
            floor: 1,
            replicas: 1,
            ..rpc::Segment::default()
        }
    }

    fn news(revision: u64, full: bool, segments: &[u32]) -> rpc::WatchReply {
        let segments = segments.iter().map(|&index| segment(index)).collect();
        rpc::WatchReply { revision, full, segments, ..rpc::WatchReply::default() }
    }

    /// Returns the indexes of the updated segments and of the removed segments.
    fn commands(commands: &[(SegmentId, ShardCommand)]) -> (Vec<u32>, Vec<u32>) {
        let of = |gone: bool| {
            let wanted = commands.iter().filter(move |(id, command)| match command {
                ShardCommand::Record(record) => !gone && record.segment == *id,
                ShardCommand::Gone(segment) => gone && segment == id,
                other => panic!("{other:?}"),
            });
            wanted.map(|(id, _)| id.index).collect()
        };
        (of(false), of(true))
    }

    #[test]
    fn records_missing_from_a_full_listing_are_removed_once_it_is_complete() {
        let mut known = WatchState::default();
        assert_eq!(commands(&known.take(&news(5, true, &[1, 2, 3]))), (vec![1, 2, 3], vec![]));
        assert_eq!(commands(&known.take(&news(6, false, &[4]))), (vec![4], vec![]));
        assert_eq!(known.begin(), 6);
        // The connection drops between two parts of a full listing.
        assert_eq!(commands(&known.take(&news(0, true, &[1]))), (vec![1], vec![]));
        assert_eq!(known.begin(), 6, "a partial listing does not advance the revision");
        assert_eq!(commands(&known.take(&news(0, true, &[2]))), (vec![2], vec![]));
        assert_eq!(commands(&known.take(&news(9, false, &[4]))), (vec![4], vec![1, 3]));
        assert_eq!(known.begin(), 9);
    }

    #[test]
    fn a_malformed_record_is_left_out_and_the_others_are_reported() {
        let mut all = news(5, false, &[1, 2]);
        all.segments[0].members.clear();
        assert_eq!(commands(&WatchState::default().take(&all)), (vec![2], vec![]));
    }
}
