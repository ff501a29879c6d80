//! Brings the segments that a program uses near to its host, by handovers and, where they pay, by copies.
//!
//! A server takes such load only while its overload cost stays zero. Relief starts from twice that load, so neither
//! reverses the other.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use super::{
    Cluster, Freedom, Members, Move, Proposal, RoundLimits, Segment, Timeline,
    copy::{FAILURES_MAX, MANY_REPLICAS, restriction},
    defaults,
    destination::{ALTERNATIVES_MAX, Purpose, obstacle},
    draft::{Draft, Key, transfers},
    handover::led_by,
    overload::{Basis, Overload},
    propose,
    table::{Table, Weights},
};
use crate::planner::{CandidateVerdict, Destination, Hold, Obstacle, Reason};

/// The round-trip time that stands for a server on the program's own host. Every other server is farther.
pub const SAME_HOST_MICROS: u32 = 50;
/// A volume's moves must bring this many requests per second nearer, and this share of its requests.
const REQUESTS_MIN: f32 = 1.0;
const SHARE_MIN: f32 = 0.05;
/// A segment with fewer requests per second is idle.
const BUSY_REQUESTS: f32 = 0.01;
/// Idle segments are handed over only while a round has fewer handovers than this, and than half of its limit. The rest
/// of the limit is left for busy segments.
const IDLE_HANDOVERS_MAX: usize = 64;
/// The least weight of a segment in a mean distance, so that idle segments have a mean too.
const WEIGHT_MIN: f64 = 1e-9;

/// Whether a round trip of `micros` is clearly shorter than one of `other`. The margin absorbs errors of measurement.
pub fn is_nearer(micros: u32, other: u32) -> bool {
    micros.max(1) <= other / 2
}

/// Whether it is worth bringing `requests` per second nearer, of a volume that has `all_requests`.
pub fn is_noticeable(requests: f32, all_requests: f32) -> bool {
    requests >= REQUESTS_MIN.max(SHARE_MIN * all_requests)
}

/// The relation between a program and a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Arrival {
    /// The program runs on the host, or last ran there.
    Holder,
    /// A migration of the program to the host has been announced.
    Announced,
    /// The program's standby runs on the host.
    Standby,
}

/// A volume's only reading host, present or expected.
#[derive(Clone, Debug)]
pub struct Reader {
    /// The volume's index.
    pub volume: usize,
    /// Whether the program is on this host already, or expected there.
    pub arrival: Arrival,
    /// The round-trip time to each server, in microseconds.
    pub distances: Arc<[u32]>,
    /// The round-trip times from the volume's other host, if any. A copy never replaces the replica near that host.
    pub other: Option<Arc<[u32]>>,
    /// Whether the program is expected to stay for long enough to justify a copy.
    pub is_settled: bool,
    /// Whether the program holds the volume's exclusive lock. Its writes then count for handovers, and a member on its
    /// own host also takes over idle segments.
    pub holds_lock: bool,
    /// Pairs of segment index and server. The server was recently relieved of the segment, and does not get it back.
    pub relieved: BTreeSet<(u32, u32)>,
}

/// A proposal that reduces a reader's round-trip time.
#[derive(Clone, Debug, PartialEq)]
pub struct Approach {
    /// The moves.
    pub proposal: Proposal,
    /// The reader's index.
    pub reader: usize,
    /// The mean round-trip time of the affected requests before and after, in seconds.
    pub distances: [f64; 2],
}

/// The proposals of one planning round, and the volumes that stay far from their readers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Followed {
    /// The proposals to start in this round.
    pub approaches: Vec<Approach>,
    /// The volumes that a copy would bring nearer, with the reason why there is none.
    pub held: Vec<(usize, Hold)>,
}

