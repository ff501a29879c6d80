//! Primaries' requests to change their replica sets, singly or in bulk.

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc::{self, change_set_request::Change, replica_sets_server},
};

use super::{segments::record, unary_service};
use crate::{
    consensus::{Consensus, Failure, Reply},
    reports::Fleet,
    schedule::{repair::eviction, roster},
    state::{
        apply::batch::BATCH_MAX,
        command::{ChangeSet, Command},
    },
};

unary_service! {
    replica_sets_server::ReplicaSets, replica_sets_server::ReplicaSetsServer<Service>;
    change_sets(consensus, fleet; ChangeSetsRequest) -> ChangeSetsReply;
}

/// Handles one request. The reply contains the current record, even if the change was rejected or another
/// was made instead.
pub(super) async fn change_set(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::ChangeSetRequest,
) -> Reply<rpc::ChangeSetReply> {
    consensus.authoritative().await?;
    let segment = segment_of(&request);
    let current = record(&consensus.view(), segment)?;
    let asked = parse(&request)?;
    let mut changed = false;
    if let Some(args) = decide(consensus, fleet, &current, &request, asked) {
        let as_asked = args.change == asked;
        match consensus.propose(Command::ChangeSet(args)).await {
            Ok(_) => changed = as_asked,
            Err(Failure::Rejected(rejected)) => {
                tracing::debug!(%segment, %rejected, "set change refused");
            }
            Err(other) => return Err(other),
        }
    }
    let now = record(&consensus.view(), segment)?;
    Ok(rpc::ChangeSetReply { segment: Some(now.as_ref().into()), changed })
}

async fn change_sets(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::ChangeSetsRequest,
) -> Reply<rpc::ChangeSetsReply> {
    if request.changes.len() > BATCH_MAX {
        return Err(Failure::Invalid { field: "changes", reason: "more than 256 at once" });
    }
    let asked = request.changes.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    consensus.authoritative().await?;
    let mut commands = Vec::new();
    for (change, asked) in request.changes.iter().zip(asked) {
        let Ok(current) = record(&consensus.view(), segment_of(change)) else { continue };
        commands.extend(decide(consensus, fleet, &current, change, asked).map(Command::ChangeSet));
    }
    if !commands.is_empty() {
        consensus.propose(Command::Batch(commands)).await?;
    }
    let view = consensus.view();
    let records =
        request.changes.iter().filter_map(|change| view.state.segment(segment_of(change)));
    Ok(rpc::ChangeSetsReply { segments: records.map(|record| record.as_ref().into()).collect() })
}

fn segment_of(request: &rpc::ChangeSetRequest) -> SegmentId {
    SegmentId { volume: VolumeId(request.volume), index: request.index }
}

fn parse(request: &rpc::ChangeSetRequest) -> Reply<SetChange> {
    if request.reason.is_empty() {
        return Err(Failure::Invalid { field: "reason", reason: "a value is required" });
    }
    Ok(match request.change {
        Some(Change::Remove(replica)) => SetChange::Remove { replica: ReplicaId(replica) },
        Some(Change::Lost(replica)) => SetChange::Lost { replica: ReplicaId(replica) },
        Some(Change::Damaged(replica)) => SetChange::Damaged { replica: ReplicaId(replica) },
        Some(Change::Promote(replica)) => SetChange::Promote { replica: ReplicaId(replica) },
        Some(Change::Withdraw(_)) => SetChange::Withdraw,
        None => return Err(Failure::Invalid { field: "change", reason: "a value is required" }),
    })
}

/// Chooses the change to commit, if any. Servers repeat their requests, so those that would change nothing
/// are kept out of the log.
fn decide(
    consensus: &Consensus,
    fleet: &Fleet,
    current: &SegmentRecord,
    request: &rpc::ChangeSetRequest,
    asked: SetChange,
) -> Option<ChangeSet> {
    if let (SetChange::Lost { replica } | SetChange::Damaged { replica }, [last]) =
        (asked, &current.members[..])
        && last.replica == replica
    {
        fleet.lost().note(current.segment, replica, consensus.now());
        if !current.is_active() && current.learners.is_empty() {
            return None;
        }
    }
    if current.epoch != Epoch(request.expected_epoch) {
        return None;
    }
    let change = match asked {
        // The planner decides, because one eviction makes room for many segments.
        SetChange::Remove { replica } if request.reason == eviction::REQUEST_REASON => {
            let full = current.copies().find(|member| member.replica == replica)?;
            fleet.overview().reservations.awaited_space.insert(current.segment, full.server);
            return None;
        }
        SetChange::Remove { replica } => {
            let view = consensus.view();
            let mut overview = fleet.overview();
            let now = consensus.now();
            roster::note_silence(&mut overview, now, current, replica);
            roster::judge(&view.state, &overview, now, current, replica)?
        }
        other => other,
    };
    let proposer = ServerId(request.proposer);
    Some(ChangeSet {
        segment: current.segment,
        expected_epoch: current.epoch,
        change,
        proposer: Some(proposer),
        actor: if change == asked { proposer.to_string() } else { "meta".to_owned() },
        reason: request.reason.clone(),
    })
}
