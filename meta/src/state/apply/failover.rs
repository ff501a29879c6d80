#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the commands of supervised programs (INV-HOLDER).

use std::collections::BTreeSet;

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{SessionId, VolumeId},
};

use super::{
    Step, attachments, events::Note, old_logs, programs, standby::guards, volumes, webhooks,
};
use crate::state::{
    ClusterState,
    command::Attach,
    failover::{Agent, Definition, Op, Phase, REQUEST_PREFIX, Supervised, Transition},
    outcome::{Applied, Outcome, Rejected},
    rows::{AttachMode, AttachState, EventKind, Holder, Instance, Liveness},
};

const SUPERVISED_MAX: usize = 1_000;
const VOLUMES_MAX: usize = 16;
const PORTS_MAX: usize = 16;
const ARGUMENT_BYTES_MAX: usize = 8 << 10;
const DAY_MS: u64 = 86_400_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    let (name, row) = match op {
        Op::Define { name, definition } => (name, define(step, name, definition)?),
        Op::SetEnabled { name, enabled } => (name, set_enabled(step, name, *enabled)?),
        Op::SetPaused { name, paused } => {
            let row = Supervised { paused: *paused, ..named(step.state, name)?.clone() };
            record(step, name, if *paused { "paused" } else { "resumed" }, &row);
            (name, row)
        }
        Op::Advance { name, generation, transition } => {
            let row = named(step.state, name)?.clone();
            if row.generation != *generation {
                return Err(Rejected::conflict(format!(
                    "program {name:?} is at generation {}, not {generation}",
                    row.generation
                )));
            }
            (name, advance(step, name, row, transition)?)
        }
    };
    step.state.failover.programs.insert(name.clone(), row);
    Ok(Applied::Done)
}

pub(crate) fn named<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Supervised, Rejected> {
    state.failover.programs.get(&name.to_owned()).ok_or_else(|| {
        Rejected::not_found(format!(
            "no supervised program {name:?}; define it with `tidewater program apply`"
        ))
    })
}

fn record(step: &mut Step<'_>, name: &str, reason: &str, row: &Supervised) {
    let instance = row.holder.as_ref().map_or("none", |agent| &agent.instance);
    let phase = format!("{:?}", row.phase).to_lowercase();
    let detail = format!("{phase}, generation {}, instance {instance}", row.generation);
    let note = Note { actor: "failover", reason, subject: name.to_owned(), detail };
    step.event(EventKind::ProgramChanged, note);
}