/// Plans one round for `readers`, highest affinity score first. Skips the volumes and servers of `earlier`, and
/// counts those proposals against the policy.
pub fn follow(
    cluster: &Cluster,
    timeline: &Timeline,
    policy: &RoundLimits,
    readers: &[Reader],
    earlier: &[Proposal],
) -> Followed {
    let mut policy = policy.clone();
    for proposal in earlier {
        policy.budget_bytes = policy.budget_bytes.saturating_sub(proposal.bytes);
        policy.migrations = policy.migrations.saturating_sub((proposal.bytes > 0).into());
        policy.handovers = policy.handovers.saturating_sub(proposal.moves.len());
    }
    let is_free = |&index: &usize| {
        let volume = readers[index].volume;
        let freedom = cluster.volumes[volume].freedom;
        !matches!(freedom, Freedom::Pinned | Freedom::Vetoed | Freedom::Pending)
            && earlier.iter().all(|proposal| proposal.volume != volume)
    };
    let mut order: Vec<_> = (0..readers.len()).filter(is_free).collect();
    if order.is_empty() {
        return Followed::default();
    }
    let score = |&index: &usize| cluster.volumes[readers[index].volume].affinity.score();
    order.sort_by(|a, b| score(b).total_cmp(&score(a)));

    let involved = earlier.iter().flat_map(|p| p.sources.iter().chain(&p.targets));
    let mut round = Round::new(cluster, timeline, &policy);
    round.involved.extend(involved);
    // A volume gets one proposal per round, so a copy is judged by the placement that handovers have left.
    let mut served = std::collections::BTreeMap::new();
    for action in [Round::hand_over, Round::copy] {
        for &index in &order {
            let reader = &readers[index];
            let first = round.draft.journal.len();
            if !served.contains_key(&reader.volume) {
                action(&mut round, reader);
                served
                    .extend((round.draft.journal.len() > first).then_some((reader.volume, index)));
            }
        }
    }
    let approach = |proposal: Proposal| {
        let index = served[&proposal.volume];
        round.approach(proposal, index, &readers[index])
    };
    let approaches = propose::proposals(&round.draft).into_iter().map(approach).collect();
    let held = round.draft.held.iter().filter(|(volume, _)| !served.contains_key(volume));
    Followed { approaches, held: held.map(|(&volume, &hold)| (volume, hold)).collect() }
}

/// Plans an operator's request to bring all segments of a volume near to `reader`, whether or not that pays.
///
/// # Errors
///
/// Returns the obstacle if no segment can move.
pub fn follow_now(
    cluster: &Cluster,
    timeline: &Timeline,
    policy: &RoundLimits,
    reader: &Reader,
) -> Result<Vec<Move>, Obstacle> {
    let mut round = Round { is_requested: true, ..Round::new(cluster, timeline, policy) };
    // A copy makes the new replica the primary, so no segment changes twice.
    round.copy(reader);
    round.hand_over(reader);
    let journal = &round.draft.journal;
    if journal.is_empty() {
        return Err(round.obstacle(reader));
    }
    Ok(journal
        .iter()
        .map(|change| Move { segment: change.key.segment(), target: change.to })
        .collect())
}

impl RoundLimits {
    /// Keeps half of the migrations, and a quarter of the daily byte budget, for the relief of overload.
    #[must_use]
    pub fn for_proximity(&self, budget_bytes_per_day: u64) -> Self {
        Self {
            budget_bytes: self.budget_bytes.saturating_sub(budget_bytes_per_day / 4),
            migrations: self.migrations.saturating_sub(defaults::MIGRATIONS / 2),
            ..*self
        }
    }
}

impl Reader {
    fn distance(&self, server: u32) -> u32 {
        self.distances[server as usize]
    }

    fn nearest(&self, members: &[u32]) -> u32 {
        members.iter().map(|&server| self.distance(server)).min().unwrap_or(0)
    }

    /// Whether `server` should be the primary of each of its segments, whatever their load.
    fn claims(&self, server: u32) -> bool {
        self.holds_lock && self.distance(server) <= SAME_HOST_MICROS
    }
}

