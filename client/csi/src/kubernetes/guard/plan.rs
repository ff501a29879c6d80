#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which guards exist, and which of them may be evicted.

/// Which disruption budget covers a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    /// The budget that allows no eviction.
    Blocked,
    /// The budget that allows one eviction among all its guards.
    Allowed,
    /// No budget. The node already counts as absent.
    Released,
}

impl Drain {
    pub(super) const ALL: [Self; 3] = [Self::Blocked, Self::Allowed, Self::Released];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Blocked => "blocked",
            Self::Allowed => "allowed",
            Self::Released => "released",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Ready,
    Unready,
    /// The pod has exited for good, as after a graceful shutdown of its node.
    Finished,
    /// The pod is terminating, or the API server has admitted its eviction.
    Evicted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Guard {
    pub(super) drain: Drain,
    pub(super) phase: Phase,
    pub(super) is_outdated: bool,
}

/// A node with a server or a guard.
#[derive(Clone, Debug, Default)]
pub(super) struct Host {
    pub(super) guard: Option<Guard>,
    pub(super) has_server: bool,
    /// The node is cordoned, marked for removal by an autoscaler, or deleted.
    pub(super) is_leaving: bool,
    /// The reason why the node cannot be drained now. Empty if a drain is safe.
    pub(super) obstacle: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Create,
    Delete,
    Label(Drain),
}

impl Host {
    /// Whether the node may stop without further notice, even if its servers still run.
    pub(super) fn is_absent(&self) -> bool {
        self.guard.is_none_or(|guard| guard.phase != Phase::Ready || guard.drain == Drain::Released)
    }

    pub(super) fn change(&self) -> Option<Change> {
        let Some(guard) = self.guard else {
            return (self.has_server && !self.is_leaving).then_some(Change::Create);
        };
        let drain = match guard.phase {
            Phase::Evicted => return None,
            Phase::Finished => return Some(Change::Delete),
            Phase::Unready if guard.is_outdated && !self.is_leaving => return Some(Change::Delete),
            _ if !self.obstacle.is_empty() => Drain::Blocked,
            _ if !self.has_server => return Some(Change::Delete),
            Phase::Ready => Drain::Allowed,
            // An unready pod would use up the shared budget, so a dead node would block all others.
            Phase::Unready if self.is_leaving => Drain::Released,
            Phase::Unready => Drain::Blocked,
        };
        (drain != guard.drain).then_some(Change::Label(drain))
    }
}

/// A `minAvailable` that no set of guards can meet.
pub(super) const CLOSED: i32 = 1_000_000;

/// The `minAvailable` of a budget. It must be stored before any change is applied.
///
/// Each verdict assumes that no other node leaves, so the budget has room for one eviction. It has room again only when
/// all labels match verdicts that count the evicted guard's node as absent.
pub(super) fn min_available<'a>(hosts: impl IntoIterator<Item = &'a Host>, budget: Drain) -> i32 {
    let mut covered = 0;
    for host in hosts {
        // A new guard is blocked, so a node on which none can be created does not hold up the others.
        if host.change().is_some_and(|change| change != Change::Create || budget == Drain::Blocked)
        {
            return CLOSED;
        }
        covered +=
            i32::from(host.guard.is_some_and(|g| g.drain == budget && g.phase != Phase::Evicted));
    }
    (covered - i32::from(budget == Drain::Allowed)).max(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NEW: Guard = Guard { drain: Drain::Blocked, phase: Phase::Ready, is_outdated: false };

    /// Five nodes, of which the cluster can lose `spare`, and the API server's handling of evictions.
    struct World {
        hosts: Vec<Host>,
        spare: usize,
        budgets: [i32; 2],
    }

    impl World {
        fn new(spare: usize) -> Self {
            let host = Host { guard: Some(NEW), has_server: true, ..Host::default() };
            Self { hosts: vec![host; 5], spare, budgets: [CLOSED; 2] }
        }

        fn absent(&self) -> usize {
            self.hosts.iter().filter(|host| host.is_absent()).count()
        }

        fn observe(&self) -> Vec<Host> {
            let judge = |host: &Host| {
                let is_needed = self.absent() + usize::from(!host.is_absent()) > self.spare;
                Host { obstacle: if is_needed { "needed" } else { "" }.to_owned(), ..host.clone() }
            };
            self.hosts.iter().map(judge).collect()
        }

        /// A pass that crashes after `count` hosts.
        fn apply(&mut self, seen: &[Host], count: usize) {
            self.budgets =
                [Drain::Blocked, Drain::Allowed].map(|budget| min_available(seen, budget));
            for (host, seen) in self.hosts.iter_mut().zip(seen).take(count) {
                host.guard = match seen.change() {
                    Some(Change::Create) => Some(NEW),
                    Some(Change::Delete) => None,
                    Some(Change::Label(drain)) => host.guard.map(|guard| Guard { drain, ..guard }),
                    None => host.guard,
                };
            }
        }

        fn settle(&mut self) {
            for _ in 0..3 {
                self.apply(&self.observe(), usize::MAX);
            }
        }

        fn drain(&mut self, index: usize) -> bool {
            self.hosts[index].is_leaving = true;
            let Some(Guard { drain, .. }) = self.hosts[index].guard else { return true };
            let guards = self.hosts.iter().filter_map(|host| host.guard);
            let ready: i32 =
                guards.map(|g| i32::from(g.drain == drain && g.phase == Phase::Ready)).sum();
            let is_admitted = self.budgets.get(drain as usize).is_none_or(|&least| ready > least);
            self.hosts[index].guard.take_if(|_| is_admitted).is_some()
        }
    }

    #[test]
    fn a_dead_node_can_be_drained_and_does_not_use_up_the_budget() {
        let mut world = World::new(2);
        world.hosts[0].guard = Some(Guard { phase: Phase::Unready, ..NEW });
        world.settle();
        assert!(world.drain(1) && !world.drain(0));
        world.settle();
        assert!(world.drain(0) && !world.drain(2));
    }

    #[test]
    fn a_guard_outlasts_its_servers_only_while_their_data_is_needed() {
        let host = Host { guard: Some(NEW), ..Host::default() };
        assert_eq!(host.change(), Some(Change::Delete));
        assert_eq!(Host { obstacle: "needed".to_owned(), ..host }.change(), None);
    }

    proptest! {
        #[test]
        fn concurrent_drains_take_exactly_the_spare_nodes(
            spare in 0..4_usize,
            steps in prop::collection::vec((0..5, 0..5_usize), 0..80),
        ) {
            let mut world = World::new(spare);
            let mut seen = world.observe();
            for (kind, index) in steps {
                match kind {
                    0 => world.hosts[index].is_leaving = false,
                    1 | 2 => { world.drain(index); }
                    _ => {
                        world.apply(&seen, 2 * index);
                        seen = world.observe();
                    }
                }
                prop_assert!(world.absent() <= spare);
            }
            for index in 0..10 {
                world.settle();
                world.drain(index % 5);
            }
            prop_assert_eq!(world.absent(), spare);
        }
    }
}
