//! One simulated cluster: equal servers, striped volumes, and the planner's running migrations.

use std::collections::BTreeMap;

use rand::{SeedableRng, rngs::StdRng, seq::index};

use super::workload::Rates;
use crate::{
    affinity::{Affinity, HeatScale},
    balancer::{
        Arrival, Cluster, Cost, Freedom, Load, Members, Proposal, Reader, RoundLimits,
        SAME_HOST_MICROS, Segment, Server, Timeline, Volume, defaults, follow, plan,
    },
    planner::UTILISATION_MAX,
};

/// The shares of a volume's load that its hottest segments take. The rest is even over all servers.
pub(super) const HOT_SHARES: [f32; 6] = [0.30, 0.10, 0.06, 0.05, 0.05, 0.04];
pub(super) const REPLICAS: usize = 3;
const SEGMENT_BYTES: u64 = 1 << 30;
/// The time that the fast loop needs to measure an overload and hand over primaries.
const REACTION_SECONDS: f64 = 20.0;
/// The round-trip times in microseconds from a program to the server on its host, and to the others.
const ROUND_TRIPS: [u32; 2] = [SAME_HOST_MICROS, 1_000];
pub(super) const DAY_SECONDS: f64 = 86_400.0;

/// The load and activity that a simulated cluster has recorded.
#[derive(Clone, Default)]
pub(super) struct Record {
    /// Each server's request rate, and the seconds for which it lasted.
    loads: Vec<(f32, f32)>,
    pub(super) handovers: usize,
    pub(super) migrations: usize,
    pub(super) bytes: u64,
}

impl Record {
    pub(super) fn add(&mut self, loads: impl IntoIterator<Item = f32>, seconds: f32) {
        self.loads.extend(loads.into_iter().map(|load| (load, seconds)));
    }

    fn seconds(&self, counts: impl Fn(f32) -> bool) -> f64 {
        let counted = self.loads.iter().filter(|(load, _)| counts(*load));
        counted.fold(0.0, |sum, &(_, seconds)| sum + f64::from(seconds))
    }

    /// Returns the share of server time with a load above `limit`.
    pub(super) fn share_above(&self, limit: f32) -> f64 {
        self.seconds(|load| load > limit) / self.seconds(|_| true)
    }

    /// Returns the load that servers reach for `share` of the time in which they are not idle.
    pub(super) fn load_reached(&mut self, share: f64) -> f32 {
        self.loads.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.total_cmp(&b.1)));
        let mut seconds = share * self.seconds(|load| load > 0.0);
        let reached = self.loads.iter().find(|&&(_, lasted)| {
            seconds -= f64::from(lasted);
            seconds <= 0.0
        });
        reached.map_or(0.0, |&(load, _)| load)
    }
}

/// A running migration. The cluster already lists its targets.
#[derive(Clone)]
struct Migration {
    volume: usize,
    /// Each segment with its former members, which store writes until probation ends.
    sources: Vec<(usize, Members)>,
    /// The servers that gain or lose a replica.
    servers: Vec<u32>,
    /// When the copy is complete and reads switch to the targets.
    switch: f64,
    end: f64,
}

/// A cluster and its clock. Times are in seconds.
#[derive(Clone)]
pub(super) struct Fleet {
    cluster: Cluster,
    round_seconds: f64,
    /// The load above which a server is overloaded.
    pub(super) limit: f32,
    now: f64,
    next_reaction: f64,
    running: Vec<Migration>,
    /// When each volume's cooldown ends.
    cooldown_ends: Vec<f64>,
    /// The start and the bytes of the last day's migrations.
    spent: Vec<(f64, u64)>,
    /// Whether the planning loop brings volumes near to their programs.
    follows: bool,
    /// By volume, segment and server: the time until which a segment may not return to the server that it was moved off.
    relieved: BTreeMap<(usize, u32, u32), f64>,
    pub(super) record: Record,
}

