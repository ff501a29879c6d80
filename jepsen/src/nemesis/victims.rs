//! Selects the targets of a fault.

use std::collections::BTreeSet;

use tidewater_launcher::{Daemon, wait_until};

use super::{
    fault_kind::{Harm, On},
    injector::{Injector, LEADER_LIMIT},
    plan::Fault,
};

impl Injector<'_, '_> {
    pub(super) fn servers(&self) -> impl Iterator<Item = Daemon> {
        self.cluster.daemons().filter(|daemon| !matches!(daemon, Daemon::Gateway(_)))
    }

    /// The processes that a fault targets, or `None` if no candidate is available.
    pub(super) fn victims(&mut self, fault: Fault) -> Option<Vec<Daemon>> {
        let free = self.free();
        let one_of = |wanted: &dyn Fn(&Daemon) -> bool| {
            let wanted: Vec<_> = free.iter().copied().filter(wanted).collect();
            let at = (fault.pick as usize).checked_rem(wanted.len())?;
            Some(vec![wanted[at]])
        };
        let is_meta = |daemon: &Daemon| matches!(daemon, Daemon::Meta(_));
        match fault.on {
            On::Chunkserver => {
                let has_replicas = self.with_replicas();
                let is_one = |daemon: &Daemon| matches!(daemon, Daemon::Chunkserver(_));
                one_of(&|daemon| has_replicas.contains(daemon)).or_else(|| one_of(&is_one))
            }
            On::Chunkservers => Some(self.chunkservers().collect()),
            On::Meta => one_of(&is_meta),
            On::Metas => {
                let metas: Vec<_> = self.cluster.daemons().filter(is_meta).collect();
                metas.iter().all(|meta| free.contains(meta)).then_some(metas)
            }
            On::Witness => {
                let witness = Daemon::Meta(self.cluster.spec().witness?);
                free.contains(&witness).then(|| vec![witness])
            }
            On::Gateway => one_of(&|daemon| matches!(daemon, Daemon::Gateway(_))),
            On::Client => Some(Vec::new()),
            On::Server => {
                let has_replicas = self.with_replicas();
                one_of(&|daemon| is_meta(daemon) || has_replicas.contains(daemon))
            }
            On::Leader => {
                let leader = || self.cluster.leader().ok_or_else(|| "no leader".to_owned());
                let leader = wait_until("a meta leader", LEADER_LIMIT, leader).ok()?;
                free.contains(&leader).then(|| vec![leader])
            }
            On::Next => self.next(&free, fault.pick),
            On::Rack => {
                let in_rack = |at| [Daemon::Meta(at), Daemon::Chunkserver(at)];
                let racks = (0..self.cluster.spec().metas).map(in_rack);
                let racks: Vec<_> = racks.filter(|r| r.iter().all(|s| free.contains(s))).collect();
                let at = (fault.pick as usize).checked_rem(racks.len())?;
                Some(racks[at].to_vec())
            }
            On::All => Some(self.among_all(fault)),
        }
    }

    fn chunkservers(&self) -> impl Iterator<Item = Daemon> {
        self.cluster.daemons().filter(|daemon| matches!(daemon, Daemon::Chunkserver(_)))
    }

    /// The further chunkservers of a fault: those at the other end of its links, or all others if the target is a chunkserver.
    pub(super) fn far_ends(&self, fault: Fault, targets: &[Daemon]) -> Vec<Daemon> {
        let mut ends: Vec<_> = self.chunkservers().filter(|end| !targets.contains(end)).collect();
        if fault.harm == Harm::CutDataLinks || fault.on == On::Chunkserver {
            return ends;
        }
        let first = fault.pick as usize % ends.len();
        ends.rotate_left(first);
        // Clients send requests only to primaries.
        let leads =
            |end: &&Daemon| self.cluster.server(**end).is_ok_and(|server| server.primaries > 0);
        vec![*ends.iter().find(leads).unwrap_or(&ends[0])]
    }

    /// The processes that a cluster-wide fault names explicitly.
    fn among_all(&self, fault: Fault) -> Vec<Daemon> {
        let metas = self.cluster.spec().metas;
        let chunkservers = self.cluster.spec().chunkservers;
        let meta = Daemon::Meta(fault.pick as usize % metas);
        let chunkserver = |at| Daemon::Chunkserver((fault.pick as usize + at) % chunkservers);
        match fault.harm {
            // One side has a minority of the meta nodes and half of the chunkservers.
            Harm::Halves => vec![meta, chunkserver(0), chunkserver(1)],
            Harm::Bridge => vec![meta, chunkserver(0)],
            // Reserve all meta nodes, because a ring may leave them without a leader.
            Harm::Ring => (0..metas).map(Daemon::Meta).collect(),
            _ => self.cluster.daemons().collect(),
        }
    }

    /// Running processes that no active fault targets.
    fn free(&mut self) -> Vec<Daemon> {
        let mut all: Vec<_> = self.cluster.daemons().collect();
        all.retain(|daemon| {
            let runs = self.cluster.is_running(*daemon) && !self.cluster.has_ended(*daemon);
            runs && !self.harmed.contains(daemon)
        });
        all
    }

    /// The next process in a rolling restart. `first` selects the starting point.
    fn next(&mut self, free: &[Daemon], first: u64) -> Option<Vec<Daemon>> {
        let daemons: Vec<_> = self.cluster.daemons().collect();
        let from = self.turn.unwrap_or(first as usize % daemons.len());
        // A stopping gateway waits for server replies, so skip it during other faults.
        let can_stop =
            |daemon: &Daemon| self.harmed.is_empty() || !matches!(daemon, Daemon::Gateway(_));
        let is_one = |at: &usize| {
            let daemon = &daemons[at % daemons.len()];
            free.contains(daemon) && can_stop(daemon)
        };
        let at = (from..).take(daemons.len()).find(is_one)? % daemons.len();
        self.turn = Some(at + 1);
        Some(vec![daemons[at]])
    }

    /// Chunkservers that hold replicas or fragments. A fault on an empty server would test nothing.
    fn with_replicas(&self) -> BTreeSet<Daemon> {
        let servers = self.cluster.servers().unwrap_or_default();
        let used = servers.iter().filter(|server| server.segments + server.fragments > 0);
        let addresses: BTreeSet<_> = used
            .filter_map(|server| server.address.as_ref())
            .map(|address| address.control.clone())
            .collect();
        let is_one =
            |daemon: &Daemon| addresses.contains(&self.cluster.address(*daemon).to_string());
        self.cluster.daemons().filter(is_one).collect()
    }
}
