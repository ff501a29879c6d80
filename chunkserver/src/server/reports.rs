//! Converts shard reports to metadata RPC requests.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::{
    erasure::FragmentDescription,
    ids::{Epoch, SegmentId, ServerId},
    record::{CopyReport, SetChange},
    rpc::{self, change_set_request::Change},
};

use crate::{replica::Reason, shard::ShardReport};

/// Replicas per request, well below the limits of 4,096 replicas and 4 MiB.
const REPLICAS_PER_REPORT: usize = 1_024;

/// Shard reports grouped by the RPC that carries them.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) active: Vec<rpc::ActiveReport>,
    pub(super) deleted: Vec<rpc::DeletedReport>,
    pub(super) proposals: Vec<rpc::ChangeSetRequest>,
    pub(super) verified: Vec<rpc::VerifyResult>,
    pub(super) snapshots: Vec<rpc::SnapshotReport>,
    pub(super) coding: Vec<rpc::CodingReport>,
    /// Storage has failed permanently.
    pub(super) failed: bool,
}

impl Batch {
    pub(super) fn of(server: ServerId, reports: impl Iterator<Item = ShardReport>) -> Self {
        let mut batch = Self::default();
        let mut proposed = BTreeSet::new();
        for report in reports {
            match report {
                ShardReport::Propose { segment, epoch, change, reason } => {
                    // Primaries repeat their proposals while an earlier call is in progress.
                    if proposed.insert((segment, epoch, reason)) {
                        batch.proposals.extend(proposal(server, segment, epoch, change, reason));
                    }
                }
                ShardReport::Active { segment, epoch, token } => {
                    batch.active.push(rpc::ActiveReport {
                        volume: segment.volume.0,
                        index: segment.index,
                        epoch: epoch.0,
                        token: token.0,
                    });
                }
                ShardReport::Deleted { segment, replica } => {
                    batch.deleted.push(rpc::DeletedReport {
                        volume: segment.volume.0,
                        index: segment.index,
                        replica: replica.0,
                    });
                }
                ShardReport::Verified(result) => batch.verified.push(result),
                ShardReport::Snapshots(report) => batch.snapshots.push(report),
                ShardReport::Coding(report) => batch.coding.push((&report).into()),
                ShardReport::Failed => batch.failed = true,
            }
        }
        batch
    }
}

fn proposal(
    proposer: ServerId,
    segment: SegmentId,
    epoch: Epoch,
    change: SetChange,
    reason: Reason,
) -> Option<rpc::ChangeSetRequest> {
    let change = match change {
        SetChange::Remove { replica } => Change::Remove(replica.0),
        SetChange::Lost { replica } => Change::Lost(replica.0),
        SetChange::Damaged { replica } => Change::Damaged(replica.0),
        SetChange::Promote { replica } => Change::Promote(replica.0),
        SetChange::Withdraw => Change::Withdraw(true),
        // Only the metadata cluster chooses primaries.
        SetChange::Handover { .. }
        | SetChange::Replace { .. }
        | SetChange::Force { .. }
        | SetChange::Recover { .. }
        | SetChange::Return { .. } => {
            return None;
        }
    };
    Some(rpc::ChangeSetRequest {
        volume: segment.volume.0,
        index: segment.index,
        expected_epoch: epoch.0,
        proposer: proposer.0,
        change: Some(change),
        reason: reason.as_str().to_owned(),
    })
}

/// Splits a fragment list into requests, which must precede those of [`copies`].
pub(super) fn fragments(
    server: ServerId,
    run: u64,
    fragments: &[FragmentDescription],
) -> Vec<rpc::ReportCopiesRequest> {
    let report = |fragments: &[FragmentDescription]| rpc::ReportCopiesRequest {
        server: server.0,
        run,
        fragments: fragments.iter().map(Into::into).collect(),
        ..rpc::ReportCopiesRequest::default()
    };
    fragments.chunks(REPLICAS_PER_REPORT).map(report).collect()
}

/// Splits a replica list into requests and marks the final one as `last`.
pub(super) fn copies(
    server: ServerId,
    run: u64,
    copies: &[CopyReport],
    servers: Vec<u64>,
) -> Vec<rpc::ReportCopiesRequest> {
    let report = |copies: &[CopyReport]| rpc::ReportCopiesRequest {
        server: server.0,
        run,
        copies: copies.iter().map(Into::into).collect(),
        ..rpc::ReportCopiesRequest::default()
    };
    let mut reports: Vec<_> = copies.chunks(REPLICAS_PER_REPORT).map(report).collect();
    let last = rpc::ReportCopiesRequest { servers, last: true, ..report(&[]) };
    match reports.last_mut() {
        Some(report) => (report.servers, report.last) = (last.servers, true),
        // A server without replicas must still report.
        None => reports.push(last),
    }
    reports
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::{Position, ReplicaId, Token, VolumeId};

    use super::*;

    fn some(count: u64) -> Vec<CopyReport> {
        let copy = |id| CopyReport {
            segment: SegmentId { volume: VolumeId(1), index: id as u32 },
            replica: ReplicaId(id),
            epoch: Epoch(1),
            token: Token(1),
            last: Position::default(),
            copying: false,
            lost: false,
            record: None,
        };
        (0..count).map(copy).collect()
    }

    #[test]
    fn all_replicas_are_reported_and_the_last_message_is_marked() {
        let full = REPLICAS_PER_REPORT as u64;
        for (count, messages) in [(0, 1), (1, 1), (full, 1), (full + 1, 2), (3 * full, 3)] {
            let reports = copies(ServerId(3), 9, &some(count), vec![1, 2, 3]);
            assert_eq!(reports.len(), messages, "{count} copies");
            let reported =
                reports.iter().flat_map(|report| &report.copies).map(|copy| copy.replica);
            assert_eq!(reported.collect::<Vec<_>>(), (0..count).collect::<Vec<_>>());
            let last: Vec<_> = reports.iter().map(|report| report.last).collect();
            assert!(last.iter().rev().skip(1).all(|last| !last) && last[messages - 1], "{last:?}");
            assert_eq!(reports[messages - 1].servers, [1, 2, 3]);
        }
    }
}
