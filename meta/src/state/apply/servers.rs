#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chunkserver registration, restart, cordoning and removal.

use tidewater_proto::{
    ids::{RunId, ServerId},
    record::{SegmentRecord, ServerAddress},
};

use super::{Step, events::Note, recovery, restore, trail};
use crate::state::{
    ClusterState,
    command::{REPAIR, RegisterServer, UpdateServer},
    outcome::{Applied, Limit, Outcome, Rejected},
    rows::{EventKind, ServerRow},
    table::RetiredKey,
};

const SERVERS_MAX: usize = 10_000;

/// Registers a server, allocating an id for a new data directory. A restart raises the epoch of every segment
/// with its primary on the server, because only one process run may serve an epoch (INV-EPOCH).
pub(super) fn register(step: &mut Step<'_>, args: &RegisterServer) -> Outcome {
    if args.shards.is_empty() || args.store.is_empty() {
        return Err(Rejected::BadServer);
    }
    let restoring = step.state.restoring().is_some();
    let known = step.state.index.stores.get(&args.store).copied();
    let id = match (known, args.server) {
        (Some(owner), Some(claimed)) if owner != claimed => {
            return Err(Rejected::StoreMismatch { owner, claimed });
        }
        (Some(owner), _) => owner,
        // The server may have joined after the backup was taken, so accept its id.
        (None, Some(server)) if restoring && !step.state.servers.contains(&server) => server,
        (None, None) if restoring => return Err(Rejected::Restoring),
        (None, Some(server)) => return Err(Rejected::UnknownStore { server }),
        (None, None) if step.state.servers.len() >= SERVERS_MAX => {
            return Err(Rejected::LimitReached { what: Limit::Servers, limit: SERVERS_MAX });
        }
        (None, None) => ServerId(step.draw(|c| &mut c.server)),
    };
    let before = step.state.servers.get(&id).cloned();
    let row = ServerRow {
        id,
        store: args.store.clone(),
        run: args.run,
        topology: args.topology.clone(),
        address: ServerAddress { server: id, control: args.control, shards: args.shards.clone() },
        devices: args.devices.clone(),
        cordoned: before.as_ref().is_some_and(|server| server.cordoned),
        draining: before.as_ref().is_some_and(|server| server.draining),
        slow: before.as_ref().is_some_and(|server| server.slow),
    };
    step.state.index.stores.insert(args.store.clone(), id);
    step.state.servers.insert(id, row);
    // Mark the replicas that may have lost writes before raising the epochs, because activating a new epoch clears the mark.
    if before.as_ref().is_some_and(|server| server.run != args.run) && !restoring {
        recovery::doubt_restarted(step, id, args.is_unverified);
    }
    match before.map(|server| server.run) {
        None => step.event(EventKind::ServerRegistered, note(id, args.control.to_string())),
        Some(run) if run != args.run && restoring => restore::restarted(step, id),
        Some(run) if run != args.run => {
            let raised = raise_led(step, id);
            let detail = format!("raised the epoch of {raised} segments");
            let reason = if step.state.has_level_6_trail() {
                "its process started again"
            } else {
                "another run of its process: an epoch is served by one"
            };
            step.event(EventKind::ServerRestarted, Note { reason, ..note(id, detail) });
        }
        Some(_) => {}
    }
    Ok(Applied::Server(id))
}

pub(super) fn find(state: &ClusterState, server: ServerId) -> Result<&ServerRow, Rejected> {
    state.servers.get(&server).ok_or(Rejected::UnknownServer { server })
}

fn note(server: ServerId, detail: String) -> Note<'static> {
    Note::by("server", server.to_string(), detail)
}

/// Raises the epoch of every segment whose primary is on `server`. Returns the number of segments.
fn raise_led(step: &mut Step<'_>, server: ServerId) -> usize {
    let led: Vec<_> = step
        .state
        .index
        .on_server(server)
        .filter_map(|segment| step.state.segment(segment))
        .filter(|record| record.primary_member().server == server)
        .cloned()
        .collect();
    for record in &led {
        let mut record = record.as_ref().clone();
        record.epoch = record.epoch.next();
        record.primary_run = run_of(step.state, server);
        step.put_segment(record);
    }
    led.len()
}