struct Round<'a> {
    draft: Draft<'a>,
    /// The servers whose load the earlier proposals change.
    involved: BTreeSet<usize>,
    /// An operator has asked for the moves, so they need not pay, and include idle segments.
    is_requested: bool,
    /// The first nearer server that was ruled out for a segment which then stayed.
    refusal: Option<(u32, CandidateVerdict)>,
}

impl<'a> Round<'a> {
    fn new(cluster: &'a Cluster, timeline: &'a Timeline, policy: &'a RoundLimits) -> Self {
        let mut draft = Draft::new(Table::new(cluster, timeline), policy);
        for (free, server) in draft.free_bytes.iter_mut().zip(&cluster.servers) {
            *free = server.spare_bytes.min(server.free_bytes).into();
        }
        Self { draft, involved: BTreeSet::new(), is_requested: false, refusal: None }
    }

    /// Why the round has moved nothing for its only reader.
    fn obstacle(&self, reader: &Reader) -> Obstacle {
        let servers = &self.draft.cluster().servers;
        let named = |(server, verdict): (u32, CandidateVerdict)| {
            Obstacle::Server(servers[server as usize].name.clone(), verdict)
        };
        if let Some(refusal) = self.refusal {
            return named(refusal);
        }
        if let Some(&hold @ (Hold::Queued | Hold::Budget)) = self.draft.held.get(&reader.volume) {
            return Obstacle::Held(hold);
        }
        // A copy needs a nearer server, and also the members that stay.
        let unavailable = self.busy(reader.volume).into_iter().find_map(|(_, key)| {
            let members = self.draft.members(key);
            let is_near = |&s: &u32| is_nearer(reader.distance(s), reader.distance(members[0]));
            let nearer: Vec<_> = (0..servers.len() as u32).filter(is_near).collect();
            let mut needed = nearer.iter().chain(members.iter()).copied();
            needed.find(|&s| !nearer.is_empty() && !servers[s as usize].accepting)
        });
        unavailable.map_or(Obstacle::Fixed, |s| named((s, CandidateVerdict::Unavailable)))
    }

    /// The volume's mean forecast reads and writes per second, or its present ones if there is no forecast.
    fn rates(&self, volume: usize) -> [f32; 2] {
        let timeline = self.draft.timeline();
        self.draft.table.rates(volume).map(|rates| match timeline.period() {
            Some(_) => crate::mean(rates[1..=timeline.near].iter().copied()),
            None => rates[0],
        })
    }

    /// The rates that can justify a handover.
    fn handover_rates(&self, reader: &Reader) -> [f32; 2] {
        let [reads, writes] = self.rates(reader.volume);
        [reads, if reader.holds_lock { writes } else { 0.0 }]
    }

    /// The rates that can justify a copy. Writes do not, because they would still wait for the distant members.
    fn copy_rates(&self, volume: usize) -> [f32; 2] {
        [self.rates(volume)[0], 0.0]
    }

    /// The time over which a move must pay, in seconds.
    fn horizon(&self) -> f64 {
        self.draft.timeline().near as f64 * self.draft.timeline().step_seconds
    }

    /// The volume's open segments with their parts of `rates`, busiest first.
    fn ranked(&self, volume: usize, rates: [f32; 2]) -> Vec<(f32, Key)> {
        let segments = self.draft.cluster().volumes[volume].segments.iter().enumerate();
        let rated = segments.map(|(i, segment)| (requests(segment, rates), Key::new(volume, i)));
        let mut open: Vec<_> = rated.filter(|&(_, key)| self.draft.is_open(key)).collect();
        open.sort_by(|a, b| b.0.total_cmp(&a.0));
        open
    }

    fn is_busy(&self, requests: f32) -> bool {
        self.is_requested || requests >= BUSY_REQUESTS
    }

    /// The volume's open segments that are being read, with their reads per second, busiest first.
    fn busy(&self, volume: usize) -> Vec<(f32, Key)> {
        let mut busy = self.ranked(volume, self.copy_rates(volume));
        busy.retain(|&(reads, _)| self.is_busy(reads));
        busy
    }

