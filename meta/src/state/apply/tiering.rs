#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies tier policies and device drains.

use std::collections::BTreeSet;

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ServerId};

use super::{Step, events::Note, volumes::is_name};
use crate::state::{
    ClusterState,
    outcome::{Applied, Limit, Outcome, Rejected},
    rows::{EventKind, ServerRow},
    table::Single,
    tiering::{Op, Scope, TieringPolicy},
};

const PROGRAM_POLICIES_MAX: usize = 10_000;
const COLD_AFTER_MS_MIN: u64 = 1_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::SetPolicy { scope, policy, actor } => set_policy(step, scope, *policy, actor),
        Op::Drain { server, device, draining, actor } => {
            drain(step, *server, device, *draining, actor)
        }
        Op::SetOwners(owners) => {
            for (volume, program) in owners {
                if step.state.volumes.contains(volume) {
                    step.state.policies.tiering.owners.insert(*volume, program.clone());
                }
            }
            Ok(Applied::Done)
        }
    }
}

fn set_policy(
    step: &mut Step<'_>,
    scope: &Scope,
    policy: Option<TieringPolicy>,
    actor: &str,
) -> Outcome {
    if let Some(policy) = policy {
        check_form(scope, policy)?;
        check_devices(step.state, scope, policy)?;
    }
    let tables = &mut step.state.policies.tiering;
    let (subject, changed) = match scope {
        Scope::Cluster => ("cluster".to_owned(), tables.cluster.set(Single, policy)),
        Scope::Program(name) if !is_name(name) => return Err(Rejected::BadName),
        Scope::Program(name) => {
            let is_new = policy.is_some() && !tables.programs.contains(name);
            if is_new && tables.programs.len() >= PROGRAM_POLICIES_MAX {
                let limit = PROGRAM_POLICIES_MAX;
                return Err(Rejected::LimitReached { what: Limit::Programs, limit });
            }
            (format!("program {name}"), tables.programs.set(name.clone(), policy))
        }
        &Scope::Volume(id) => {
            let volume = step.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
            (volume.name.clone(), tables.volumes.set(id, policy))
        }
    };
    if !changed {
        return Ok(Applied::Unchanged);
    }
    let detail = policy.map_or_else(|| "removed".to_owned(), describe);
    step.event(EventKind::TierPolicyChanged, Note { actor, reason: "operator", subject, detail });
    Ok(Applied::Done)
}

fn describe(policy: TieringPolicy) -> String {
    let parts = [
        policy.off.then(|| "off".to_owned()),
        policy.pin.map(|tier| format!("pinned to {tier:?}").to_lowercase()),
        policy.fast_quota_bytes.map(|bytes| format!("fast-tier quota {bytes} bytes")),
        policy.cold_after_ms.map(|ms| format!("cold after {ms} ms")),
        policy.no_prediction.then(|| "no prediction".to_owned()),
        policy.move_bytes_per_second.map(|rate| format!("move rate {rate} bytes/s")),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    if parts.is_empty() { "automatic".to_owned() } else { parts.join(", ") }
}

fn check_form(scope: &Scope, policy: TieringPolicy) -> Result<(), Rejected> {
    let has_limits = policy.fast_quota_bytes.is_some() || policy.cold_after_ms.is_some();
    let problem =
        if *scope != Scope::Cluster && (policy.off || policy.move_bytes_per_second.is_some()) {
            "only the cluster's policy can turn tiering off or set the move rate"
        } else if policy.pin.is_some() && has_limits {
            "a pin cannot be combined with a quota or a cold-after duration"
        } else if policy.off && (policy.pin.is_some() || has_limits) {
            "a policy that turns tiering off cannot also place data"
        } else if policy.cold_after_ms.is_some_and(|ms| ms < COLD_AFTER_MS_MIN) {
            "the cold-after duration must be at least 1s"
        } else if policy.move_bytes_per_second.is_some_and(|rate| rate < CHUNK_BYTES) {
            "the move rate must be at least 1MiB per second"
        } else {
            return Ok(());
        };
    Err(Rejected::invalid(problem))
}

/// Refuses a policy that the devices cannot satisfy at all. Does not check free space, because `health` reports a shortage.
fn check_devices(
    state: &ClusterState,
    scope: &Scope,
    policy: TieringPolicy,
) -> Result<(), Rejected> {
    let tiers = |server: &ServerRow| -> BTreeSet<_> {
        server.devices.iter().filter(|device| !device.failed).map(|device| device.tier).collect()
    };
    let servers = || state.servers.values();
    if let Some(tier) = policy.pin {
        let name = format!("{tier:?}").to_lowercase();
        if !servers().any(|server| tiers(server).contains(&tier)) {
            return Err(Rejected::conflict(format!("no server has a working {name} device")));
        }
        if let &Scope::Volume(id) = scope
            && let Some(server) = servers().find(|server| {
                let holds = |record: &std::sync::Arc<tidewater_proto::record::SegmentRecord>| {
                    record.members.iter().any(|member| member.server == server.id)
                };
                !tiers(server).contains(&tier) && state.segments_of(id, 0).any(holds)
            })
        {
            return Err(Rejected::conflict(format!(
                "{} holds replicas of the volume and has no {name} device; migrate the volume first",
                server.id
            )));
        }
    }
    let needs_two = policy.fast_quota_bytes.is_some() || policy.cold_after_ms.is_some();
    if needs_two && !servers().any(|server| tiers(server).len() > 1) {
        return Err(Rejected::conflict("no server has devices of two tiers"));
    }
    Ok(())
}

fn drain(step: &mut Step<'_>, id: ServerId, device: &str, draining: bool, actor: &str) -> Outcome {
    let state = &mut *step.state;
    let server = state.servers.get(&id).ok_or(Rejected::UnknownServer { server: id })?;
    let exists = server.devices.iter().any(|known| known.name == device);
    if !exists && !state.is_draining(id, device) {
        return Err(Rejected::not_found(format!("{id} has no device {device:?}")));
    }
    if state.is_draining(id, device) == draining {
        return Ok(Applied::Unchanged);
    }
    let mut others = server.devices.iter().filter(|other| other.name != device && !other.failed);
    if draining && others.all(|other| state.is_draining(id, &other.name)) {
        return Err(Rejected::conflict(format!(
            "{id} has no other working device; use `tidewater node drain {id}`"
        )));
    }
    let mut devices = state.policies.tiering.drains.get(&id).cloned().unwrap_or_default();
    devices.retain(|name| name != device);
    devices.extend(draining.then(|| device.to_owned()));
    state.policies.tiering.drains.set(id, Some(devices).filter(|devices| !devices.is_empty()));
    let detail = format!("{device} {}", if draining { "is draining" } else { "is in service" });
    let note = Note { actor, reason: "operator", subject: id.to_string(), detail };
    step.event(EventKind::DeviceChanged, note);
    super::trail::reset_device(step, id, device);
    Ok(Applied::Done)
}
