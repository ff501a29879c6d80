#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to SLOs and to the telemetry interval.

use super::{
    Step,
    events::Note,
    volumes::{is_name, named},
};
use crate::state::{
    ClusterState,
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    slo::{INTERVALS_MS, Op, Slo, Subject},
    table::Single,
};

const PROGRAM_SLOS_MAX: usize = 10_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Set { subject, slo, actor } => {
            let slo = set(step.state, subject, *slo)?;
            record(step, subject, actor, slo.to_string());
        }
        Op::Clear { subject, actor } => {
            let removed = match subject {
                Subject::Volume(name) => {
                    let volume = named(step.state, name)?.id;
                    step.state.policies.slo.volumes.remove(&volume)
                }
                Subject::Program(name) => step.state.policies.slo.programs.remove(name),
            };
            removed.ok_or_else(|| Rejected::not_found(format!("{subject} has no SLO")))?;
            record(step, subject, actor, "cleared".to_owned());
        }
        Op::SetInterval { interval_ms } => {
            if !INTERVALS_MS.contains(interval_ms) {
                return Err(Rejected::invalid("the telemetry interval must be from 100ms to 1h"));
            }
            step.state.policies.slo.interval.insert(Single, *interval_ms);
        }
    }
    Ok(Applied::Done)
}

fn set(state: &mut ClusterState, subject: &Subject, slo: Slo) -> Result<Slo, Rejected> {
    if slo == Slo::default() || [slo.p99_us, slo.iops, slo.bytes_per_second].contains(&Some(0)) {
        return Err(Rejected::invalid("an SLO needs at least one target, and none may be 0"));
    }
    let merge = |known: Option<&Slo>| slo.or(known.copied().unwrap_or_default());
    match subject {
        Subject::Volume(name) => {
            let volume = named(state, name)?.id;
            let slo = merge(state.policies.slo.volumes.get(&volume));
            state.policies.slo.volumes.insert(volume, slo);
            Ok(slo)
        }
        Subject::Program(name) => {
            let programs = &mut state.policies.slo.programs;
            if !is_name(name) {
                return Err(Rejected::BadName);
            }
            if programs.len() >= PROGRAM_SLOS_MAX && !programs.contains(name) {
                return Err(Rejected::conflict("at most 10,000 programs may have an SLO"));
            }
            let slo = merge(programs.get(name));
            programs.insert(name.clone(), slo);
            Ok(slo)
        }
    }
}

fn record(step: &mut Step<'_>, subject: &Subject, actor: &str, detail: String) {
    step.event(EventKind::SloChanged, Note::by(actor, subject.to_string(), detail));
}
