//! Selects the targets of a fault.

use std::collections::BTreeSet;

use tidewater_cli::cluster::{Seat, wait_until};

use super::{
    fault_kind::{Harm, On},
    injector::{Injector, LEADER_LIMIT},
    plan::Fault,
};

impl Injector<'_, '_> {
    pub(super) fn servers(&self) -> impl Iterator<Item = Seat> {
        self.cluster.seats().filter(|seat| !matches!(seat, Seat::Gateway(_)))
    }

    /// The processes that a fault targets, or `None` if no candidate is available.
    pub(super) fn victims(&mut self, fault: Fault) -> Option<Vec<Seat>> {
        let free = self.free();
        let one_of = |wanted: &dyn Fn(&Seat) -> bool| {
            let wanted: Vec<_> = free.iter().copied().filter(wanted).collect();
            let at = (fault.pick as usize).checked_rem(wanted.len())?;
            Some(vec![wanted[at]])
        };
        let is_meta = |seat: &Seat| matches!(seat, Seat::Meta(_));
        match fault.on {
            On::Chunkserver => {
                let has_copies = self.with_copies();
                let is_one = |seat: &Seat| matches!(seat, Seat::Chunkserver(_));
                one_of(&|seat| has_copies.contains(seat)).or_else(|| one_of(&is_one))
            }
            On::Meta => one_of(&is_meta),
            On::Gateway => one_of(&|seat| matches!(seat, Seat::Gateway(_))),
            On::Client => Some(Vec::new()),
            On::Server => {
                let has_copies = self.with_copies();
                one_of(&|seat| is_meta(seat) || has_copies.contains(seat))
            }
            On::Leader => {
                let leader = || self.cluster.leader().ok_or_else(|| "no leader".to_owned());
                let leader = wait_until("a meta leader", LEADER_LIMIT, leader).ok()?;
                free.contains(&leader).then(|| vec![leader])
            }
            On::Next => self.next(&free, fault.pick),
            On::Rack => {
                let in_rack = |at| [Seat::Meta(at), Seat::Chunkserver(at)];
                let racks = (0..self.cluster.spec().metas).map(in_rack);
                let racks: Vec<_> = racks.filter(|r| r.iter().all(|s| free.contains(s))).collect();
                let at = (fault.pick as usize).checked_rem(racks.len())?;
                Some(racks[at].to_vec())
            }
            On::All => Some(self.among_all(fault)),
        }
    }

    /// The processes that a cluster-wide fault names explicitly.
    fn among_all(&self, fault: Fault) -> Vec<Seat> {
        let (metas, chunkservers) = (self.cluster.spec().metas, self.cluster.spec().chunkservers);
        let meta = Seat::Meta(fault.pick as usize % metas);
        let chunkserver = |at| Seat::Chunkserver((fault.pick as usize + at) % chunkservers);
        match fault.harm {
            // One side has a minority of the meta nodes and half of the chunkservers.
            Harm::Halves => vec![meta, chunkserver(0), chunkserver(1)],
            Harm::Bridge => vec![meta, chunkserver(0)],
            // Reserve all meta nodes, because a ring may leave them without a leader.
            Harm::Ring => (0..metas).map(Seat::Meta).collect(),
            _ => self.cluster.seats().collect(),
        }
    }

    /// Running processes that no active fault targets.
    fn free(&mut self) -> Vec<Seat> {
        let mut all: Vec<_> = self.cluster.seats().collect();
        all.retain(|seat| {
            let runs = self.cluster.is_running(*seat) && !self.cluster.has_ended(*seat);
            runs && !self.harmed.contains(seat)
        });
        all
    }

    /// The next process in a rolling restart. `first` selects the starting point.
    fn next(&mut self, free: &[Seat], first: u64) -> Option<Vec<Seat>> {
        let seats: Vec<_> = self.cluster.seats().collect();
        let from = self.turn.unwrap_or(first as usize % seats.len());
        // A stopping gateway waits for server replies, so skip it during other faults.
        let can_stop = |seat: &Seat| self.harmed.is_empty() || !matches!(seat, Seat::Gateway(_));
        let is_one = |at: &usize| {
            let seat = &seats[at % seats.len()];
            free.contains(seat) && can_stop(seat)
        };
        let at = (from..).take(seats.len()).find(is_one)? % seats.len();
        self.turn = Some(at + 1);
        Some(vec![seats[at]])
    }

    /// Chunkservers that hold replicas or fragments. A fault on an empty server would test nothing.
    fn with_copies(&self) -> BTreeSet<Seat> {
        let servers = self.cluster.servers().unwrap_or_default();
        let used = servers.iter().filter(|server| server.segments + server.fragments > 0);
        let addresses: BTreeSet<_> = used
            .filter_map(|server| server.address.as_ref())
            .map(|address| address.control.clone())
            .collect();
        let is_one = |seat: &Seat| addresses.contains(&self.cluster.address(*seat).to_string());
        self.cluster.seats().filter(is_one).collect()
    }
}
