//! Removes a host: its attachments, its meta nodes, its chunkservers and last its certificates.
//!
//! Each call derives the next step from the state, so a removal survives the loss of the caller or the leader.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{MetaId, SegmentId, ServerId, VolumeId},
    rpc, tls,
    units::counted,
};
use tokio::sync::Mutex;

use super::{list, meta_ids, move_leadership, server_ids, waiting, withdraw};
use crate::{
    consensus::{Consensus, Failure, Reply},
    diagnosis::removal::Departure,
    fleet::Liveness,
    health::holders::EXPIRE_AFTER,
    issuer::Issuing,
    leader::{health::Reviewer, jobs::Jobs},
    schedule::jobs::{JobId, Sources},
    service::{certificates::revoke_certificates, cluster},
    state::{
        command::Command,
        hosts::{Op, Purpose, Withdrawal},
        outcome::Rejected,
    },
};

/// `confirmed` is the host as the operator saw it.
fn departure<'a>(sources: &Sources<'a>, confirmed: &rpc::Host) -> Departure<'a> {
    let Sources { state, overview, now, .. } = *sources;
    let is_up = |id: &ServerId| !matches!(overview.detector.judge(*id, now), Liveness::Dead { .. });
    let up: BTreeSet<_> = state.servers.keys().copied().filter(is_up).collect();
    let was_down = confirmed.servers.iter().filter(|own| !own.up).map(|own| ServerId(own.id));
    let lost = was_down.filter(|id| !up.contains(id)).collect();
    let chunks = up
        .iter()
        .filter_map(|&id| overview.detector.beat(id))
        .flat_map(|beat| &beat.health.unreadable);
    let unreadable =
        chunks.map(|at| SegmentId { volume: VolumeId(at.volume), index: at.index }).collect();
    Departure { state, leaving: server_ids(confirmed), lost, up, unreadable }
}

pub(super) async fn begin_host_removal(
    reviewer: &Reviewer,
    jobs: &Jobs,
    confirmed: rpc::Host,
) -> Reply<rpc::Empty> {
    let consensus = &reviewer.consensus;
    let name = &confirmed.name;
    let refused = |why: &str| Rejected::conflict(format!("cannot remove host {name}: {why}"));
    let current = list::find(reviewer, name).await?;
    let servers = server_ids(&confirmed);
    let meta_nodes = meta_ids(&confirmed);
    if !servers.is_subset(&server_ids(&current)) || !meta_nodes.is_subset(&meta_ids(&current)) {
        return Err(refused("its servers have changed; repeat the command").into());
    }
    if consensus.raft.voter_ids().all(|id| meta_nodes.contains(&id)) {
        let why =
            "no other host has a voting meta node; add one with `tidewater cluster add-member`";
        return Err(refused(why).into());
    }
    let admission = jobs.admit().await?;
    if let Some(why) = jobs.with_sources(|sources| departure(sources, &confirmed).refusal()) {
        return Err(refused(&why).into());
    }
    for &server in &servers {
        admission.check_drain(server)?;
    }
    withdraw(consensus, &confirmed, Purpose::Removal).await
}

pub(super) async fn cancel_host_removal(
    consensus: &Consensus,
    host: rpc::Host,
) -> Reply<rpc::Empty> {
    consensus.authoritative().await?;
    if removal_of(consensus, &host.name).is_none() {
        return Ok(rpc::Empty {});
    }
    consensus.execute(Command::Host(Op::Return { name: host.name })).await
}

fn removal_of(consensus: &Consensus, name: &str) -> Option<Withdrawal> {
    consensus.view().state.withdrawal(name).filter(|row| row.purpose == Purpose::Removal).cloned()
}

/// Whether the cluster has these servers and meta nodes, or some of them.
fn has_any(
    consensus: &Consensus,
    servers: &BTreeSet<ServerId>,
    meta_nodes: &BTreeSet<u64>,
) -> bool {
    meta_nodes.iter().any(|&id| consensus.address_of(id).is_some())
        || servers.iter().any(|id| consensus.view().state.servers.contains(id))
}

