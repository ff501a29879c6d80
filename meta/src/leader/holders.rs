//! The leader's task that expires unused handover announcements, and the attachments of CLI commands that have died.
//! It also reports the other holders that have stopped sending heartbeats, and failed mounts.

use std::time::Duration;

use tidewater_proto::rpc::MountProblem;

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    health::holders::HolderReview,
    reports::Clients,
    state::{command::Command, handover::Op},
};

const TICK: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, clients: &Clients, warnings: &Warnings) {
    loop {
        tokio::time::sleep(TICK).await;
        let HolderReview { commands, dead } = review(consensus, clients).await.unwrap_or_default();
        warnings.set(Finding::HolderDead, dead);
        warnings.set(Finding::WritesLost, lost_writes(consensus, clients));
        warnings.set(Finding::MountLost, failed_mounts(consensus, clients, MountProblem::Lost));
        warnings
            .set(Finding::MountNotGrown, failed_mounts(consensus, clients, MountProblem::NotGrown));
        warnings.set(Finding::CertExpired, expired_certificates(consensus, clients));
        let attempt =
            |command| consensus.attempt(command, "cannot release what a dead command holds");
        futures::future::join_all(commands.into_iter().map(attempt)).await;
    }
}

fn expired_certificates(consensus: &Consensus, clients: &Clients) -> Vec<(String, String)> {
    let view = consensus.view();
    let holds = |host: &str| view.state.attachments.values().any(|row| row.holder.host == host);
    clients.processes().locked_out((consensus.now(), consensus.wall_ms()), holds)
}

fn lost_writes(consensus: &Consensus, clients: &Clients) -> Vec<(String, String)> {
    let view = consensus.view();
    clients.holders().losses(&view.state)
}

/// The volume's name and a message for each mount with this problem.
fn failed_mounts(
    consensus: &Consensus,
    clients: &Clients,
    problem: MountProblem,
) -> Vec<(String, String)> {
    let reports = clients.mounts().current(problem, consensus.now());
    let volumes = &consensus.view().state.volumes;
    reports
        .into_iter()
        .filter_map(|(id, message)| Some((volumes.get(&id)?.name.clone(), message)))
        .collect()
}

/// Returns `None` unless a quorum confirms this leader. Without a quorum the leader refuses heartbeats, so every
/// holder would appear dead.
async fn review(consensus: &Consensus, clients: &Clients) -> Option<HolderReview> {
    consensus.led_term()?;
    let term = consensus.authoritative().await.ok()?;
    let view = consensus.view();
    let locked_out = clients.processes().locked_out_hosts().map(str::to_owned).collect();
    clients.holders().set_locked_out(locked_out);
    let mut verdict = clients.holders().review(&view.state, term, consensus.now());
    let now_ms = consensus.wall_ms();
    let expired = view
        .state
        .volumes
        .iter()
        .filter(|(_, row)| row.handover.as_ref().is_some_and(|h| h.has_expired(now_ms)));
    verdict.commands.extend(expired.map(|(&volume, _)| Command::Handover(Op::Expire { volume })));
    Some(verdict)
}
