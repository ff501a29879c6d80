#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies migration commands. The checks here enforce INV-MIG whatever the leader proposes.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    reason::Reason,
    record::{SegmentRecord, SetChange},
};

use super::{
    Step,
    events::Note,
    pins,
    segments::{give_up, record_at},
    sets,
};
use crate::state::{
    ClusterState,
    migration::{
        Certificate, Intent, MigrationRow, Op, Phase, Release, Start, Traffic, member_on,
        placement_of,
    },
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

/// The actor in events of transitions that the leader makes by itself.
pub(crate) const ACTOR: &str = "migration";
/// Bounds the size of the Raft command that starts a migration.
const SEGMENTS_MAX: usize = 16_384;
const RUNNING_MAX: usize = 64;
const HISTORY_MAX: usize = 1_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Start(args) => start(step, args),
        Op::Advance { id, from } => advance(step, *id, *from),
        Op::Age { id, phase, waited_ms } => {
            let row = MigrationRow { waited_ms: *waited_ms, ..in_phase(step.state, *id, *phase)? };
            step.state.migrations.running.insert(row.spec.volume, row);
            Ok(Applied::Done)
        }
        Op::SetPaused { id, paused, actor } => set_paused(step, *id, *paused, actor),
        Op::RollBack { id, actor, cause } => roll_back(step, *id, actor, cause),
        Op::Certify(certificate) => certify(step, certificate),
        Op::Release(args) => release(step, args),
        Op::Unpin { volume, actor } => pins::unpin(step, volume, actor),
    }
}

pub(crate) fn find(state: &ClusterState, id: u64) -> Result<&MigrationRow, Rejected> {
    let row = state.migrations.get(id);
    row.ok_or_else(|| {
        Rejected::not_found(format!("migration {id} does not exist"))
            .because(Reason::UnknownMigration)
    })
}

fn wrong_phase(row: &MigrationRow, action: &str) -> Rejected {
    let id = row.id;
    let phase = row.phase.name();
    Rejected::conflict(format!("cannot {action} migration {id}: its state is {phase}"))
}

/// The migration, if it is still running in the phase that the proposer saw.
fn in_phase(state: &ClusterState, id: u64, phase: Phase) -> Result<MigrationRow, Rejected> {
    let row = find(state, id)?;
    if row.phase != phase || phase.next().is_none() {
        return Err(wrong_phase(row, "advance"));
    }
    Ok(row.clone())
}

/// Fails if `volume` has a running migration.
pub(crate) fn check_idle(state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
    let Some(MigrationRow { id, volume_name, .. }) = state.migrations.running.get(&volume) else {
        return Ok(());
    };
    Err(Rejected::conflict(format!(
        "volume {volume_name:?} is already migrating; wait for migration {id} or roll it back"
    )))
}

/// Validates a start command and returns the rows that it would insert, with migration id 0.
pub(crate) fn prepare(
    state: &ClusterState,
    args: &Start,
) -> Result<(MigrationRow, Vec<(SegmentId, Intent)>), Rejected> {
    let id = args.spec.volume;
    let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    check_idle(state, id)?;
    if state.migrations.running.len() >= RUNNING_MAX {
        return Err(Rejected::conflict(format!("{RUNNING_MAX} migrations are already running")));
    }
    if args.moves.len() > SEGMENTS_MAX {
        return Err(Rejected::invalid(format!(
            "a migration moves at most {SEGMENTS_MAX} segments; move the volume in ranges"
        )));
    }
    let mut intents = Vec::new();
    let mut needed = BTreeMap::<ServerId, u64>::new();
    for planned in &args.moves {
        let segment = SegmentId { volume: id, index: planned.index };
        let record = state.segment(segment).ok_or(Rejected::UnknownSegment { segment })?;
        let replicas = usize::from(record.replicas);
        let known = planned.target.iter().filter(|server| state.servers.contains(server));
        if planned.target.len() != replicas || known.collect::<BTreeSet<_>>().len() != replicas {
            return Err(Rejected::BadPlacement { wanted: record.replicas });
        }
        if record.members.len() != replicas || record.is_forced() {
            return Err(Rejected::conflict(format!(
                "segment {segment} is being repaired; retry when the volume is healthy"
            )));
        }
        let intent = Intent {
            source: placement_of(record),
            target: planned.target.clone(),
            bytes: planned.bytes,
            certified: BTreeSet::new(),
            mismatched: BTreeSet::new(),
            released: false,
        };
        for server in intent.incoming() {
            *needed.entry(server).or_default() += intent.bytes;
        }
        intents.push((segment, intent));
    }
    check_space(state, &needed, &args.free_bytes)?;
    let row = MigrationRow {
        id: 0,
        spec: args.spec.clone(),
        volume_name: volume.name.clone(),
        home: args.home.clone(),
        phase: Phase::Planned,
        paused: false,
        waited_ms: 0,
        transitions: Vec::new(),
        detail: String::new(),
        sources: intents.iter().flat_map(|(_, intent)| &intent.source).copied().collect(),
        destinations: intents.iter().flat_map(|(_, intent)| &intent.target).copied().collect(),
        segments: intents.len() as u32,
        bytes: needed.values().sum(),
        verified_bytes: 0,
        traffic: Traffic::default(),
    };
    Ok((row, intents))
}

