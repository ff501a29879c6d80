#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds replicas and fragments that share a region, zone or rack although the cluster has enough of these to part
//! them. It reports the losses that such data would not survive.

use tidewater_proto::{
    erasure::Base,
    ids::{ServerId, VolumeId},
    units::counted,
};

use super::shares_host;
use crate::{
    schedule::placement::Needs,
    state::{
        ClusterState,
        domains::{path, shared_domains},
        migration::Home,
        rows::{ServerRow, Topology},
    },
};

const LEVELS: [&str; 3] = ["region", "zone", "rack"];

/// The numbers of regions, zones and racks. Servers that are down count, and draining ones do not.
#[derive(Clone, Copy)]
pub(super) struct Domains([usize; 3]);

impl Domains {
    pub(super) fn of(state: &ClusterState) -> Self {
        Self([1, 2, 3].map(|n| {
            let mut seen: Vec<[&str; 3]> = Vec::new();
            for row in state.servers.values().filter(|row| !row.draining) {
                let own = path(&row.topology);
                if seen.iter().all(|other| other[..n] != own[..n]) {
                    seen.push(own);
                }
            }
            seen.len().max(1)
        }))
    }

    pub(super) fn is_single(self) -> bool {
        self.0 == [1; 3]
    }

    /// For each level, whether the domain of `at` holds more of a set than an even spread would give it.
    fn crowded(self, at: &Topology, peers: &[&Topology]) -> [bool; 3] {
        let shared = shared_domains(at, peers);
        [0, 1, 2].map(|level| shared[level] >= (peers.len() + 1).div_ceil(self.0[level]))
    }

    pub(super) fn is_crowded(self, at: &Topology, peers: &[&Topology]) -> bool {
        self.crowded(at, peers).contains(&true)
    }
}

/// The locations of a set's servers other than `own`.
pub(super) fn others<'a>(
    state: &'a ClusterState,
    set: &[ServerId],
    own: ServerId,
) -> Vec<&'a Topology> {
    let rows = set.iter().filter(|&&id| id != own).filter_map(|id| state.servers.get(id));
    rows.map(|row| &row.topology).collect()
}

/// A failure domain, as the prefix of a path.
type Domain<'a> = ([&'a str; 3], usize);

fn describe((path, level): Domain<'_>) -> String {
    let labels: Vec<_> = path[..=level].iter().copied().filter(|label| !label.is_empty()).collect();
    match (path[level], labels.join("/")) {
        ("", within) if within.is_empty() => format!("the servers without a {}", LEVELS[level]),
        ("", within) => format!("the servers without a {} in {within}", LEVELS[level]),
        (_, name) => format!("{} {name}", LEVELS[level]),
    }
}

struct Survey<'a> {
    state: &'a ClusterState,
    domains: Domains,
    own_host: bool,
}

impl<'a> Survey<'a> {
    /// The widest failure domain whose loss would leave fewer than `needed` servers of `set`, and how many it would
    /// leave. A domain counts only if a move that the pin `home` allows could take a replica out of it.
    fn fatal_loss(
        &self,
        set: &[ServerId],
        needed: usize,
        home: Option<&Home>,
    ) -> Option<(Domain<'a>, usize)> {
        let state = self.state;
        let losses = set.iter().filter_map(|id| state.servers.get(id)).filter_map(|row| {
            let peers = others(state, set, row.id);
            let shared = shared_domains(&row.topology, &peers);
            let crowded = self.domains.crowded(&row.topology, &peers);
            let left = |level: usize| peers.len() - shared[level];
            let helps = |to: &ServerRow, level: usize| {
                let there = shared_domains(&to.topology, &peers);
                there < shared
                    && there[level] < shared[level]
                    && !(to.draining || set.contains(&to.id))
                    && !(self.own_host && shares_host(&to.topology, &peers))
                    && home.is_none_or(|home| home.includes(to))
            };
            let level = (0..LEVELS.len()).find(|&level| {
                crowded[level]
                    && left(level) < needed
                    && state.servers.values().any(|to| helps(to, level))
            })?;
            let mut name = path(&row.topology);
            name[level + 1..].fill("");
            Some(((name, level), left(level)))
        });
        losses.min_by_key(|&((_, level), _)| level)
    }

    /// For each fatal domain, the number of the volume's segments that it would block, and that it would destroy.
    fn volume(&self, volume: VolumeId) -> Vec<(Domain<'a>, [usize; 2])> {
        // A partial pin names no servers, and only keeps the replicas from moving.
        let home = self.state.migrations.home(volume).filter(|home| **home != Home::Anywhere);
        let mut found: Vec<(Domain<'a>, [usize; 2])> = Vec::new();
        for record in self.state.segments_of(volume, 0) {
            let members: Vec<_> = record.members.iter().map(|member| member.server).collect();
            let of_replicas = self.fatal_loss(&members, record.floor.into(), home);
            let mut bases = record.coding.bases.iter().filter(|base| base.is_built());
            let of_fragments = bases
                .find_map(|base| self.fatal_loss(&servers_of(base), base.scheme.data.into(), None));
            let of_fragments = of_fragments.map(|(domain, _)| (domain, 0));
            let is_other = |(domain, _): &_| of_fragments.is_none_or(|(own, _)| own != *domain);
            for (domain, left) in of_replicas.filter(is_other).into_iter().chain(of_fragments) {
                let at =
                    found.iter().position(|(known, _)| *known == domain).unwrap_or_else(|| {
                        found.push((domain, [0; 2]));
                        found.len() - 1
                    });
                found[at].1[usize::from(left == 0)] += 1;
            }
        }
        found
    }
}

pub(super) fn servers_of(base: &Base) -> Vec<ServerId> {
    base.fragments.iter().map(|fragment| fragment.server).collect()
}

/// A volume name and a message for each domain whose loss the volume would survive if it were spread better.
pub(crate) fn findings(state: &ClusterState) -> Vec<(String, String)> {
    let survey = Survey { state, domains: Domains::of(state), own_host: Needs::of(state).own_host };
    let mut found = Vec::new();
    for (name, &id) in state.index.names.iter().filter(|_| !survey.domains.is_single()) {
        for (domain, counts) in survey.volume(id) {
            let effects = ["block I/O to", "lose data of"].into_iter().zip(counts);
            let effects: Vec<_> = effects
                .filter(|&(_, count)| count > 0)
                .map(|(effect, count)| format!("{effect} {}", counted(count, "segment")))
                .collect();
            let remedy = if state.migrations.homes.get(&id) == Some(&Home::Anywhere) {
                format!("run `tidewater volume unpin {name}` to let the data spread")
            } else {
                format!("the data spreads when another {} is up and has room", LEVELS[domain.1])
            };
            let domain = describe(domain);
            let effects = effects.join(" and ");
            found.push((name.clone(), format!("the loss of {domain} would {effects}; {remedy}")));
        }
    }
    found
}