impl Fleet {
    /// Places each hot segment on servers that `seed` chooses.
    pub(super) fn new(servers: usize, volumes: usize, round_seconds: f64, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = || {
            let mut draw = || index::sample(&mut random, servers, REPLICAS).into_vec();
            let hot = HOT_SHARES.map(|share| (draw(), share, false));
            // One segment per server stands for all the cold segments that it leads at first. Only proximity moves it.
            let cold = (0..servers).map(|first| {
                let members = (first..first + REPLICAS).map(|server| server % servers).collect();
                (members, cold_share(servers), true)
            });
            let segments = (0..).zip(hot.into_iter().chain(cold));
            let segments = segments.map(|(index, (members, share, fixed))| Segment {
                index,
                members: members.into_iter().map(|server| server as u32).collect(),
                bytes: SEGMENT_BYTES,
                reads: share,
                writes: share,
                fixed,
            });
            Volume { segments: segments.collect(), ..Volume::default() }
        };
        let server =
            |host| Server { host, free_bytes: 1 << 50, accepting: true, ..Server::default() };
        let cluster = Cluster {
            servers: (0..servers as u32).map(server).collect(),
            volumes: (0..volumes).map(|_| volume()).collect(),
        };
        Self {
            cluster,
            round_seconds,
            limit: f32::INFINITY,
            now: 0.0,
            next_reaction: REACTION_SECONDS,
            running: Vec::new(),
            cooldown_ends: vec![0.0; volumes],
            spent: Vec::new(),
            follows: false,
            relieved: BTreeMap::new(),
            record: Record::default(),
        }
    }

    /// Puts the programs on the servers' hosts in turn, and lets their volumes follow them.
    pub(super) fn with_proximity(mut self) -> Self {
        let servers = self.cluster.servers.len();
        for (index, volume) in self.cluster.volumes.iter_mut().enumerate() {
            let distance = |server| ROUND_TRIPS[usize::from(server != index % servers)];
            volume.distances = (0..servers).map(distance).collect();
        }
        for server in &mut self.cluster.servers {
            server.spare_bytes = server.free_bytes;
        }
        Self { follows: true, ..self }
    }

    /// Sizes the servers so that the planner, too, counts a load above `limit` as an overload.
    pub(super) fn set_limit(&mut self, limit: f32) {
        self.limit = limit;
        let request = UTILISATION_MAX as f32 / limit;
        for server in &mut self.cluster.servers {
            server.cost = Cost { read: request, write: request, byte: 0.0 };
        }
    }

    /// Carries each volume's `rates` for `seconds`, with the fast loop running if `reacts`.
    pub(super) fn serve(&mut self, rates: &[Rates], seconds: f64, reacts: bool) {
        let end = self.now + seconds;
        // The fast loop sees only a load that the servers have already carried.
        if reacts && self.next_reaction <= end {
            self.advance(rates, self.next_reaction);
            self.react(rates);
            self.next_reaction = end + REACTION_SECONDS;
        }
        self.advance(rates, end);
    }

    fn advance(&mut self, rates: &[Rates], until: f64) {
        while self.now < until {
            let events = self.running.iter().flat_map(|running| [running.switch, running.end]);
            let next = events.filter(|&time| time > self.now).fold(until, f64::min);
            let seconds = (next - self.now) as f32;
            self.record.add(self.loads(rates), seconds);
            self.now = next;
            self.running.retain(|running| running.end > next);
        }
    }

    /// Returns each server's load. Reads load the primary, and writes load every replica.
    fn loads(&self, rates: &[Rates]) -> Vec<f32> {
        let servers = self.cluster.servers.len();
        let total: f32 = rates.iter().map(|[reads, writes]| reads + REPLICAS as f32 * writes).sum();
        let mut loads = vec![total * cold_share(servers); servers];
        for (volume, [reads, writes]) in self.cluster.volumes.iter().zip(rates) {
            for segment in &volume.segments[..HOT_SHARES.len()] {
                loads[segment.members[0] as usize] += reads * segment.reads;
                for &member in segment.members.iter() {
                    loads[member as usize] += writes * segment.writes;
                }
            }
            let cold = volume.segments[HOT_SHARES.len()..].iter().enumerate();
            for (first, segment) in cold.filter(|(first, s)| s.members[0] as usize != *first) {
                loads[first] -= reads * segment.reads;
                loads[segment.members[0] as usize] += reads * segment.reads;
            }
        }
        for running in &self.running {
            let [reads, writes] = rates[running.volume];
            for (segment, source) in &running.sources {
                let segment = &self.cluster.volumes[running.volume].segments[*segment];
                for &leaving in source.iter().filter(|server| !segment.members.contains(server)) {
                    loads[leaving as usize] += writes * segment.writes;
                }
                if self.now < running.switch {
                    loads[source[0] as usize] += reads * segment.reads;
                    loads[segment.members[0] as usize] -= reads * segment.reads;
                }
            }
        }
        loads
    }

    /// Runs the fast loop, which only hands over primaries.
    fn react(&mut self, rates: &[Rates]) {
        if self.loads(rates).iter().all(|&load| load <= self.limit) {
            return;
        }
        let timeline = Timeline::reactive(self.round_seconds);
        let loads: Vec<_> = rates.iter().map(|&[r, w]| timeline.steady(r, w)).collect();
        self.decide(&timeline, &loads, 0);
    }

