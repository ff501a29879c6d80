//! Takes a host out for maintenance and back.
//!
//! Its replicas stay in their sets until the host stops, so redundancy is reduced only while it is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    ids::{MetaId, ServerId},
    record::{Member, SetChange},
    rpc::{self, host::Mode},
    units::counted,
};

use super::{check_stays, list, meta_ids, move_leadership, server_ids, waiting, withdraw};
use crate::{
    consensus::{Consensus, Reply},
    leader::{failover::Failover, health::Reviewer, jobs::Jobs},
    service::{health::blocking, outages},
    state::{
        ClusterState,
        command::{ChangeSet, Command},
        hosts::{Op, Purpose},
    },
};

/// Primaries handed over by one call. Each handover briefly pauses its segment.
const HANDOVERS_MAX: usize = 64;

pub(super) async fn start_host_maintenance(
    reviewer: &Arc<Reviewer>,
    jobs: &Jobs,
    failover: &Failover,
    request: rpc::HostMaintenanceRequest,
) -> Reply<rpc::HostProgress> {
    let consensus = &reviewer.consensus;
    let host = list::find(reviewer, &request.name).await?;
    check_stays(&host)?;
    // Serialise the requests, so that two hosts cannot both enter maintenance by each counting on the other to stay in service.
    let admission = jobs.admit().await?;
    let name = host.name.clone();
    let meta_nodes = meta_ids(&host);
    let obstacle =
        blocking(reviewer, move |reviewer| outages::obstacle(reviewer, &name, &meta_nodes));
    let obstacle = obstacle.await?;
    let programs = active_programs(consensus, failover, &host.name)?;
    let stranded = programs.iter().find(|program| !program.has_standby).map(|program| {
        format!("program {:?} runs there, and has no standby on another host", program.name)
    });
    let obstacle = obstacle.or(stranded).filter(|_| !request.force);
    if let Some(refusal) = obstacle.clone().filter(|_| host.mode() == Mode::InService) {
        return Ok(rpc::HostProgress { refusal, ..Default::default() });
    }
    let purpose = Purpose::Maintenance { rebuild_after_ms: request.rebuild_after_ms };
    let recorded = consensus.view().state.withdrawal(&host.name).map(|row| row.purpose);
    if recorded != Some(purpose) {
        withdraw(consensus, &host, purpose).await?;
    }
    drop(admission);

    let mut handovers = handovers(reviewer, &host);
    if !handovers.is_empty() {
        let awaited =
            format!("{} must move to other hosts", counted(handovers.len(), "primary replica"));
        handovers.truncate(HANDOVERS_MAX);
        consensus.propose(Command::Batch(handovers)).await?;
        return Ok(waiting(vec![awaited]));
    }
    let mut progress = waiting(obstacle.into_iter().collect());
    let moving = programs.iter().filter(|program| program.has_standby);
    progress.waits_for.extend(
        moving.map(|program| format!("program {:?} must move to another host", program.name)),
    );
    // A new leader would have to hear from the agents again before it could move their programs.
    if programs.iter().all(|program| !program.has_standby) {
        progress.waits_for.extend(move_leadership(consensus, &reviewer.probed).await);
    }
    let in_use =
        consensus.view().state.attachments_on(&host.name).filter(|a| !a.is_probe()).count();
    if in_use > 0 {
        progress.notes.push(format!(
            "the host has {}; stop or move their programs before you stop it (see `tidewater attach list`)",
            counted(in_use, "attachment")
        ));
    }
    Ok(progress)
}

/// A supervised program whose active instance is on the host. Its supervisor moves it once the maintenance is recorded.
struct ActiveProgram {
    name: String,
    /// Whether a standby on another host can take over.
    has_standby: bool,
}

fn active_programs(
    consensus: &Consensus,
    failover: &Failover,
    host: &str,
) -> Reply<Vec<ActiveProgram>> {
    let term = consensus.check_leads()?;
    let now = consensus.now();
    let state = &consensus.view().state;
    let term = failover.lead(term);
    let mut found = Vec::new();
    for (name, row) in state.failover.programs.iter() {
        if row.holder.as_ref().is_some_and(|holder| holder.topology.host == host) {
            let has_standby = term.supervisors.get(name).is_some_and(|supervisor| {
                supervisor
                    .standbys(state, row, now)
                    .any(|heard| heard.report.agent.topology.host != host)
            });
            found.push(ActiveProgram { name: name.clone(), has_standby });
        }
    }
    Ok(found)
}

