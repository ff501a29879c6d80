#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which segments to move, where and when.
//!
//! A round descends greedily on one convex overload cost, summed over servers and over a whole period of the load.
//! It starts only from servers that will exceed their limit, and every move lowers the cost, so moves stop once a
//! placement holds. Overload that no fixed placement removes is then met by moves that are timed ahead of its peak.
//!
//! | module | job |
//! | --- | --- |
//! | `input`, `timeline`, `output` | the interface |
//! | `table`, `overload` | each server's load, its cost, and its next overload |
//! | `curves` | each server's utilisation over time, for display |
//! | `draft` | the placement under construction |
//! | `handover`, `copy`, `room` | the actions, cheapest first |
//! | `destination` | the choice of a server for a replica |
//! | `merit` | the rank of a server, and why another one lost |
//! | `proximity` | moves towards the host that uses a volume |
//! | `troughs` | the steps in which a server is quiet |
//! | `propose` | proposals and their explanations |

mod copy;
mod curves;
mod destination;
mod draft;
mod handover;
mod input;
mod merit;
mod output;
mod overload;
mod propose;
mod proximity;
mod room;
mod table;
#[cfg(test)]
mod tests;
mod timeline;
mod troughs;

pub use curves::curves;
use draft::Draft;
pub use input::{
    Cluster, Cost, Freedom, Members, REPLICAS_MAX, RoundLimits, Segment, Server, Volume, defaults,
};
pub use output::{BalancingPlan, Move, Outlook, Proposal};
use overload::{Basis, Overload};
pub use proximity::{
    Approach, Arrival, Followed, Reader, SAME_HOST_MICROS, follow, follow_now, is_nearer,
    is_noticeable,
};
pub use table::overload_cost;
use table::{Table, Weights};
pub use timeline::{HORIZON, Load, SUSTAIN, Timeline};
pub use troughs::{Troughs, troughs};

use crate::planner::Hold;

/// A handover can overload its receiver, or open the way for an earlier server, so the servers are visited again.
const HANDOVER_SWEEPS: usize = 3;
/// Limits the work of a round: the number of times that its searches may assess a server as a destination.
const ASSESSMENTS_MAX: usize = 1_000_000;

/// What a move must improve.
enum Goal {
    /// The whole period.
    Lasting(Weights),
    /// Only the steps up to the end of one overload, which are those before this step.
    Timed(Weights, usize),
}

impl Goal {
    fn timed(overload: &Overload, timeline: &Timeline) -> Self {
        let end = overload.steps.end.max(timeline::IMMINENT_STEPS + 1);
        Self::Timed(Weights::of((1..end).map(|step| (step, timeline.step_seconds as f32))), end)
    }

    fn weights(&self) -> &Weights {
        let (Self::Lasting(weights) | Self::Timed(weights, _)) = self;
        weights
    }

    fn is_timed(&self) -> bool {
        matches!(self, Self::Timed(..))
    }

    /// The highest utilisation of `server` in the time that the goal covers.
    fn peak(&self, table: &Table<'_>, server: usize) -> f32 {
        match self {
            Self::Lasting(_) => table.peak(server),
            Self::Timed(_, end) => table::highest(table.row(server)[1..*end].iter().copied()),
        }
    }

    /// Whether `server` exceeds `share` of its limit in the time that the goal covers.
    fn exceeds(&self, table: &Table<'_>, server: usize, share: f32) -> bool {
        self.peak(table, server) > share * table.limit(server) || table.strained(server).is_some()
    }

    /// Like `exceeds`, but the server must also exceed that share within the window of `overload`.
    fn exceeds_during(&self, table: &Table<'_>, overload: &Overload, share: f32) -> bool {
        let server = overload.server;
        let row = table.row(overload.server);
        let in_window = overload.window.slots().any(|slot| row[slot] > share * table.limit(server));
        (in_window || table.strained(server).is_some()) && self.exceeds(table, server, share)
    }
}

