#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Hands over a volume's primaries from the servers that one of its clients cannot reach.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::ServerId,
    record::{Member, SegmentRecord, SetChange},
};

use super::{Command, World, change_set};
use crate::health::{
    clients::Link,
    detector::{Liveness, Millis},
};

/// Interval between scans for one link. Placement and failover may give its server new primaries.
const RESCAN: Millis = 500;
/// Segments after which a plan starts no further scan.
const SCAN_MAX: usize = 2_048;
/// How long a link must have worked before it is used to avoid another, so that primaries cannot flap.
pub(super) const RECOVERED_AFTER: Millis = 10_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Reroute {
    next_scan: BTreeMap<Link, Millis>,
}

impl Reroute {
    pub(super) fn plan(&mut self, world: &World<'_>) -> Vec<Command> {
        let broken = &world.links.broken;
        self.next_scan.retain(|link, _| broken.contains(link));
        let times =
            broken.iter().map(|link| (self.next_scan.get(link).copied().unwrap_or(0), *link));
        let mut due: Vec<_> = times.filter(|&(at, _)| at <= world.now).collect();
        due.sort_unstable();
        let (mut commands, mut given, mut scanned) =
            (Vec::new(), BTreeMap::<ServerId, u32>::new(), 0);
        for (_, (volume, server)) in due {
            if scanned >= SCAN_MAX {
                break;
            }
            self.next_scan.insert((volume, server), world.now + RESCAN);
            for record in world.state.segments_of(volume, 0) {
                scanned += 1;
                if record.primary_member().server != server || !record.is_served() {
                    continue;
                }
                let successors = record.members.iter().filter(|m| may_lead(world, record, m));
                let successor = successors.min_by_key(|m| {
                    let leads = world.state.index.load(m.server).primaries;
                    (
                        world.links.avoided.get(&(volume, m.server)),
                        leads + given.get(&m.server).unwrap_or(&0),
                    )
                });
                if let Some(successor) = successor {
                    *given.entry(successor.server).or_default() += 1;
                    let change = SetChange::Handover { to: successor.replica };
                    commands.push(change_set(record, change, "a client cannot reach the primary"));
                }
            }
        }
        commands
    }
}

/// Whether no client is known to be cut off from `member`, and no other job would take the primary from it again.
fn may_lead(world: &World<'_>, record: &SegmentRecord, member: &Member) -> bool {
    let link = (record.segment.volume, member.server);
    !world.links.reported.contains(&link)
        && world.links.avoided.get(&link).is_none_or(|at| world.now >= at + RECOVERED_AFTER)
        && world.liveness(member.server) == Liveness::Alive
        && !world.is_slow(member.server)
        && world.state.migrations.intent(record.segment).is_none_or(|intent| intent.trusts(member))
}