pub(super) async fn advance(
    reviewer: &Reviewer,
    jobs: &Jobs,
    issuing: &Issuing,
    publishing: &Mutex<()>,
    confirmed: &rpc::Host,
) -> Reply<rpc::HostProgress> {
    let consensus = &reviewer.consensus;
    let name = &confirmed.name;
    let term = list::observe(reviewer).await?;
    let cancelled = || Rejected::conflict(format!("the removal of host {name} was cancelled"));
    let servers = server_ids(confirmed);
    let meta_nodes = meta_ids(confirmed);
    let is_same =
        |row: &Withdrawal| servers.is_subset(&row.servers) && meta_nodes.is_subset(&row.meta_nodes);
    let Some(row) = removal_of(consensus, name).filter(is_same) else {
        if has_any(consensus, &servers, &meta_nodes) {
            return Err(cancelled().into());
        }
        return Ok(rpc::HostProgress::default());
    };
    // `node uncordon` and `job cancel` end a drain.
    if servers
        .iter()
        .any(|id| consensus.view().state.servers.get(id).is_some_and(|own| !own.draining))
    {
        consensus.propose(Command::Host(Op::Return { name: name.clone() })).await?;
        return Err(cancelled().into());
    }

    let current = list::group(reviewer, term).remove(name).unwrap_or_default();
    if let Some(id) = returned_meta_node(&row, confirmed, &current) {
        consensus.propose(Command::Host(Op::Return { name: name.clone() })).await?;
        let message = format!("{id} is up again, so the removal on host {name} was cancelled");
        return Err(Rejected::conflict(message).into());
    }
    let mut awaited = awaited_data(jobs, &row, confirmed);
    awaited.extend(release_attachments(reviewer, term, &row, &current).await?);
    // A live voter stays until the end, so that a cancellation costs nothing. A dead one only weakens the quorum.
    let is_last_step = awaited.is_empty();
    for &id in &row.meta_nodes {
        let is_down = |host: &rpc::Host| host.meta_nodes.iter().any(|own| own.id == id && !own.up);
        if is_last_step || is_down(confirmed) && is_down(&current) {
            awaited.extend(remove_meta_node(reviewer, id).await?);
        }
    }
    if !awaited.is_empty() {
        return Ok(waiting(awaited));
    }
    let mut notes: Vec<_> = degradation(consensus, &row).into_iter().collect();
    match consensus.propose(Command::Host(Op::RemoveServers { name: name.clone() })).await {
        // Repair has begun another epoch since the check.
        Err(Failure::Rejected(held @ Rejected::ServerHoldsCopies { .. })) => {
            return Ok(waiting(vec![held.to_string()]));
        }
        removed => removed?,
    };
    for &server in &row.servers {
        reviewer.fleet.overview().detector.forget(server);
        reviewer.fleet.registrations().forget(server);
    }
    match revoke(consensus, issuing, publishing, &row).await {
        Ok(note) => notes.extend(note),
        Err(failure) => {
            return Ok(waiting(vec![format!("its certificates must be revoked: {failure}")]));
        }
    }
    consensus.propose(Command::Host(Op::FinishRemoval { name: name.clone() })).await?;
    Ok(rpc::HostProgress { notes, ..Default::default() })
}

/// Whether the removal takes all of the host's processes, rather than those that were down.
fn leaves_entirely(row: &Withdrawal, host: &rpc::Host) -> bool {
    server_ids(host).is_subset(&row.servers) && meta_ids(host).is_subset(&row.meta_nodes)
}

/// A meta node that is being removed only because it was down, and that is up now.
fn returned_meta_node(
    row: &Withdrawal,
    confirmed: &rpc::Host,
    current: &rpc::Host,
) -> Option<MetaId> {
    let was_down = |id| confirmed.meta_nodes.iter().any(|own| own.id == id && !own.up);
    let returned = current.meta_nodes.iter().find(|own| own.up && was_down(own.id))?;
    (!leaves_entirely(row, current)).then_some(MetaId(returned.id))
}