    /// Returns the reason, if any, why the server `to[0]` should not become the segment's primary.
    fn objection(&self, reader: &Reader, key: Key, to: &Members) -> Option<CandidateVerdict> {
        let segment = self.draft.segment(key);
        let servers = &self.draft.cluster().servers;
        let old = &servers[segment.members[0] as usize];
        let new = &servers[to[0] as usize];
        let saved = reader.distance(segment.members[0]).saturating_sub(reader.distance(to[0]));
        // A handover moves no write load, so it may add nothing. The server still needs its reserve.
        let gained = transfers(segment, &segment.members, to).find(|t| t.0 == to[0] as usize);
        let gained = gained.map_or([0.0; 2], |(_, shares)| shares);
        if !new.accepting {
            Some(CandidateVerdict::Unavailable)
        } else if self.involved.contains(&(to[0] as usize)) {
            Some(CandidateVerdict::Migrating)
        } else if new.tier > old.tier && new.latency > old.latency + f64::from(saved) / 1e6 {
            Some(CandidateVerdict::Slower)
        } else if reader.relieved.contains(&(segment.index, to[0])) {
            Some(CandidateVerdict::Relieved)
        } else if !self.draft.table.absorbs(to[0] as usize, key.volume(), gained) {
            Some(CandidateVerdict::NoReserve)
        } else {
            None
        }
    }

    fn hand_over(&mut self, reader: &Reader) {
        if reader.arrival != Arrival::Holder {
            return;
        }
        let first = self.draft.journal.len();
        let rates = self.handover_rates(reader);
        let idle_limit = IDLE_HANDOVERS_MAX.min(self.draft.policy.handovers / 2);
        let mut moved = 0.0;
        let mut is_claimed = false;
        for (requests, key) in self.ranked(reader.volume, rates) {
            if self.draft.handovers >= self.draft.policy.handovers {
                // Later rounds continue with the rest.
                return;
            }
            let is_busy = self.is_busy(requests);
            if !is_busy && (!reader.holds_lock || self.draft.handovers >= idle_limit) {
                break;
            }
            let members = self.draft.members(key);
            let assess = |position: usize| {
                let to = led_by(members, position);
                let is_near = is_nearer(reader.distance(to[0]), reader.distance(members[0]))
                    && (is_busy || reader.claims(to[0]));
                (
                    to,
                    if is_near {
                        self.objection(reader, key, &to)
                    } else {
                        Some(CandidateVerdict::Farther)
                    },
                )
            };
            let mut offers: Vec<_> = (1..members.len()).map(assess).collect();
            offers.sort_by_key(|(to, objection)| (objection.is_some(), reader.distance(to[0])));
            match offers.first() {
                Some(&(to, None)) => {
                    let verdicts = offers.iter().map(|(to, objection)| (to[0], *objection));
                    self.apply(reader, key, to, CandidateVerdict::Primary, verdicts.collect());
                    moved += requests;
                    is_claimed |= reader.claims(to[0]);
                }
                Some((_, Some(CandidateVerdict::Farther))) | None => {}
                Some(&(to, Some(verdict))) => {
                    self.refusal = self.refusal.or(Some((to[0], verdict)));
                }
            }
        }
        if !is_claimed && !self.is_noticeable(moved, rates) {
            self.draft.undo(first);
        }
    }

    fn is_noticeable(&self, requests: f32, [reads, writes]: [f32; 2]) -> bool {
        self.is_requested || is_noticeable(requests, reads + writes)
    }