/// Returns what is forecast for each server if nothing moves.
pub fn outlook(cluster: &Cluster, timeline: &Timeline) -> Vec<Outlook> {
    let table = Table::new(cluster, timeline);
    (0..cluster.servers.len()).map(|server| table.outlook(server)).collect()
}

/// Plans one round. The same input always gives the same plan.
pub fn plan(cluster: &Cluster, timeline: &Timeline, policy: &RoundLimits) -> BalancingPlan {
    let table = Table::new(cluster, timeline);
    let servers: Vec<_> = (0..cluster.servers.len()).map(|server| table.outlook(server)).collect();
    if (0..servers.len()).all(|server| table.next_overload(server).is_none()) {
        return BalancingPlan { servers, ..BalancingPlan::default() };
    }
    let draft = &mut Draft::new(table, policy);
    let lasting = Goal::Lasting(Weights::of(timeline.weights().into_iter().enumerate()));
    for _ in 0..HANDOVER_SWEEPS {
        let changes = draft.journal.len();
        visit(draft, Table::next_overload, |draft, overload| {
            handover::relieve(draft, overload, &lasting);
        });
        if draft.journal.len() == changes {
            break;
        }
    }

    // Copies wait until handovers have had their full effect.
    let may_copy = policy.migrations > 0 && draft.handovers < policy.handovers;
    let mut assessed = if may_copy { 0 } else { ASSESSMENTS_MAX };
    visit(draft, Table::next_overload, |draft, overload| {
        if assessed < ASSESSMENTS_MAX && overload.basis != Basis::Bursts {
            assessed += copy::relieve(draft, overload, &lasting);
        }
    });
    visit(draft, Table::forecast_overload, |draft, overload| {
        let timed = Goal::timed(overload, timeline);
        handover::relieve(draft, overload, &timed);
        for action in [copy::relieve, room::make] {
            if assessed < ASSESSMENTS_MAX && timed.exceeds(&draft.table, overload.server, 1.0) {
                assessed += action(draft, overload, &timed);
            }
        }
        if assessed >= ASSESSMENTS_MAX
            && let Some(&(_, key)) = copy::candidates(draft, overload).first()
        {
            draft.hold(key.volume(), Hold::Queued);
        }
    });

    let proposals = propose::proposals(draft);
    for proposal in proposals.iter().filter(|proposal| proposal.bytes > 0) {
        draft.held.remove(&proposal.volume);
    }
    BalancingPlan {
        proposals,
        held: std::mem::take(&mut draft.held).into_iter().collect(),
        servers,
    }
}

/// Calls `relieve` for each server for which `find` still returns an overload at that point. Earlier overloads come
/// first. Overloads at about the same time are ordered by their cost and by the priority of the server's busiest volume.
fn visit<'a>(
    draft: &mut Draft<'a>,
    find: fn(&Table<'a>, usize) -> Option<Overload>,
    mut relieve: impl FnMut(&mut Draft<'a>, &Overload),
) {
    let urgency = |overload: Overload| {
        let server = overload.server;
        let stakes = draft.residents[server].iter().map(|&key| {
            let shares = draft::shares_on(draft.segment(key), &draft.segment(key).members, server);
            (draft.table.peak_load(server, key.volume(), shares), key.volume())
        });
        let busiest = stakes.max_by(|a, b| a.0.total_cmp(&b.0));
        let priority = busiest.map_or(0.0, |(_, volume)| draft.priority(volume));
        let cost = overload_cost(overload.utilisation / draft.table.limit(server));
        let time =
            (overload.basis == Basis::Bursts, overload.steps.start / timeline::PAYBACK_STEPS);
        (time, priority * (1.0 + cost), server)
    };
    let overloads = (0..draft.cluster().servers.len()).filter_map(|s| find(&draft.table, s));
    let mut order: Vec<_> = overloads.map(urgency).collect();
    order.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
    for (_, _, server) in order {
        if let Some(overload) = find(&draft.table, server) {
            relieve(draft, &overload);
        }
    }
}