fn check_space(
    state: &ClusterState,
    needed: &BTreeMap<ServerId, u64>,
    free_bytes: &[(ServerId, u64)],
) -> Result<(), Rejected> {
    let reserved = state.reserved_bytes();
    for (server, &bytes) in needed {
        let free = free_bytes.iter().find(|(id, _)| id == server).map_or(0, |&(_, free)| free);
        let available = free.saturating_sub(reserved.get(server).copied().unwrap_or_default());
        if bytes > available {
            return Err(Rejected::conflict(format!(
                "not enough space on {server}: the migration needs {} MiB and {} MiB are available",
                bytes.div_ceil(1 << 20),
                available >> 20
            ))
            .because(Reason::NotEnoughSpace));
        }
    }
    Ok(())
}

pub(super) fn start(step: &mut Step<'_>, args: &Start) -> Outcome {
    let (mut row, intents) = prepare(step.state, args)?;
    let id = step.draw(|counters| &mut counters.migration);
    row.id = id;
    super::erasure::migration_started(step, args, &intents);
    for (segment, intent) in intents {
        step.state.migrations.intents.insert(segment, intent);
    }
    enter(step, row, Phase::Planned, &args.actor);
    Ok(Applied::Id(id))
}

fn record_event(step: &mut Step<'_>, row: &MigrationRow, actor: &str, change: &str) {
    let reason = if row.detail.is_empty() { row.spec.reason.name() } else { &row.detail };
    let subject = row.volume_name.clone();
    let detail = format!("migration {}: {change}", row.id);
    step.event(EventKind::MigrationChanged, Note { actor, reason, subject, detail });
}

/// Records a transition. A final phase moves the row to the history and drops its intents.
fn enter(step: &mut Step<'_>, mut row: MigrationRow, phase: Phase, actor: &str) {
    row.phase = phase;
    row.waited_ms = 0;
    row.paused = false;
    row.transitions.push((phase, step.now_ms));
    record_event(step, &row, actor, phase.name());
    let volume = row.spec.volume;
    if phase.next().is_some() {
        step.state.migrations.running.insert(volume, row);
        return;
    }
    let segments: Vec<_> = step.state.moves_of(volume).map(|(record, _)| record.segment).collect();
    let tables = &mut step.state.migrations;
    for segment in segments {
        tables.intents.remove(&segment);
    }
    tables.running.remove(&volume);
    if tables.history.len() >= HISTORY_MAX {
        let oldest = tables.history.iter().next().map(|(&id, _)| id);
        oldest.and_then(|id| tables.history.remove(&id));
    }
    tables.history.insert(row.id, row);
}

fn advance(step: &mut Step<'_>, id: u64, from: Phase) -> Outcome {
    let mut row = in_phase(step.state, id, from)?;
    let volume = row.spec.volume;
    let finished = step.state.moves_of(volume).all(|(r, intent)| intent.has_finished(from, r));
    let next = from.next().filter(|_| finished && !row.paused);
    let next = next.ok_or_else(|| wrong_phase(&row, "advance"))?;
    let count = |test: fn(&SegmentRecord, &Intent) -> bool| {
        step.state.moves_of(volume).filter(|(record, intent)| test(record, intent)).count()
    };
    match next {
        Phase::Retiring => pins::pin_after(step.state, &row),
        Phase::Done => {
            if let left @ 1.. = count(|record, intent| !intent.is_copied(record)) {
                row.detail = format!("{left} segments lost a destination replica while retiring");
            }
        }
        Phase::RolledBack => {
            if let kept @ 1.. = count(|r, i| i.incoming().any(|s| member_on(r, s).is_some())) {
                row.detail = format!(
                    "{}; {kept} segments keep a destination replica because a source is gone",
                    row.detail
                );
            }
        }
        _ => {}
    }
    enter(step, row, next, ACTOR);
    Ok(Applied::Done)
}

fn set_paused(step: &mut Step<'_>, id: u64, paused: bool, actor: &str) -> Outcome {
    let row = find(step.state, id)?;
    if !row.phase.can_roll_back() {
        return Err(wrong_phase(row, if paused { "pause" } else { "resume" }));
    }
    if row.paused == paused {
        return Ok(Applied::Unchanged);
    }
    let row = MigrationRow { paused, ..row.clone() };
    record_event(step, &row, actor, if paused { "paused" } else { "resumed" });
    step.state.migrations.running.insert(row.spec.volume, row);
    Ok(Applied::Done)
}