    fn copy(&mut self, reader: &Reader) {
        let volume = reader.volume;
        let servers = &self.draft.cluster().servers;
        let mut usable: Vec<_> =
            (0..servers.len() as u32).filter(|&s| servers[s as usize].accepting).collect();
        let nearest = reader.nearest(&usable);
        let mut far = self.busy(volume);
        far.retain(|&(_, key)| is_nearer(nearest, reader.nearest(&self.draft.members(key))));
        if self.draft.policy.migrations == 0 || usable.is_empty() || far.is_empty() {
            return;
        }
        if !reader.is_settled {
            return self.draft.hold(volume, Hold::Unsettled);
        }
        usable.sort_by_cached_key(|&server| self.draft.table.peak(server as usize).to_bits());
        self.draft.count_replicas(volume);
        let first = self.draft.journal.len();
        let mut moved = 0.0;
        let mut failures = 0;
        for (reads, key) in far {
            match self.replace(reader, key, reads, &usable) {
                Ok(()) => moved += reads,
                Err(hold) => {
                    self.draft.hold(volume, hold);
                    failures += 1;
                }
            }
            if failures == FAILURES_MAX {
                break;
            }
        }
        // A move with a negligible gain would only put the volume into cooldown.
        if !self.is_noticeable(moved, self.copy_rates(volume))
            && self.draft.journal.len() - first < MANY_REPLICAS
        {
            self.draft.hold(volume, Hold::NoPayback);
            self.draft.undo(first);
        }
    }

    /// Moves one replica of the segment to one of `usable`, which are in the order of their load.
    fn replace(
        &mut self,
        reader: &Reader,
        key: Key,
        reads: f32,
        usable: &[u32],
    ) -> Result<(), Hold> {
        let draft = &self.draft;
        let volume = reader.volume;
        let members = self.draft.members(key);
        let present = reader.nearest(&members);
        let nearest = reader.nearest(usable);
        // The read latency that the copy saves, weighted by the affinity score, must exceed the duration of the copy.
        let cost = draft.segment(key).bytes as f64 / draft.policy.bytes_per_second;
        let weight = f64::from(reads * draft.volume(key).affinity.score() / 100.0) * self.horizon();
        let pays = |&server: &u32| {
            let distance = reader.distance(server);
            is_nearer(distance, present)
                && (self.is_requested || weight * f64::from(present - distance) / 1e6 > cost)
        };
        let mut destinations: Vec<_> = usable.iter().copied().filter(pays).collect();
        destinations.sort_by_key(|&server| {
            (
                is_nearer(nearest, reader.distance(server)),
                draft.replicas_on(volume, server as usize),
            )
        });
        let sources = sources(reader, &members);
        if destinations.is_empty() {
            return Err(Hold::NoPayback);
        }
        let source = *sources.first().ok_or(Hold::NoDestination)?;
        if let Some(hold) = restriction(draft, key, source as usize) {
            return Err(hold);
        }
        let mut verdicts = Vec::new();
        for server in destinations {
            let offer = |&source: &u32| {
                let others = members.iter().copied().filter(|&member| member != source);
                let to: Members = std::iter::once(server).chain(others).collect();
                let objection =
                    obstacle(draft, key, source as usize, server as usize, Purpose::Approach)
                        .or_else(|| {
                            restriction(draft, key, source as usize)
                                .map(|_| CandidateVerdict::Migrating)
                        })
                        .or_else(|| self.objection(reader, key, &to));
                objection.map_or(Ok(to), Err)
            };
            let offers: Vec<_> = sources.iter().map(offer).collect();
            let Some(mut to) = offers.iter().find_map(|offer| offer.ok()) else {
                // The source that came nearest to success explains the failure best.
                let objections = offers.iter().filter_map(|offer| offer.err());
                verdicts.push((
                    server,
                    objections.min_by_key(|v| *v == CandidateVerdict::SharedDomain),
                ));
                continue;
            };
            let leads = reader.arrival != Arrival::Standby;
            if !leads {
                to.rotate_left(1);
            }
            verdicts.insert(0, (server, None));
            self.apply(
                reader,
                key,
                to,
                if leads { CandidateVerdict::Primary } else { CandidateVerdict::Secondary },
                verdicts,
            );
            return Ok(());
        }
        let refusal = verdicts.iter().find_map(|&(server, verdict)| Some((server, verdict?)));
        self.refusal = self.refusal.or(refusal);
        Err(Hold::NoDestination)
    }

