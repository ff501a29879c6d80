//! Which chunkservers can work together, as of the leader's last review of the probes.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{ids::ServerId, rpc::PathFault};

use super::SURVEY_TIMEOUT;
use crate::fleet::Millis;

/// Two servers, the lower id first.
pub(crate) type Pair = (ServerId, ServerId);

pub(super) fn pair(a: ServerId, b: ServerId) -> Pair {
    (a.min(b), a.max(b))
}

/// Why a path does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: PathFault,
    pub(crate) port: u32,
    pub(super) since: Millis,
    /// More than one probe has failed.
    pub(crate) is_lasting: bool,
    /// Probes fail and succeed in turn.
    pub(crate) is_lossy: bool,
}

/// The paths that do not work. Every other path is presumed to work, so an empty picture changes no decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Picture {
    /// By the server that dials and the server that it dials.
    pub(crate) faults: BTreeMap<(ServerId, ServerId), Fault>,
    /// The servers that work with no server on another host, each with its most established fault.
    pub(crate) isolated: BTreeMap<ServerId, Fault>,
    /// The servers whose other paths are still being probed after a failure, so the faulty end is not yet known. Each has
    /// the start of its survey.
    pub(super) examined: BTreeMap<ServerId, Millis>,
    /// Since when a primary on one server of each pair has been waiting for a member on the other.
    pub(super) waiting: BTreeMap<Pair, Millis>,
}

impl Picture {
    /// Whether every path is presumed to work.
    pub(crate) fn is_clear(&self) -> bool {
        self.faults.is_empty()
    }

    pub(crate) fn is_isolated(&self, server: ServerId) -> bool {
        self.isolated.contains_key(&server)
    }

    /// The faults that keep two servers from working together. A primary and a member each dial the other.
    fn between(&self, a: ServerId, b: ServerId) -> impl Iterator<Item = &Fault> {
        let faults = [
            self.faults.get(&(a, b)),
            self.faults.get(&(b, a)),
            self.isolated.get(&a),
            self.isolated.get(&b),
        ];
        faults.into_iter().flatten().filter(move |_| a != b)
    }

    /// Whether one of the two servers can be the primary of a replica on the other.
    pub(crate) fn works(&self, a: ServerId, b: ServerId) -> bool {
        self.between(a, b).next().is_none()
    }

    /// Since when the two servers have been unable to work together.
    pub(crate) fn broken_since(&self, a: ServerId, b: ServerId) -> Option<Millis> {
        self.between(a, b).map(|fault| fault.since).min()
    }

    /// Whether the evidence suffices to change a replica set that has both servers. That takes a second failure or a
    /// waiting primary, and an answer to the question of whether either server is to blame.
    pub(crate) fn is_cut(&self, a: ServerId, b: ServerId) -> bool {
        let Some(broken_since) = self.broken_since(a, b) else { return false };
        let is_waiting = self.waiting.contains_key(&pair(a, b));
        let is_blamed = self.is_isolated(a) || self.is_isolated(b);
        // Only the surveys that this fault has caused count. Under packet loss, other paths keep starting new ones.
        let mut surveys = [a, b].into_iter().filter_map(|end| self.examined.get(&end));
        let is_open = surveys.any(|&began| began < broken_since + SURVEY_TIMEOUT);
        self.between(a, b).any(|fault| fault.is_lasting || is_waiting) && (is_blamed || !is_open)
    }

    /// Since when a primary on one of the servers has been waiting for the other without a break.
    pub(crate) fn waiting_since(&self, a: ServerId, b: ServerId) -> Option<Millis> {
        self.waiting.get(&pair(a, b)).copied()
    }

    /// The ends of the faults for which no single server is to blame. Each may be on another side of a partition.
    pub(crate) fn divided(&self) -> BTreeSet<ServerId> {
        let is_unexplained =
            |&&(from, to): &&Pair| !self.is_isolated(from) && !self.is_isolated(to);
        self.faults.keys().filter(is_unexplained).flat_map(|&(from, to)| [from, to]).collect()
    }

    /// Every replica set that a fault affects has a replica on one of these servers.
    pub(crate) fn affected(&self) -> BTreeSet<ServerId> {
        let mut servers = self.divided();
        servers.extend(self.isolated.keys());
        servers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_survey_does_not_reopen_the_decision_about_a_broken_path() {
        let [a, b] = [1, 2].map(ServerId);
        let fault = Fault {
            kind: PathFault::NoConnection,
            port: 0,
            since: 0,
            is_lasting: true,
            is_lossy: true,
        };
        let mut picture = Picture { faults: [((a, b), fault)].into(), ..Picture::default() };
        picture.examined.insert(b, 1_000);
        assert!(!picture.is_cut(a, b));
        picture.examined.insert(b, 1_000 + SURVEY_TIMEOUT);
        assert!(picture.is_cut(a, b));
    }
}