fn roll_back(step: &mut Step<'_>, id: u64, actor: &str, cause: &str) -> Outcome {
    let row = find(step.state, id)?;
    if matches!(row.phase, Phase::RollingBack | Phase::RolledBack) {
        return Ok(Applied::Unchanged);
    }
    if !row.phase.can_roll_back() {
        return Err(wrong_phase(row, "roll back"));
    }
    let row = MigrationRow { detail: cause.to_owned(), ..row.clone() };
    enter(step, row, Phase::RollingBack, actor);
    Ok(Applied::Done)
}

/// Ends the running migration of `volume`, if any, and leaves its replica sets to repair.
pub(super) fn cancel(step: &mut Step<'_>, volume: VolumeId, cause: &str) {
    if let Some(row) = step.state.migrations.running.get(&volume) {
        let row = MigrationRow { detail: cause.to_owned(), ..row.clone() };
        enter(step, row, Phase::Cancelled, ACTOR);
    }
}

fn moving(state: &ClusterState, segment: SegmentId) -> Result<(MigrationRow, Intent), Rejected> {
    let row = state.migrations.running.get(&segment.volume).cloned();
    let found = row.zip(state.migrations.intent(segment).cloned());
    found.ok_or_else(|| Rejected::conflict(format!("segment {segment} is not migrating")))
}

fn certify(step: &mut Step<'_>, certificate: &Certificate) -> Outcome {
    let segment = certificate.segment;
    // An unchanged epoch proves that no replica left and rejoined the set during the comparison.
    let record = record_at(step.state, segment, certificate.epoch)?;
    let (mut row, mut intent) = moving(step.state, segment)?;
    let primary = record.primary_member();
    if primary.server != certificate.primary || !intent.trusts(&primary) {
        return Err(Rejected::NotPrimary { server: certificate.primary });
    }
    let mut mismatch = None;
    let certified = intent.certified.len();
    for member in &record.members {
        if intent.trusts(member) || intent.mismatched.contains(&member.replica) {
            continue;
        }
        if certificate.mismatched.contains(&member.replica) {
            intent.mismatched.insert(member.replica);
            mismatch = Some(member.server);
        } else if certificate.matched.contains(&member.replica) {
            intent.certified.insert(member.replica);
            row.verified_bytes = row.verified_bytes.saturating_add(certificate.bytes);
        }
    }
    // A repeated certificate adds no replica and must not count twice.
    if intent.certified.len() > certified {
        row.traffic = row.traffic.plus(certificate.traffic);
    }
    step.state.migrations.intents.insert(segment, intent);
    if let Some(server) = mismatch.filter(|_| row.phase.can_roll_back()) {
        let detail = &certificate.detail;
        let label = step.state.segment_label(segment);
        row.detail = format!("verification of segment {label} failed on {server}: {detail}");
        enter(step, row, Phase::RollingBack, ACTOR);
    } else {
        step.state.migrations.running.insert(segment.volume, row);
    }
    Ok(Applied::Done)
}

fn release(step: &mut Step<'_>, args: &Release) -> Outcome {
    let segment = args.segment;
    let before = record_at(step.state, segment, args.expected_epoch)?;
    let (row, mut intent) = moving(step.state, segment)?;
    if row.phase.can_roll_back() {
        return Err(wrong_phase(&row, "release replicas of"));
    }
    let mut record = before.clone();
    for &replica in &args.remove {
        record = sets::change(&record, SetChange::Remove { replica }, 0, |_| ())?;
    }
    let unsafe_release = |why: &str| Rejected::conflict(format!("cannot shrink {segment}: {why}"));
    let mut leaving = before.members.iter().filter(|member| args.remove.contains(&member.replica));
    let removes_source = leaving.any(|member| !intent.is_incoming(member.server));
    if removes_source && !(row.phase == Phase::Retiring && intent.is_verified(&record)) {
        return Err(unsafe_release("the destination is not verified"));
    }
    let keeps_redundancy = before.is_served() && record.members.len() >= record.replicas.into();
    if record.members.len() < before.members.len() && !keeps_redundancy {
        return Err(unsafe_release("too few members would remain in an active epoch"));
    }
    if !args.remove.is_empty() {
        // A primary keeps serving without reactivation only if the epoch grows by exactly one.
        record.epoch = before.epoch.next();
    }
    // Repair would readmit a rolled-back replica, even one that failed verification, if a source dropped out.
    let is_final = args.last && keeps_redundancy;
    let abandoned: Vec<_> =
        record.former.extract_if(.., |m| is_final && intent.is_incoming(m.server)).collect();
    for &replica in &abandoned {
        give_up(step, &mut record, replica, "migration was rolled back");
    }
    intent.released = args.last;
    step.state.migrations.intents.insert(segment, intent);
    if !args.remove.is_empty() || !abandoned.is_empty() {
        step.put_segment(record);
    }
    Ok(Applied::Done)
}