    /// Runs one round of the planning loop.
    pub(super) fn plan(&mut self, timeline: &Timeline, loads: &[Load]) {
        self.decide(timeline, loads, defaults::MIGRATIONS.saturating_sub(self.running.len()));
    }

    fn decide(&mut self, timeline: &Timeline, loads: &[Load], migrations: usize) {
        self.describe(loads);
        // Relief may hand over a cold segment that proximity has moved, but never copies one.
        self.open_cold(|first, members, _| migrations == 0 && members[0] != first);
        self.spent.retain(|&(time, _)| time > self.now - DAY_SECONDS);
        let spent = self.spent.iter().map(|&(_, bytes)| bytes).sum();
        let policy = RoundLimits {
            bytes_per_second: defaults::COPY_BYTES_PER_SECOND,
            probation_seconds: self.probation_seconds(),
            budget_bytes: defaults::BUDGET_BYTES.saturating_sub(spent),
            migrations,
            handovers: defaults::HANDOVERS,
        };
        let mut proposals = plan(&self.cluster, timeline, &policy).proposals;
        if self.follows {
            self.record_reliefs(&proposals);
            // Programs never move here, so the fast loop does not follow them.
            if timeline.period().is_some() {
                // A segment with a member on the program's host needs no copy.
                self.open_cold(|_, members, distances| {
                    members.iter().any(|&server| distances[server as usize] == SAME_HOST_MICROS)
                });
                proposals.extend(self.approaches(timeline, &policy, &proposals));
            }
        }
        for proposal in proposals {
            self.start(&proposal);
        }
    }

    /// Lets the planner move the cold segments that `is_open` selects by their first primary, their members and the
    /// program's distances.
    fn open_cold(&mut self, is_open: impl Fn(u32, &Members, &[u32]) -> bool) {
        for volume in &mut self.cluster.volumes {
            for (first, segment) in (0..).zip(&mut volume.segments[HOT_SHARES.len()..]) {
                segment.fixed = !is_open(first, &segment.members, &volume.distances);
            }
        }
    }

    fn record_reliefs(&mut self, reliefs: &[Proposal]) {
        let end = self.now + defaults::COOLDOWN_STEPS as f64 * self.round_seconds;
        self.relieved.retain(|_, end| *end > self.now);
        for Proposal { volume, moves, sources, .. } in reliefs {
            for change in moves {
                let key = |&server: &usize| ((*volume, change.segment as u32, server as u32), end);
                self.relieved.extend(sources.iter().map(key));
            }
        }
    }

    fn approaches(
        &self,
        timeline: &Timeline,
        policy: &RoundLimits,
        reliefs: &[Proposal],
    ) -> Vec<Proposal> {
        let reader = |(volume, own): (usize, &Volume)| {
            let relieved = self.relieved.range((volume, 0, 0)..(volume + 1, 0, 0));
            Reader {
                volume,
                arrival: Arrival::Holder,
                distances: own.distances.clone(),
                other: None,
                is_settled: true,
                holds_lock: true,
                relieved: relieved.map(|(&(_, segment, server), _)| (segment, server)).collect(),
            }
        };
        let readers: Vec<_> = self.cluster.volumes.iter().enumerate().map(reader).collect();
        let policy = policy.for_proximity(defaults::BUDGET_BYTES);
        let followed = follow(&self.cluster, timeline, &policy, &readers, reliefs);
        followed.approaches.into_iter().map(|approach| approach.proposal).collect()
    }

    fn probation_seconds(&self) -> f64 {
        defaults::PROBATION_STEPS as f64 * self.round_seconds
    }

    /// Brings the planner's input up to date.
    fn describe(&mut self, loads: &[Load]) {
        let peaks: Vec<_> = loads.iter().map(|load| load.demand.peak()).collect();
        let scale = HeatScale::new(peaks.clone());
        for (index, volume) in self.cluster.volumes.iter_mut().enumerate() {
            volume.load.clone_from(&loads[index]);
            let heat = scale.heat(peaks[index]);
            volume.affinity =
                Affinity { heat, fit: 1.0, persistence: 1.0, locality: 1.0, resources: 0.0 };
            let is_cooling = self.now < self.cooldown_ends[index];
            volume.freedom = if is_cooling { Freedom::Cooling } else { Freedom::Free };
            for segment in &mut volume.segments[..HOT_SHARES.len()] {
                segment.fixed = false;
            }
        }
        for server in &mut self.cluster.servers {
            server.migrations = 0;
        }
        for running in &self.running {
            let volume = &mut self.cluster.volumes[running.volume];
            volume.freedom = Freedom::Migrating;
            for &(segment, _) in &running.sources {
                volume.segments[segment].fixed = true;
            }
            for &server in &running.servers {
                self.cluster.servers[server as usize].migrations += 1;
            }
        }
    }

