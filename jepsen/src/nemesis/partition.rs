//! Computes network partitions between servers.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_launcher::Daemon;

use super::fault_kind::Harm;

/// A server and the peers whose packets it drops.
pub(super) type Deaf = (Daemon, Vec<Daemon>);

/// The drop rules for a fault. `named` are its targets: one side of the partition, or the bridge.
pub(super) fn partition(harm: Harm, named: &[Daemon], servers: &[Daemon]) -> Vec<Deaf> {
    let others: Vec<_> = servers.iter().copied().filter(|daemon| !named.contains(daemon)).collect();
    match harm {
        Harm::Halves | Harm::Isolate => apart(named, &others),
        Harm::Deaf => deaf(named, &others),
        Harm::Mute => deaf(&others, named),
        Harm::Bridge => {
            // Split meta nodes and chunkservers separately, so that each side has both.
            let (metas, chunkservers): (Vec<_>, Vec<_>) =
                others.into_iter().partition(|daemon| matches!(daemon, Daemon::Meta(_)));
            let [left, right] = [0, 1].map(|side| {
                let half =
                    |all: &[Daemon]| all.iter().copied().skip(side).step_by(2).collect::<Vec<_>>();
                [half(&metas), half(&chunkservers)].concat()
            });
            apart(&left, &right)
        }
        Harm::Ring => ring(servers),
        _ => Vec::new(),
    }
}

fn apart(left: &[Daemon], right: &[Daemon]) -> Vec<Deaf> {
    [deaf(left, right), deaf(right, left)].concat()
}

/// Makes each of `these` drop packets from `others`.
fn deaf(these: &[Daemon], others: &[Daemon]) -> Vec<Deaf> {
    these.iter().map(|daemon| (*daemon, others.to_vec())).collect()
}

/// Connects each server to its ring neighbours only, so that each sees a different majority.
fn ring(servers: &[Daemon]) -> Vec<Deaf> {
    let mut ring = servers.to_vec();
    // Meta nodes are not next to each other.
    ring.sort_by_key(|daemon| match daemon {
        Daemon::Meta(at) => (*at, 0),
        Daemon::Chunkserver(at) | Daemon::Gateway(at) => (*at, 1),
    });
    let len = ring.len();
    let reach = ring.len().div_ceil(4);
    let far =
        |at: usize| (at + reach + 1..at + len - reach).map(|other| ring[other % len]).collect();
    (0..len).map(|at| (ring[at], far(at))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn servers() -> Vec<Daemon> {
        (0..3).map(Daemon::Meta).chain((0..4).map(Daemon::Chunkserver)).collect()
    }

    /// The servers that each server can receive from, including itself.
    fn heard(harm: Harm, named: &[Daemon]) -> Vec<(Daemon, BTreeSet<Daemon>)> {
        let deaf = partition(harm, named, &servers());
        let hears = |daemon: Daemon| {
            let not =
                |other: &Daemon| deaf.iter().any(|(of, to)| *of == daemon && to.contains(other));
            (daemon, servers().into_iter().filter(|other| !not(other)).collect())
        };
        servers().into_iter().map(hears).collect()
    }

    #[test]
    fn a_ring_partition_gives_each_node_a_different_majority() {
        let heard = heard(Harm::Ring, &[]);
        assert!(
            heard.iter().all(|(daemon, by)| by.contains(daemon) && by.len() * 2 > 7),
            "{heard:?}"
        );
        assert!(heard.iter().all(|(_, by)| by.len() < 7), "{heard:?}");
        let different: BTreeSet<_> = heard.iter().map(|(_, by)| by).collect();
        assert_eq!(different.len(), 7, "{heard:?}");
        for (daemon, by) in &heard {
            let back = |(other, of): &(Daemon, BTreeSet<Daemon>)| {
                by.contains(other) == of.contains(daemon)
            };
            assert!(heard.iter().all(back), "either way or not at all: {heard:?}");
        }
    }

    #[test]
    fn a_bridge_node_reaches_all_nodes_and_the_others_only_their_half() {
        let bridge = [Daemon::Meta(1), Daemon::Chunkserver(3)];
        for (daemon, by) in heard(Harm::Bridge, &bridge) {
            if bridge.contains(&daemon) {
                assert_eq!(by.len(), 7);
                continue;
            }
            assert!(bridge.iter().all(|other| by.contains(other)), "{daemon} {by:?}");
            let metas = by.iter().filter(|other| matches!(other, Daemon::Meta(_))).count();
            assert_eq!(metas, 2, "{daemon} hears one side's and the bridge: {by:?}");
        }
    }

    #[test]
    fn isolation_blocks_both_directions_and_one_way_partitions_only_one() {
        let one = [Daemon::Meta(0)];
        for (harm, hears, is_heard) in
            [(Harm::Isolate, false, false), (Harm::Deaf, false, true), (Harm::Mute, true, false)]
        {
            for (daemon, by) in heard(harm, &one) {
                let others = if daemon == one[0] {
                    6 * usize::from(hears)
                } else {
                    5 + usize::from(is_heard)
                };
                assert_eq!(by.len(), 1 + others, "{harm} {daemon}");
            }
        }
    }
}