/// Moves each primary on the host to the reliable member that has the fewest primaries.
fn handovers(reviewer: &Reviewer, host: &rpc::Host) -> Vec<Command> {
    let Reviewer { consensus, fleet, .. } = reviewer;
    let reliable = outages::reliable_servers(consensus, fleet, &[]);
    let overview = fleet.overview().clone();
    let picture = overview.detector.paths.picture();
    let state = &consensus.view().state;
    let mut added = BTreeMap::<ServerId, u32>::new();
    let mut commands = Vec::new();
    for server in server_ids(host) {
        for record in state.replicated_on(server) {
            // Skip migrating segments, because the migration would move the primary back. The server hands those over
            // when it stops.
            let is_migrating = state.migrations.intent(record.segment).is_some();
            if record.primary_member().server != server || !record.is_served() || is_migrating {
                continue;
            }
            let may_lead = |to: &&Member| {
                reliable.contains(&to.server)
                    && state.servers.get(&to.server).is_some_and(|row| !row.slow)
                    && record.members.iter().all(|other| picture.works(to.server, other.server))
            };
            let primaries = |to: &&Member| {
                state.index.load(to.server).primaries + added.get(&to.server).unwrap_or(&0)
            };
            let Some(to) = record.members.iter().filter(may_lead).min_by_key(primaries) else {
                continue;
            };
            *added.entry(to.server).or_default() += 1;
            let change = SetChange::Handover { to: to.replica };
            let reason = "primary's host is in maintenance";
            commands.push(Command::ChangeSet(ChangeSet::of(record, change, "operator", reason)));
        }
    }
    commands
}

pub(super) async fn end_host_maintenance(
    reviewer: &Reviewer,
    request: rpc::HostMaintenanceRequest,
) -> Reply<rpc::HostProgress> {
    let consensus = &reviewer.consensus;
    let host = list::find(reviewer, &request.name).await?;
    check_stays(&host)?;
    let servers = host.servers.iter().filter(|own| !own.up).map(|own| ServerId(own.id).to_string());
    let nodes = host.meta_nodes.iter().filter(|own| !own.up).map(|own| MetaId(own.id).to_string());
    let down: Vec<_> = servers.chain(nodes).map(|id| format!("{id} is down")).collect();
    // Ending the maintenance of a host that is still booting would start to rebuild all its data.
    if !down.is_empty() && !request.force {
        return Ok(waiting(down));
    }
    if host.mode() == Mode::Maintenance {
        consensus.propose(Command::Host(Op::Return { name: request.name })).await?;
    }
    if request.force {
        return Ok(rpc::HostProgress::default());
    }
    let behind = missing_replicas(&consensus.view().state, &server_ids(&host));
    let awaited = (behind > 0).then(|| format!("{} must catch up", counted(behind, "replica")));
    Ok(waiting(awaited.into_iter().collect()))
}

/// The number of sets that wait for a replica on one of a host's `servers`.
fn missing_replicas(state: &ClusterState, servers: &BTreeSet<ServerId>) -> usize {
    let takes_replicas =
        servers.iter().filter_map(|id| state.servers.get(id)).any(|row| !row.cordoned);
    let is_local = |replica: &Member| servers.contains(&replica.server);
    let records = state.index.unsettled.iter().filter_map(|&segment| state.segment(segment));
    let short = records.filter(|record| record.members.len() < usize::from(record.replicas));
    let waiting = short.filter(|record| {
        // A segment that was placed during the maintenance may have found no other host.
        let needs_spare = takes_replicas && record.former.is_empty() && record.learners.is_empty();
        !record.members.iter().any(is_local)
            && (needs_spare || record.former.iter().chain(&record.learners).any(is_local))
    });
    waiting.count()
}