/// Revokes by id, because a successor may already have certificates of the same name. Returns a note under TLS.
async fn revoke(
    consensus: &Consensus,
    issuing: &Issuing,
    publishing: &Mutex<()>,
    row: &Withdrawal,
) -> Reply<Option<String>> {
    if !matches!(tls::current(), Ok(Some(_))) {
        return Ok(None);
    }
    let servers = row.servers.iter().map(ToString::to_string);
    let users = servers.chain(row.meta_nodes.iter().map(|&id| MetaId(id).to_string())).collect();
    let request = rpc::RevokeCertificatesRequest { users, ..Default::default() };
    let revoked = revoke_certificates(consensus, issuing, publishing, request).await?;
    Ok(Some(match revoked.certificates.len() {
        0 => "no certificate was revoked; if the host has its own, run `tidewater cert revoke`"
            .to_owned(),
        count => format!("revoked {}", counted(count, "certificate")),
    }))
}

/// What each server waits for, and the obstacle to its drain.
fn awaited_data(jobs: &Jobs, row: &Withdrawal, confirmed: &rpc::Host) -> Vec<String> {
    let running = jobs.list();
    jobs.with_sources(|sources| {
        let departure = departure(sources, confirmed);
        let mut awaited = Vec::new();
        for &server in &row.servers {
            let Some(need) = departure.awaited(server) else { continue };
            awaited.push(need);
            if !departure.lost.contains(&server)
                || sources.state.index.erasure.count(server).all > 0
            {
                let drain = running.iter().find(|job| job.id == JobId::Drain(server));
                awaited.extend(drain.and_then(|job| job.obstacle.clone()));
            }
        }
        awaited
    })
}

/// Detaches the host's silent holders, and describes the others. Detaching a live one would lose its unflushed writes.
async fn release_attachments(
    reviewer: &Reviewer,
    term: u64,
    row: &Withdrawal,
    host: &rpc::Host,
) -> Reply<Option<String>> {
    let consensus = &reviewer.consensus;
    let now = consensus.now();
    let mut silent = Vec::new();
    let mut live = Vec::new();
    {
        let state = &consensus.view().state;
        for attachment in state.attachments_on(&host.name) {
            let session = attachment.session;
            if reviewer.clients.holders().silence(term, attachment, now) >= Some(EXPIRE_AFTER) {
                silent.push(session);
            } else {
                live.push((session, state.volume_name(attachment.volume).to_owned()));
            }
        }
    }
    for session in silent {
        match consensus.propose(Command::Detach { session, force: true }).await {
            Ok(_) | Err(Failure::Rejected(Rejected::UnknownSession { .. })) => {}
            Err(failure) => return Err(failure),
        }
    }
    // If other processes keep the name, the live holders run on their machine.
    Ok(live.first().filter(|_| leaves_entirely(row, host)).map(|(session, volume)| {
        format!(
            "{} must end or be silent for {} s, such as that of volume {volume:?}; stop its program, or run \
             `tidewater attach detach {}`",
            counted(live.len(), "attachment"),
            EXPIRE_AFTER / 1_000,
            session.0
        )
    }))
}

/// Returns what the node's removal waits for.
async fn remove_meta_node(reviewer: &Reviewer, id: u64) -> Reply<Option<String>> {
    let consensus = &reviewer.consensus;
    if id == consensus.id {
        let moving = move_leadership(consensus, &reviewer.probed).await;
        return Ok(moving.or_else(|| {
            Some(format!("{} leads, and no other voter is up and in service", MetaId(id)))
        }));
    }
    match cluster::remove_meta_node(consensus, rpc::RemoveMetaNodeRequest { id }).await {
        Ok(_) | Err(Failure::NoMember { .. }) => Ok(None),
        Err(failure @ Failure::NoQuorumLeft { .. }) => Ok(Some(failure.to_string())),
        Err(failure) => Err(failure),
    }
}

/// Describes the segments that the leaving servers leave short of replicas.
fn degradation(consensus: &Consensus, row: &Withdrawal) -> Option<String> {
    let state = &consensus.view().state;
    let records = row.servers.iter().flat_map(|&server| state.replicated_on(server));
    let short =
        records.filter(|record| record.members.len() < usize::from(record.replicas)).count();
    (short > 0).then(|| {
        format!(
            "{} must still be rebuilt; add a host if `tidewater health` reports REPAIR_BLOCKED",
            counted(short, "replica")
        )
    })
}
