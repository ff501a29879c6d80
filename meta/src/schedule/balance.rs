#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Balances primaries across servers. A restarted server has lost all its primaries, and would otherwise
//! never serve reads again. Cold segments move first, and loaded ones only where the forecast leaves headroom.
//! No primary moves away from the host that reads it, or to a third host while it is due to follow the volume's lock.

use std::{cmp::Reverse, collections::BTreeSet};

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    record::{SegmentRecord, SetChange},
};

use super::{Command, World, change_set, handover};
use crate::{
    fleet::{Liveness, Millis},
    health::headroom::Part,
    state::{predict::Mode, rows::ServerRow},
};

/// How long the cluster must be stable before balancing starts.
const CALM: Millis = 60_000;
/// Interval between handovers, each of which briefly leaves a segment without a primary.
const PAUSE: Millis = 1_000;
/// Backoff after a handover causes a segment to lose a live member.
const AFTER_TROUBLE: Millis = 60 * 60 * 1_000;
/// Minimum difference in primary counts for a handover. The difference must also reach a quarter of the
/// target's count.
const SPREAD: u32 = 4;
/// A server has lost its primaries if another has this many times more.
const LOST_FACTOR: u32 = 4;

/// Leader-local balancing state. Losing it only delays balancing.
#[derive(Clone, Debug, Default)]
pub(super) struct Balance {
    calm_since: Option<Millis>,
    /// The segment most recently handed over.
    given: Option<SegmentId>,
    /// Earliest time of the next attempt.
    due: Millis,
    /// Servers that lost their primaries and have not yet caught up with the others.
    returning: BTreeSet<ServerId>,
}

impl Balance {
    /// Plans at most one primary handover.
    pub(super) fn plan(&mut self, world: &World<'_>) -> Option<Command> {
        let state = world.state;
        let unsettled = &state.index.unsettled;
        // Segments that only await activation (after placement or an attach) do not block balancing.
        let is_troubled = |segment| {
            !state.migrations.intents.contains(&segment)
                && state.segment(segment).is_some_and(|r| lacks_copies(r))
        };
        let is_calm = !unsettled.iter().copied().any(is_troubled)
            && world.servers.iter().all(|(_, status)| {
                matches!(status.liveness, Liveness::Alive | Liveness::Dead { .. })
            });
        let since = *self.calm_since.get_or_insert(world.now);
        if !is_calm {
            self.calm_since = None;
        }
        if self.given.is_some_and(is_troubled) {
            self.given = None;
            if world.servers.iter().all(|(_, status)| status.liveness == Liveness::Alive) {
                // Every server is alive, so the new primary probably cannot reach the other members.
                self.due = world.now + AFTER_TROUBLE;
            }
        }
        let is_settling = self.given.is_some_and(|given| unsettled.contains(&given));
        if !is_calm || is_settling || world.now < (since + CALM).max(self.due) {
            return None;
        }
        let found = unequal(world, &mut self.returning);
        self.given = found.as_ref().map(|(segment, _)| *segment);
        // An unsuccessful search may scan every segment, so repeat it less often.
        self.due = world.now + if found.is_some() { PAUSE } else { CALM };
        found.map(|(_, command)| command)
    }
}

fn lacks_copies(record: &SegmentRecord) -> bool {
    let others = record.learners.len() + record.former.len();
    record.members.len() < usize::from(record.replicas) || others > 0
}

/// Finds a handover that reduces the imbalance, starting from the server with the most primaries.
fn unequal(world: &World<'_>, returning: &mut BTreeSet<ServerId>) -> Option<(SegmentId, Command)> {
    let leads = |server: ServerId| world.state.index.load(server).primaries;
    let is_there = |server: &ServerId| {
        let row = world.state.servers.get(server);
        world.liveness(*server) == Liveness::Alive
            && !row.is_some_and(ServerRow::gives_away)
            && !world.servers[*server].probation.is_unstable()
            && world.state.maintenance_ms(*server).is_none()
    };
    let mut servers: Vec<_> = world.servers.live().filter(is_there).collect();
    servers.sort_by_key(|server| Reverse(leads(*server)));
    let least = servers.last().map(|server| leads(*server))?;
    let is_less = |few: u32, many: u32| few + SPREAD.max(few / 4) <= many;
    let most = leads(servers[0]);
    returning.extend(servers.iter().filter(|&&server| LOST_FACTOR * leads(server) < most));
    returning.retain(|&server| is_less(leads(server), most));
    let headroom = world.headroom;
    let follows_locks = world.state.predict_settings().mode == Mode::Auto;
    for server in servers.iter().copied().take_while(|server| is_less(least, leads(*server))) {
        let mut coldest = None;
        for segment in world.state.index.on_server(server) {
            let record = world.state.segment(segment)?;
            let is_pinned = world.state.migrations.pins(segment.volume);
            if is_pinned || record.primary_member().server != server || !record.is_active() {
                continue;
            }
            let load = headroom.load(segment, Part::Reads, server);
            if coldest.is_some_and(|(least, _, _)| least <= load) {
                continue;
            }
            let claims = |to: ServerId| world.readers.claims(segment.volume, to);
            let is_claimed = follows_locks
                && record.members.iter().any(|m| claims(m.server) && is_there(&m.server));
            let may_lead = |to: ServerId| {
                let transfer = handover(record, to);
                let is_returning = || returning.contains(&to) && headroom.admits_return(transfer);
                is_there(&to)
                    && (!is_claimed || claims(to))
                    && world.may_lead(record, to)
                    && !world.links.avoided.contains_key(&(segment.volume, to))
                    && !world.readers.moves_away(segment.volume, server, to)
                    && is_less(leads(to), leads(server))
                    && (headroom.admits(transfer) || is_returning())
            };
            let successors = record.members.iter().filter(|m| may_lead(m.server));
            if let Some(successor) = successors.min_by_key(|m| leads(m.server)) {
                coldest = Some((load, record, successor.replica));
                if headroom.is_negligible(segment, Part::Reads, server) {
                    break;
                }
            }
        }
        if let Some((_, record, to)) = coldest {
            let reason = "balancing primaries across servers";
            return Some((record.segment, change_set(record, SetChange::Handover { to }, reason)));
        }
    }
    None
}
