//! Groups a round's changes into proposals, and explains them.

use std::collections::BTreeMap;

use tidewater_proto::numeric::{Rank, percentile};

use super::{
    Members, Move, Proposal,
    draft::{Change, Draft, transfers},
    overload::Basis,
    table::Shares,
};
use crate::{
    forecast::Quantiles,
    planner::{Explanation, Reason, Trigger},
};

/// The changes of one volume that are carried out together.
struct Group<'a> {
    /// The change that explains the others.
    first: &'a Change,
    /// The placement before and after, by the segment's position.
    segments: BTreeMap<usize, (Members, Members)>,
}

/// Returns the proposals for the changes that start now: all handovers, then all migrations.
pub(super) fn proposals(draft: &Draft<'_>) -> Vec<Proposal> {
    let mut groups: [Vec<Group<'_>>; 2] = Default::default();
    for change in draft.journal.iter().filter(|change| !change.deferred) {
        let groups = &mut groups[usize::from(change.replacement().is_some())];
        let found = groups.iter().position(|group| group.first.key.volume() == change.key.volume());
        let group = match found {
            Some(position) => &mut groups[position],
            None => groups.push_mut(Group { first: change, segments: BTreeMap::new() }),
        };
        group.segments.entry(change.key.segment()).or_insert((change.from, change.to)).1 =
            change.to;
    }
    let groups = groups.into_iter().flatten().filter_map(|mut group| {
        group.segments.retain(|_, (from, to)| {
            from[0] != to[0] || to.iter().any(|server| !from.contains(server))
        });
        (!group.segments.is_empty()).then_some(group)
    });
    groups.map(|group| proposal(draft, &group)).collect()
}

/// The first change whose result the proposal keeps. One round may move a segment twice, or move it back.
fn assessed<'a>(draft: &'a Draft<'_>, group: &Group<'a>) -> &'a Change {
    let is_kept = |change: &&Change| {
        let result = group.segments.get(&change.key.segment());
        !change.deferred
            && change.key.volume() == group.first.key.volume()
            && result.is_some_and(|(_, to)| *to == change.to)
    };
    draft.journal.iter().find(is_kept).unwrap_or(group.first)
}

fn proposal(draft: &Draft<'_>, group: &Group<'_>) -> Proposal {
    let Change { key, overload, reason, room_for, .. } = group.first;
    let assessed = assessed(draft, group);
    let index = key.volume();
    let volume = draft.volume(*key);
    let table = &draft.table;
    let mut bytes = 0;
    let mut moved = BTreeMap::<usize, (Shares, f32)>::new();
    for (&position, (from, to)) in &group.segments {
        let segment = &volume.segments[position];
        for (server, shares) in transfers(segment, from, to) {
            let (sum, amount) = moved.entry(server).or_default();
            *sum = [sum[0] + shares[0], sum[1] + shares[1]];
            *amount += shares[0] + shares[1];
        }
        // An idle replica or primary counts a little, so that its servers are named too.
        let is_handover = to.iter().all(|server| from.contains(server));
        for (own, other, sign) in [(from, to, -1.0), (to, from, 1.0)] {
            if is_handover {
                moved.entry(own[0] as usize).or_default().1 += sign * 1e-6;
            }
            for &server in own.iter().filter(|server| !other.contains(server)) {
                moved.entry(server as usize).or_default().1 += sign * 1e-6;
                bytes += if sign > 0.0 { segment.bytes.max(1) } else { 0 };
            }
        }
    }
    let ranked = |sign: f32| {
        let mut servers: Vec<_> = moved.iter().filter(|(_, (_, n))| sign * n > 0.0).collect();
        servers.sort_by(|a, b| (sign * b.1.1).total_cmp(&(sign * a.1.1)));
        servers.into_iter().map(|(&server, _)| server).collect()
    };
    // The gain is what undoing the proposal would cost, which is also how the ledger measures it.
    let undone = moved.iter().map(|(&server, (shares, _))| {
        table.change(server, index, shares.map(|share| -share), &overload.window)
    });
    let promises = *reason != Reason::MakeRoom && overload.basis != Basis::Bursts;
    let band = |step| match overload.basis {
        Basis::Forecast => volume.load.demand.at(step),
        Basis::Rhythm | Basis::Bursts => earlier_cycles(draft, index, step),
    };
    let considered = if bytes > 0 { draft.cluster().servers.len() } else { 0 };
    let explanation = Explanation {
        affinity: volume.affinity,
        score_effect: None,
        trigger: (*reason != Reason::Proximity).then(|| Trigger {
            server: draft.cluster().servers[overload.server].name.clone(),
            limit: table.limit(overload.server).into(),
            is_irregular: overload.basis == Basis::Bursts,
        }),
        room_for: room_for.map(|other| draft.cluster().volumes[other].name.clone()),
        step_seconds: draft.timeline().step_seconds,
        peak_step: overload.steps.start,
        duration_steps: if bytes > 0 { draft.duration(bytes) } else { 0 },
        first_step: overload.steps.start,
        current_load: volume.load.demand.at(0).p50,
        forecast: overload.steps.clone().map(band).collect(),
        slo_p99_seconds: volume.objective.and_then(|objective| objective.p99),
        source_utilisation: overload.utilisation.into(),
        promised_gain_seconds: if promises { undone.sum::<f32>().max(0.0).into() } else { 0.0 },
        assessed_segment: Some(draft.segment(assessed.key).index),
        destinations_omitted: considered
            .saturating_sub(assessed.from.len() + assessed.destinations.len()),
        destinations: assessed.destinations.clone(),
    };
    let moves = group.segments.iter().map(|(&segment, &(_, target))| Move { segment, target });
    Proposal {
        volume: index,
        moves: moves.collect(),
        bytes,
        sources: ranked(-1.0),
        targets: ranked(1.0),
        reason: *reason,
        explanation,
    }
}

/// The lowest, median and highest load of the volume at the phase of `step`.
fn earlier_cycles(draft: &Draft<'_>, volume: usize, step: usize) -> Quantiles {
    let [reads, writes] = draft.table.rates(volume);
    let slots = draft.timeline().cycle_slots_at(step);
    let mut loads: Vec<_> = slots.map(|slot| reads[slot] + writes[slot]).collect();
    let [p20, p50, p90] = [0.0, 50.0, 100.0]
        .map(|percent| percentile(&mut loads, percent, Rank::Interpolated).unwrap_or(0.0));
    Quantiles { p20, p50, p90 }
}
