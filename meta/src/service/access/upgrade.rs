//! Refuses the calls of other releases that this one lacks. Also refuses calls until the leader has raised an old
//! cluster's feature level, so that no other handler sees such a level.

use tidewater_proto::reason::Reason;
use tonic::Status;

use super::rules;
use crate::{
    consensus::{Consensus, Failure, Reply},
    diagnosis::{Finding, Warnings},
};

/// Whether the method is needed to elect a leader, to raise the level, or to diagnose a blocked raise. Raft's methods
/// bypass this check.
fn precedes_raise(path: &str) -> bool {
    let Some(method) = path.strip_prefix("/tidewater.v1.") else { return false };
    matches!(
        method,
        "Forwarding/Forward"
            | "Health/GetHealth"
            | "Hosts/GetHostNames"
            | "Maintenance/SetMetaAddresses"
            | "Meta/AddMetaNode"
            | "Meta/Heartbeat"
            | "Meta/InitCluster"
            | "Meta/ListServers"
            | "Meta/RegisterServer"
            | "Meta/RemoveMetaNode"
            | "Meta/Status"
            | "Meta/TransferLeader"
            | "MetaProbes/ProbeMeta"
            | "Revocations/SyncRevocations"
            | "Upgrades/GetUpgradeStatus"
    )
}

/// Fails if this release has no method at `path`, or if the method must wait for the raise.
pub(super) fn check_served(
    consensus: &Consensus,
    warnings: &Warnings,
    path: &str,
) -> Result<(), Status> {
    if rules::of(path).is_some() {
        return Ok(check_raised(consensus, warnings, path)?);
    }
    // During an upgrade, the leader may run the caller's release.
    consensus.check_leads()?;
    let release = env!("CARGO_PKG_VERSION");
    let message = format!(
        "the meta leader runs release {release}, which has no call {path}: upgrade the client to that release, or \
         the meta nodes if the client is newer"
    );
    // On `Unimplemented`, the CLI of 0.4.0 would assume an empty result, and continue.
    Err(Reason::UnknownMethod.attach_to(Status::failed_precondition(message)))
}

/// Fails with a retryable error if the method at `path` must wait for the raise.
fn check_raised(consensus: &Consensus, warnings: &Warnings, path: &str) -> Reply<()> {
    if !consensus.live.awaits_raise() || precedes_raise(path) {
        return Ok(());
    }
    // Only the leader refuses. A follower may merely lag behind the raise, and does not know what blocks it.
    consensus.check_leads()?;
    let blockers = warnings.all().remove(&Finding::UpgradeBlocked).unwrap_or_default();
    let cause = match &blockers[..] {
        [] => "the leader is checking the releases of the other processes".to_owned(),
        [(_, message)] => message.clone(),
        [(_, message), others @ ..] => {
            let names: Vec<_> = others.iter().map(|(name, _)| name.as_str()).collect();
            format!("{message}; see `tidewater health` about {}", names.join(", "))
        }
    };
    Err(Failure::AwaitingRaise { cause })
}