fn validate(definition: &Definition) -> Result<(), Rejected> {
    let Definition { volumes, tcp_ports, udp_ports, policy, arguments } = definition;
    let lists = [
        ("volumes", volumes, 1, VOLUMES_MAX),
        ("TCP ports", tcp_ports, 0, PORTS_MAX),
        ("UDP ports", udp_ports, 0, PORTS_MAX),
    ];
    for (what, names, min, max) in lists {
        let distinct: BTreeSet<_> = names.iter().collect();
        if !(min..=max).contains(&names.len()) || distinct.len() != names.len() {
            return Err(Rejected::invalid(format!("a program has {min} to {max} distinct {what}")));
        }
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_port = |port: &String| (1..=32).contains(&port.len()) && port.chars().all(is_plain);
    if !tcp_ports.iter().chain(udp_ports).all(is_port) {
        return Err(Rejected::invalid("a port name has 1 to 32 letters, digits, '-' or '_'"));
    }
    let spans = [policy.dead_after_ms, policy.stop_timeout_ms, policy.stable_after_ms];
    if !spans.iter().all(|ms| (1_000..=DAY_MS).contains(ms)) {
        return Err(Rejected::invalid("a program's timeouts must be between 1 s and 24 h"));
    }
    let words = || arguments.agent.iter().chain(&arguments.redirector);
    if words().map(|word| word.len() + 1).sum::<usize>() > ARGUMENT_BYTES_MAX
        || words().any(|word| word.contains(char::is_control))
    {
        return Err(Rejected::invalid(
            "a program's arguments have at most 8 KiB in total, and no control characters",
        ));
    }
    Ok(())
}

fn define(step: &mut Step<'_>, name: &str, new: &Definition) -> Result<Supervised, Rejected> {
    validate(new)?;
    let mut ids = Vec::new();
    for volume in &new.volumes {
        let id = volumes::named(step.state, volume)?.id;
        if let Some((owner, _)) = step.state.failover.owner(id).filter(|(owner, _)| *owner != name)
        {
            return Err(Rejected::conflict(format!(
                "volume {volume:?} belongs to program {owner:?}"
            )));
        }
        ids.push(id);
    }
    let known = named(step.state, name).ok().cloned();
    match &known {
        None if step.state.failover.programs.len() >= SUPERVISED_MAX => {
            return Err(Rejected::conflict(format!("limit reached: {SUPERVISED_MAX} programs")));
        }
        None => check_no_writers(step.state, &ids)?,
        Some(row)
            if (&row.volumes, &row.tcp_ports, &row.udp_ports)
                == (&ids, &new.tcp_ports, &new.udp_ports) => {}
        Some(row) => check_stopped(step.state, name, row, "changing its volumes or ports")?,
    }
    programs::register(step, name, &[])?;
    let old = known.unwrap_or(Supervised { enabled: true, ..Supervised::default() });
    if old.volumes.first() != ids.first() {
        end_probes(step, &old);
    }
    let Definition { tcp_ports, udp_ports, policy, arguments, .. } = new.clone();
    let row = Supervised { volumes: ids, tcp_ports, udp_ports, policy, arguments, ..old };
    record(step, name, "applied", &row);
    Ok(row)
}

/// Refuses to take volumes from a writer that is not an agent, such as a mount made for maintenance.
fn check_no_writers(state: &ClusterState, volumes: &[VolumeId]) -> Result<(), Rejected> {
    volumes.iter().try_for_each(|&id| guards::refuse(state, id, "used by a program"))?;
    if volumes.iter().any(|volume| state.snapshots.rollbacks.contains(volume)) {
        return Err(Rejected::conflict(
            "the rollback of one of the program's volumes is unfinished",
        ));
    }
    let mut attached = volumes.iter().flat_map(|&volume| state.attachments_of(volume));
    let writer =
        attached.find(|a| a.mode != AttachMode::ReadOnly && !a.request.starts_with(REQUEST_PREFIX));
    writer.map_or(Ok(()), |writer| Err(attachments::held_by(writer)))
}

/// Requires that no earlier holder can renew its lease, because a later promotion may not fence these volumes.
fn check_stopped(
    state: &ClusterState,
    name: &str,
    row: &Supervised,
    what: &str,
) -> Result<(), Rejected> {
    if row.enabled || row.holder.is_some() {
        return Err(Rejected::conflict(format!("stop program {name:?} before {what}")));
    }
    let mut volumes = row.volumes.iter().filter_map(|id| state.volumes.get(id));
    if !row.predecessors_closed && !volumes.all(|v| attachments::is_fenced(state, v.id, v.token)) {
        return Err(Rejected::conflict(format!(
            "the last instance of program {name:?} is not yet fenced; retry when its volumes are available"
        )));
    }
    Ok(())
}

/// Ends the standbys' read-only attachments, which would otherwise outlive killed agents.
fn end_probes(step: &mut Step<'_>, row: &Supervised) {
    let attached = row.volumes.iter().flat_map(|&volume| step.state.attachments_of(volume));
    let probes: Vec<_> = attached.filter(|a| a.is_probe()).map(|a| a.session).collect();
    for session in probes {
        drop(attachments::detach(step, session, false));
    }
}

fn set_enabled(step: &mut Step<'_>, name: &str, enabled: bool) -> Result<Supervised, Rejected> {
    let mut row = named(step.state, name)?.clone();
    if enabled {
        check_no_writers(step.state, &row.volumes)?;
        row.failovers = 0;
    } else if row.holder.is_some() {
        row.phase = Phase::Stopping;
        row.successor = None;
    }
    if row.phase == Phase::Failed {
        row.phase = Phase::Stopped;
    }
    row.enabled = enabled;
    record(step, name, if enabled { "started" } else { "stopped" }, &row);
    Ok(row)
}

/// Whether every primary of every volume has acknowledged the holder's token.
pub(crate) fn is_fenced(state: &ClusterState, row: &Supervised) -> bool {
    let is_ready = |session| state.attachments.get(session).map(|a| a.state);
    row.sessions.iter().all(|session| is_ready(session) == Some(AttachState::Ready))
}

fn advance(
    step: &mut Step<'_>,
    name: &str,
    mut row: Supervised,
    transition: &Transition,
) -> Result<Supervised, Rejected> {
    let held = row.holder.is_some();
    let reason = match (transition, row.phase) {
        (Transition::Promote { agent, automatic, reason }, _) if row.enabled => {
            promote(step, name, &mut row, agent)?;
            row.failovers += u32::from(*automatic);
            if *automatic && step.state.feature_level() >= RELEASE_0_5 {
                let totals = &mut step.state.failover.totals;
                let key = name.to_owned();
                totals.insert(key.clone(), totals.get(&key).map_or(1, |total| total + 1));
                webhooks::failed_over(step, name, agent, reason);
            }
            row.reason.clone_from(reason);
            reason
        }
        (Transition::Fenced, Phase::Fencing) if is_fenced(step.state, &row) => {
            row.phase = Phase::Starting;
            "all volumes are fenced"
        }
        (Transition::Ready, Phase::Starting) => {
            row.phase = Phase::Serving;
            row.predecessors_closed = true;
            "the instance is healthy"
        }
        (Transition::Switchover { to }, Phase::Serving) => {
            row.phase = Phase::Stopping;
            row.successor = Some(to.clone());
            "switchover"
        }
        (Transition::Released, _) if held => {
            vacate(step, name, &mut row, false);
            "the instance released its volumes".clone_into(&mut row.reason);
            "the instance released its volumes"
        }
        (Transition::Revoke { failed, reason }, _) if held => {
            vacate(step, name, &mut row, true);
            if *failed {
                row.phase = Phase::Failed;
                row.enabled = false;
            }
            row.reason.clone_from(reason);
            reason
        }
        (Transition::Stable, Phase::Serving) => {
            row.failovers = 0;
            "the instance is stable"
        }
        (_, phase) => {
            let phase = format!("{phase:?}").to_lowercase();
            return Err(Rejected::conflict(format!("program {name:?} is {phase}")));
        }
    };
    record(step, name, reason, &row);
    Ok(row)
}

/// Ends the holder's attachments and removes its instance, so that the planner no longer sees its location.
fn vacate(step: &mut Step<'_>, name: &str, row: &mut Supervised, force: bool) {
    for session in std::mem::take(&mut row.sessions) {
        // An operator or a restore may have ended the attachment already.
        drop(attachments::detach(step, session, force));
    }
    if let Some(holder) = row.holder.take() {
        row.predecessors_closed &= !force;
        if let Some(program) = step.state.programs.get_mut(&name.to_owned()) {
            program.instances.remove(&holder.instance);
        }
    }
    row.phase = Phase::Stopped;
}

fn promote(
    step: &mut Step<'_>,
    name: &str,
    row: &mut Supervised,
    agent: &Agent,
) -> Result<(), Rejected> {
    let mut volumes = Vec::new();
    for &id in &row.volumes {
        let volume = step.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
        volumes.push((id, volume.name.clone()));
    }
    let host = agent.topology.host.clone();
    let topology = agent.topology.clone();
    let instance = Instance { host: host.clone(), topology: topology.clone() };
    let instance = [(agent.instance.clone(), instance)];
    // The first registration is the last step that can be rejected. The second restores a re-promoted instance.
    programs::register(step, name, &instance)?;
    vacate(step, name, row, true);
    programs::register(step, name, &instance)?;
    let holder = Holder {
        program: name.to_owned(),
        instance: agent.instance.clone(),
        host,
        topology,
        attached_as: None,
    };
    for (id, volume) in volumes {
        let request = format!("{REQUEST_PREFIX}{:x}/{}/{}", agent.run.0, step.revision.0, id.0);
        let attach = Attach {
            volume,
            mode: AttachMode::Exclusive,
            holder: holder.clone(),
            take_over: true,
            take_over_own: false,
            terms: crate::state::command::Terms::default(),
            request,
            liveness: Liveness::Unmonitored,
        };
        row.sessions.push(attachments::seize(step, id, &attach));
    }
    row.generation = row.sessions[0].0;
    row.phase = Phase::Fencing;
    row.holder = Some(agent.clone());
    row.successor = None;
    Ok(())
}

/// Refuses new writers of a running program's volumes, and late attempts to adopt an ended attachment.
pub(super) fn check_attach(
    state: &ClusterState,
    volume: VolumeId,
    args: &Attach,
) -> Result<(), Rejected> {
    let owner = state.failover.owner(volume);
    if args.request.starts_with(REQUEST_PREFIX) && old_logs::reserves_failover_requests(state) {
        return Err(Rejected::RequestEnded);
    }
    match owner.filter(|(_, row)| row.enabled || row.holder.is_some()) {
        Some((name, _)) if args.mode != AttachMode::ReadOnly => Err(Rejected::conflict(format!(
            "volume {:?} belongs to program {name:?}; run `tidewater program stop` first",
            args.volume
        ))),
        _ => Ok(()),
    }
}

/// Records a new writer of an iSCSI target's volume, unless a promotion has attached it.
pub(super) fn note_writer(
    state: &mut ClusterState,
    volume: VolumeId,
    args: &Attach,
    session: SessionId,
) {
    let owner = state.failover.owner(volume).filter(|_| !args.request.starts_with(REQUEST_PREFIX));
    let target = owner.filter(|(name, row)| state.iscsi_target(name, row).is_some());
    let Some(name) = target.map(|(name, _)| name.clone()) else { return };
    if let Some(row) = state.failover.programs.get_mut(&name) {
        row.outside_writer = session.0;
    }
}

/// Refuses to rename a running program's volume, because its agents find their volumes by name.
pub(super) fn check_rename(state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
    let owner = state.failover.owner(volume).filter(|(_, row)| row.enabled || row.holder.is_some());
    owner.map_or(Ok(()), |(name, _)| {
        Err(Rejected::conflict(format!(
            "the volume belongs to program {name:?}; run `tidewater program stop` first"
        )))
    })
}

/// Refuses to delete a volume that a supervised program lists.
pub(super) fn check_delete(state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
    state.failover.owner(volume).map_or(Ok(()), |(name, _)| {
        Err(Rejected::conflict(format!(
            "the volume belongs to program {name:?}; change or remove the program first"
        )))
    })
}

/// Ends the supervision of a program that is being removed.
pub(super) fn remove(step: &mut Step<'_>, name: &str) -> Result<(), Rejected> {
    let Ok(row) = named(step.state, name).cloned() else { return Ok(()) };
    check_stopped(step.state, name, &row, "removing it")?;
    end_probes(step, &row);
    step.state.failover.programs.remove(&name.to_owned());
    step.state.failover.totals.remove(&name.to_owned());
    Ok(())
}

/// Forgets the holders in a backup. Any agent may have been promoted since, and may still have a lease.
/// Anything may have written a target's volume too, for which `unused_session` stands.
pub(super) fn restored(state: &mut ClusterState, unused_session: u64) {
    let is_target =
        |(name, row): (&String, _)| (name.clone(), state.iscsi_target(name, row).is_some());
    let names: Vec<_> = state.failover.programs.iter().map(is_target).collect();
    for (name, is_target) in names {
        let Some(row) = state.failover.programs.get_mut(&name) else { continue };
        if is_target {
            row.outside_writer = unused_session;
        }
        if let Some(holder) = row.holder.take() {
            row.phase = Phase::Stopped;
            if let Some(program) = state.programs.get_mut(&name) {
                program.instances.remove(&holder.instance);
            }
        }
        row.sessions.clear();
        row.predecessors_closed = false;
        "the metadata was restored from a backup".clone_into(&mut row.reason);
    }
}