    /// Changes the segment's placement. `verdicts` has the chosen server, and then the objection to each other one.
    fn apply(
        &mut self,
        reader: &Reader,
        key: Key,
        to: Members,
        role: CandidateVerdict,
        verdicts: Vec<(u32, Option<CandidateVerdict>)>,
    ) {
        let source = self.draft.members(key)[0] as usize;
        let near = self.draft.timeline().near;
        let occasion = Overload {
            server: source,
            basis: Basis::Forecast,
            steps: 1..near + 1,
            window: Weights::default(),
            utilisation: self.draft.table.peak(source),
            has_begun: false,
        };
        self.draft.apply(key, to, &occasion).reason = Reason::Proximity;
        let entry =
            |(rank, (server, objection)): (usize, (u32, Option<CandidateVerdict>))| Destination {
                server: self.draft.cluster().servers[server as usize].name.clone(),
                utilisation: self.draft.table.peak(server as usize).into(),
                verdict: objection.unwrap_or(if rank == 0 {
                    role
                } else if reader.distance(server) > reader.distance(to[0]) {
                    CandidateVerdict::Farther
                } else {
                    CandidateVerdict::Tied
                }),
            };
        let destinations = verdicts.into_iter().take(1 + ALTERNATIVES_MAX).enumerate().map(entry);
        let destinations = destinations.collect();
        if let Some(change) = self.draft.journal.last_mut() {
            change.destinations = destinations;
        }
    }

    /// Adds the distances to a proposal, and the waiting that it is expected to save.
    fn approach(&self, mut proposal: Proposal, index: usize, reader: &Reader) -> Approach {
        let segments = &self.draft.cluster().volumes[proposal.volume].segments;
        let is_copy = proposal.bytes > 0;
        let rates =
            if is_copy { self.copy_rates(reader.volume) } else { self.handover_rates(reader) };
        let mut sums = [0.0; 2];
        let mut weights = 0.0;
        let mut moved = 0.0;
        for planned in &proposal.moves {
            let segment = &segments[planned.segment];
            let requests = f64::from(requests(segment, rates));
            let weight = requests.max(WEIGHT_MIN);
            // A handover could already use the nearest member, so a copy's gain is measured against that member.
            let serving = if is_copy { segment.members.len() } else { 1 };
            for (sum, members) in sums.iter_mut().zip([segment.members, planned.target]) {
                *sum += weight * f64::from(reader.nearest(&members[..serving])) / 1e6;
            }
            weights += weight;
            moved += requests;
        }
        let distances = sums.map(|sum| sum / weights);
        let saved = (distances[0] - distances[1]) * moved * self.horizon();
        let explanation = &mut proposal.explanation;
        // Promise no gain for a standby, which may never be needed.
        explanation.promised_gain_seconds =
            if reader.arrival == Arrival::Standby { 0.0 } else { saved };
        explanation.destinations_omitted = 0;
        Approach { proposal, reader: index, distances }
    }
}

/// The segment's part of its volume's reads and writes per second.
fn requests(segment: &Segment, [reads, writes]: [f32; 2]) -> f32 {
    reads * segment.reads + writes * segment.writes
}

/// The members that a copy may replace, the one that is farthest from both of the volume's hosts first.
fn sources(reader: &Reader, members: &Members) -> Vec<u32> {
    let other = |server: u32| reader.other.as_ref().map_or(u32::MAX, |all| all[server as usize]);
    let mut sources = members.to_vec();
    if reader.arrival == Arrival::Standby {
        // The running program keeps its primary, and any replica that is nearer to it.
        sources.retain(|&s| s != members[0] && !is_nearer(other(s), other(members[0])));
    }
    sources.sort_by_key(|&s| (Reverse(reader.distance(s).min(other(s))), s == members[0]));
    sources
}
