//! The leader's task that expires unused handover announcements, and the attachments of CLI commands that have died.
//! It also reports the other holders that have stopped sending heartbeats, and failed mounts.

use std::time::Duration;

use tidewater_proto::rpc::{CpuShortage, MountProblem};

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    health::{
        clocks::{SteadyClock, TOLERANCE_MS},
        holders::HolderReview,
    },
    reports::Clients,
    state::{
        command::Command,
        handover::{LIFETIME_MS_MAX, Op, Stage},
        rows::VolumeRow,
    },
};

const TICK: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, clients: &Clients, warnings: &Warnings) {
    let mut clock = SteadyClock::new(consensus.now(), consensus.wall_ms());
    loop {
        tokio::time::sleep(TICK).await;
        clock.observe(consensus.now(), consensus.wall_ms());
        let HolderReview { commands, dead } =
            review(consensus, clients, &clock).await.unwrap_or_default();
        warnings.set(Finding::HolderDead, dead);
        warnings.set(Finding::ClientOutdated, outdated_clients(consensus, clients));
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

fn outdated_clients(consensus: &Consensus, clients: &Clients) -> Vec<(String, String)> {
    let view = consensus.view();
    clients.holders().outdated_hosts(&view.state)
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
async fn review(
    consensus: &Consensus,
    clients: &Clients,
    clock: &SteadyClock,
) -> Option<HolderReview> {
    consensus.led_term()?;
    let term = consensus.authoritative().await.ok()?;
    let view = consensus.view();
    let locked_out = clients.processes().locked_out_hosts().map(str::to_owned).collect();
    clients.holders().set_locked_out(locked_out);
    if consensus.peers.links.own_shortage() == CpuShortage::Lasting {
        clients.holders().note_starved(consensus.now());
    }
    let mut verdict = clients.holders().review(&view.state, term, consensus.now());
    let ended = view.state.volumes.values().filter_map(|row| end_of_announcement(row, clock));
    verdict.commands.extend(ended.map(Command::Handover));
    Some(verdict)
}

/// Ends an unused announcement that has expired, or that a clock that was ahead has dated far into the future.
fn end_of_announcement(volume: &VolumeRow, clock: &SteadyClock) -> Option<Op> {
    let handover =
        volume.handover.as_ref().filter(|handover| handover.stage == Stage::Announced)?;
    if clock.has_passed(handover.expires_ms, TOLERANCE_MS) {
        return Some(Op::Expire { volume: volume.id });
    }
    let is_misdated = clock.is_misdated(handover.expires_ms, LIFETIME_MS_MAX, TOLERANCE_MS);
    is_misdated.then(|| Op::Withdraw { volume: volume.name.clone(), host: handover.host.clone() })
}