    fn start(&mut self, proposal: &Proposal) {
        let Proposal { volume, bytes, .. } = *proposal;
        let mut sources = Vec::new();
        let mut servers = Vec::new();
        for change in &proposal.moves {
            let members = &mut self.cluster.volumes[volume].segments[change.segment].members;
            let source = std::mem::replace(members, change.target);
            let both = source.iter().chain(members.iter());
            servers.extend(both.filter(|s| source.contains(s) != members.contains(s)));
            sources.push((change.segment, source));
        }
        if bytes == 0 {
            self.record.handovers += sources.len();
            return;
        }
        servers.sort_unstable();
        servers.dedup();
        let switch = self.now + bytes as f64 / defaults::COPY_BYTES_PER_SECOND;
        let end = switch + self.probation_seconds();
        self.running.push(Migration { volume, sources, servers, switch, end });
        self.cooldown_ends[volume] = end + defaults::COOLDOWN_STEPS as f64 * self.round_seconds;
        self.spent.push((self.now, bytes));
        self.record.migrations += 1;
        self.record.bytes += bytes;
    }
}

/// Returns the share of a volume's load in the cold segments that one server leads.
fn cold_share(servers: usize) -> f32 {
    (1.0 - HOT_SHARES.iter().sum::<f32>()) / servers as f32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        balancer::Move,
        planner::{Explanation, Reason},
    };

    /// One volume whose hot segments are all on servers 0, 1 and 2.
    fn packed() -> Fleet {
        let mut fleet = Fleet::new(8, 1, 300.0, 1);
        for segment in &mut fleet.cluster.volumes[0].segments[..HOT_SHARES.len()] {
            segment.members = (0..3).collect();
        }
        fleet
    }

    fn loads(fleet: &Fleet, rates: Rates) -> Vec<u32> {
        fleet.loads(&[rates])[..5].iter().map(|load| load.round() as u32).collect()
    }

    #[test]
    fn reads_load_the_primary_and_writes_every_replica() {
        assert_eq!(loads(&packed(), [100.0, 0.0]), [65, 5, 5, 5, 5]);
        assert_eq!(loads(&packed(), [0.0, 100.0]), [75, 75, 75, 15, 15]);
    }

    #[test]
    fn proximity_also_brings_the_cold_segments_of_a_member_to_the_programs_host() {
        let mut fleet = packed().with_proximity();
        fleet.set_limit(1_000.0);
        let timeline = Timeline::predictive(300.0, None, []);
        fleet.plan(&timeline, &[timeline.steady(0.0, 100.0)]);
        assert_eq!((fleet.record.handovers, fleet.record.bytes), (2, 0));
        assert_eq!(loads(&fleet, [100.0, 0.0]), [75, 5, 5, 5, 5]);
    }

    #[test]
    fn copy_moves_reads_at_the_switch_and_writes_after_probation() {
        let mut fleet = packed();
        fleet.start(&Proposal {
            volume: 0,
            moves: vec![Move { segment: 0, target: [3, 1, 2].into_iter().collect() }],
            bytes: SEGMENT_BYTES,
            sources: vec![0],
            targets: vec![3],
            reason: Reason::Reactive,
            explanation: Explanation::default(),
        });
        let mut after = |seconds| {
            fleet.serve(&[[0.0; 2]], seconds, false);
            [[100.0, 0.0], [0.0, 100.0]].map(|rates| loads(&fleet, rates))
        };
        assert_eq!(after(20.0), [[65, 5, 5, 5, 5], [75, 75, 75, 45, 15]]);
        assert_eq!(after(600.0), [[35, 5, 5, 35, 5], [75, 75, 75, 45, 15]]);
        assert_eq!(after(1.0), [[35, 5, 5, 35, 5], [45, 75, 75, 45, 15]]);
        fleet.describe(&[Load::default()]);
        assert_eq!(fleet.cluster.volumes[0].freedom, Freedom::Cooling);
    }

    #[test]
    fn fast_loop_relieves_a_server_after_its_reaction_time() {
        for step_seconds in [1_u16, 20, 100] {
            let mut fleet = packed();
            fleet.set_limit(50.0);
            for _ in 0..100 / step_seconds {
                fleet.serve(&[[100.0, 0.0]], step_seconds.into(), true);
            }
            let overloaded = fleet.record.seconds(|load| load > 50.0);
            assert!((overloaded - REACTION_SECONDS).abs() < 1e-3, "{overloaded}");
            assert!(fleet.record.handovers > 0 && fleet.record.bytes == 0);
        }
    }
}
