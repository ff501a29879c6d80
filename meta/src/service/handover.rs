//! Handlers that move a volume's exclusive lock. Each may be repeated on a new leader.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use tidewater_proto::{ids::SessionId, rpc};

use super::{run_to_completion, wire};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::{handover, snapshot::Snapshotter},
    state::{
        ClusterState,
        command::Command,
        handover::{Op, Stage},
        outcome::{Applied, Rejected},
        rows::AttachmentRow,
    },
};

/// Time for a source to decline or yield, before it is fenced. A gateway first watches its client for up to a second.
const YIELD_TIME: Duration = Duration::from_secs(2);
/// The longest wait for the fencing of a source. With [`YIELD_TIME`], it is shorter than the client's RPC timeout.
const FENCE_WAIT: Duration = Duration::from_secs(1);
/// The longest wait for any other change.
const WAIT: Duration = Duration::from_secs(2);

/// Waits until `is_reached` returns true for the state, but at most for `limit`.
async fn wait(
    consensus: &Consensus,
    limit: Duration,
    is_reached: impl Fn(&ClusterState) -> bool,
) -> Reply<()> {
    match consensus
        .wait_until(limit, "a handover", move |view| is_reached(&view.state).then_some(()))
        .await
    {
        Err(Failure::Waiting { .. }) => Ok(()),
        waited => waited,
    }
}

/// Returns the attachment once `is_reached` returns true for it, or after `limit`.
async fn await_attachment(
    consensus: &Consensus,
    session: SessionId,
    limit: Duration,
    is_reached: impl Fn(rpc::Attachment) -> bool,
) -> Reply<rpc::Attachment> {
    let get = move |state: &ClusterState| {
        state.attachments.get(&session).map(|row| wire::attachment(state, row))
    };
    wait(consensus, limit, move |state| get(state).is_none_or(&is_reached)).await?;
    Ok(get(&consensus.view().state).ok_or(Rejected::UnknownSession { session })?)
}

pub(super) async fn announce_handover(
    consensus: &Consensus,
    rpc::HandoverRequest { volume, host, lifetime_ms }: rpc::HandoverRequest,
) -> Reply<rpc::AnnounceHandoverReply> {
    consensus.linearized().await?;
    // A gateway needs a moment to notice that the previous migration has ended.
    let is_settled = |state: &ClusterState| {
        state.volume_named(&volume).is_none_or(|row| state.incoming(row.id).is_none())
    };
    wait(consensus, WAIT, is_settled).await?;
    let applied =
        consensus.propose(Command::Handover(Op::Announce { volume, host, lifetime_ms })).await?;
    Ok(rpc::AnnounceHandoverReply { announced: applied == Applied::Done })
}

pub(super) async fn withdraw_handover(
    consensus: &Consensus,
    rpc::HandoverRequest { volume, host, .. }: rpc::HandoverRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::Handover(Op::Withdraw { volume, host })).await
}

pub(super) async fn watch_handover(
    consensus: &Consensus,
    request: rpc::WatchHandoverRequest,
) -> Reply<rpc::Attachment> {
    consensus.authoritative().await?;
    let known = request.known();
    await_attachment(consensus, SessionId(request.session), WAIT, move |now| match known {
        rpc::HandoverStage::None => true,
        rpc::HandoverStage::Incoming => now.ready,
        _ => now.handover() != known,
    })
    .await
}

pub(super) async fn claim_lock(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Attachment> {
    let session = SessionId(request.session);
    let is_pending = move |state: &ClusterState| {
        let destination = state.attachments.get(&session).filter(|row| row.is_incoming());
        let handover = destination.and_then(|row| state.handover(row.volume));
        handover.is_some_and(|handover| handover.stage != Stage::Declined)
    };
    consensus.propose(Command::Handover(Op::Claim { session, force: false })).await?;
    wait(consensus, YIELD_TIME, move |state| !is_pending(state)).await?;
    // The forced claim is rejected if the source has declined the handover, even after the wait above.
    if consensus.view().state.attachments.get(&session).is_some_and(AttachmentRow::is_incoming) {
        consensus.propose(Command::Handover(Op::Claim { session, force: true })).await?;
    }
    let attachment = await_attachment(consensus, session, FENCE_WAIT, |now| now.ready).await?;
    if attachment.ready {
        let consensus = Arc::clone(consensus);
        let snapshotter = Arc::clone(snapshotter);
        let preserve = async move { handover::preserve(&consensus, &snapshotter, session).await };
        run_to_completion(preserve).await?;
    }
    Ok(attachment)
}

pub(super) async fn decline_claim(
    consensus: &Consensus,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Attachment> {
    let session = SessionId(request.session);
    consensus.propose(Command::Handover(Op::Decline { session })).await?;
    await_attachment(consensus, session, WAIT, |now| now.handover() != rpc::HandoverStage::Claimed)
        .await
}

pub(super) async fn yield_lock(
    consensus: &Consensus,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::Handover(Op::Yield { session: SessionId(request.session) })).await
}