/// The run that may serve as primary on `server` from now on.
pub(crate) fn run_of(state: &ClusterState, server: ServerId) -> RunId {
    // A server with a replica cannot be removed, so a member's server has a row.
    state.servers.get(&server).map(|row| row.run).unwrap_or_default()
}

pub(super) fn update(step: &mut Step<'_>, args: &UpdateServer) -> Outcome {
    let server = args.server;
    let before = find(step.state, server)?.clone();
    let mut row = before.clone();
    row.cordoned = args.cordoned.unwrap_or(row.cordoned);
    row.draining = args.draining.unwrap_or(row.draining && row.cordoned);
    row.cordoned |= row.draining;
    row.slow = args.slow.unwrap_or(row.slow);
    if let Some(devices) = &args.devices {
        row.devices.clone_from(devices);
    }
    if row == before {
        return Ok(Applied::Unchanged);
    }
    if row.cordoned != before.cordoned {
        let kind =
            if row.cordoned { EventKind::ServerCordoned } else { EventKind::ServerUncordoned };
        step.event(kind, Note::by("operator", server.to_string(), ""));
    }
    if row.draining && !before.draining {
        step.event(EventKind::ServerDrained, Note::by("operator", server.to_string(), ""));
    }
    if before.draining && !row.draining {
        trail::stop_drain(step, &before);
    }
    if row.slow != before.slow {
        let (kind, reason) = if row.slow {
            (EventKind::ServerSlow, "far slower than its peers, as the data path sees it")
        } else {
            (EventKind::ServerWell, "as fast as its peers again")
        };
        step.event(kind, Note { actor: REPAIR, reason, ..note(server, String::new()) });
    }
    if row.devices != before.devices {
        let failed = row.devices.iter().filter(|d| d.failed).count();
        let detail = format!("{} devices, {failed} failed", row.devices.len());
        step.event(EventKind::DeviceChanged, note(server, detail));
    }
    step.state.servers.insert(server, row);
    Ok(Applied::Done)
}

/// Removes a server that holds only retired replicas, and absent replicas of full sets. It can never rejoin under its id, so they are dropped
/// without a deletion report.
pub(super) fn remove(step: &mut Step<'_>, server: ServerId) -> Outcome {
    let row = find(step.state, server)?.clone();
    let copies = step.state.index.load(server).copies - dispensable(step.state, server);
    if copies > 0 {
        return Err(Rejected::ServerHoldsCopies { server, copies });
    }
    super::erasure::check_no_fragments(step.state, server)?;
    forget(step, row);
    Ok(Applied::Done)
}

/// Deletes a server with its former and retired replicas. The caller has checked that no set needs them.
pub(super) fn forget(step: &mut Step<'_>, row: ServerRow) {
    let server = row.id;
    forget_retired(step, server);
    step.state.index.stores.remove(&row.store);
    step.state.policies.tiering.drains.remove(&server);
    step.state.monitoring.trail.servers.remove(&server);
    step.state.servers.remove(&server);
    step.event(EventKind::ServerRemoved, Note { actor: "operator", ..note(server, row.store) });
    super::hosts::remember(step, server.to_string(), row.topology.host);
}

/// The number of absent replicas on `server` that are kept only for a comparison.
fn dispensable(state: &ClusterState, server: ServerId) -> u32 {
    let records = state.index.on_server(server).filter_map(|segment| state.segment(segment));
    let full = records.filter(|r| r.is_active() && r.members.len() >= usize::from(r.replicas));
    let is_absent = |record: &SegmentRecord| {
        record.copy_on(server).is_some_and(|own| record.recovery.absent(own.replica).is_some())
    };
    full.filter(|record| is_absent(record)).count() as u32
}

fn forget_retired(step: &mut Step<'_>, server: ServerId) {
    let segments: Vec<_> = step.state.index.on_server(server).collect();
    for segment in segments {
        let Some(record) = step.state.segment(segment) else { continue };
        let mut record = record.as_ref().clone();
        record.retired.retain(|member| member.server != server);
        record.former.retain(|member| member.server != server);
        step.put_segment(record);
    }
    let purged: Vec<RetiredKey> = step.state.retired_on(server).collect();
    for key in purged {
        step.state.retired.remove(&key);
    }
}
