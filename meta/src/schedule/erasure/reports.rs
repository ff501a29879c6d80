#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Turns the coding reports of a chunkserver into commands.

use tidewater_proto::{
    erasure::{Base, BaseState, ChunkSet, CodingReport, Report, Usage},
    ids::ServerId,
    record::SegmentRecord,
};

use super::placement::Pool;
use crate::{
    schedule::placement::Candidate,
    state::{
        ClusterState,
        apply::{
            batch,
            erasure::bases::{is_applicable, may_begin},
        },
        command::Command,
        erasure::Change,
    },
};

/// Returns the commands that `server`'s reports call for. Stale and repeated reports yield none.
pub(crate) fn commands(
    state: &ClusterState,
    candidates: &[Candidate],
    server: ServerId,
    reports: &[CodingReport],
) -> Vec<Command> {
    let mut pool = Pool::new(state, candidates);
    let mut commands = Vec::new();
    for CodingReport { segment, kind } in reports.iter().filter(|_| state.restoring().is_none()) {
        let Some(record) = state.segment(*segment) else { continue };
        let changes = changes(record, server, kind, &mut pool).into_iter();
        let applicable = changes.filter(|change| is_applicable(state, *segment, change));
        commands.extend(applicable.map(|change| change.of(*segment)));
    }
    batch::pack(&commands)
}

/// Whether `usage` comes from the segment's current primary.
pub(crate) fn is_current(record: &SegmentRecord, server: ServerId, usage: &Usage) -> bool {
    record.primary_member().server == server && usage.epoch == record.epoch
}

/// The number of chunks that refer to `base`.
pub(crate) fn references(usage: &Usage, base: &Base) -> u32 {
    usage.references.iter().find(|(id, _)| *id == base.id).map_or(0, |&(_, chunks)| chunks)
}

fn changes(
    record: &SegmentRecord,
    server: ServerId,
    report: &Report,
    pool: &mut Pool<'_>,
) -> Vec<Change> {
    let coding = &record.coding;
    // A return may replace the log on which a provisional primary reports (INV-RETURN).
    let is_primary = record.primary_member().server == server && !record.is_provisional();
    let change = match *report {
        Report::Wanted { revision, chunks } => {
            let may_begin = is_primary && revision == record.revision && may_begin(record);
            let chunks = chunks.min(ChunkSet::CAPACITY);
            let policy = coding.policy.filter(|_| may_begin);
            policy.and_then(|p| pool.place(p.scheme, record.replicas, chunks)).map(|mut servers| {
                pool.take(&servers);
                // Reads go to the data columns, so spread them over the servers.
                let turn = record.segment.shard(servers.len());
                servers.rotate_left(turn);
                Change::Begin { revision, servers }
            })
        }
        Report::Built { base, epoch, chunks, ref hashes } => is_primary.then(|| Change::Built {
            base,
            epoch,
            chunks: chunks.into(),
            hashes: hashes.clone(),
        }),
        Report::Failed { base } => {
            let building = coding.building().filter(|b| b.id == base && is_primary);
            building.map(|base| Change::drain(base, "the build failed"))
        }
        Report::Unreferenced { base, epoch } => {
            let base = coding.base(base).filter(|_| is_primary && epoch == record.epoch);
            base.and_then(|base| match base.state {
                BaseState::Building => None,
                BaseState::Ready => Some(Change::drain(base, "no references")),
                BaseState::Draining => Some(Change::Retire { base: base.id, epoch }),
            })
        }
        Report::Usage(ref usage) if is_primary && is_current(record, server, usage) => {
            let encoded = Change::Encoded { id: usage.encoded };
            return superseded(record, usage).into_iter().chain([encoded]).collect();
        }
        Report::Usage(_) => None,
        Report::Rebuilt { base, old, new } => {
            let is_its_own = coding.locations().any(|at| at.id == new && at.server == server);
            is_its_own.then_some(Change::Swap { base, old, new })
        }
        Report::Damaged { base, fragment } => Some(Change::Damaged { base, fragment }),
    };
    change.into_iter().collect()
}

/// Drains the ready base with the fewest references, if that base has no references or another base is also ready.
fn superseded(record: &SegmentRecord, usage: &Usage) -> Option<Change> {
    // A primary that is busy, or has yet to learn that a base is ready, may still add references.
    if usage.busy || usage.revision != record.revision {
        return None;
    }
    let ready = record.coding.bases.iter().filter(|base| base.state == BaseState::Ready);
    let least = ready.clone().min_by_key(|base| references(usage, base))?;
    match (references(usage, least), ready.count()) {
        (0, _) => Some(Change::drain(least, "no references")),
        (_, 1) => None,
        _ => Some(Change::drain(least, "another base replaces it")),
    }
}
