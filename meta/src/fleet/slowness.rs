//! Detects gray failures: servers that are alive but far slower than their peers. Heartbeats carry data-path
//! latencies, each an edge from an observer to a subject. A self-edge is the server's journal latency.
//!
//! An edge is slow if it reaches both `floor_us` and `factor` times the lower quartile of all edges. Servers
//! with a slow journal are blamed first. Otherwise the server with the most slow edges is blamed, provided
//! that at least half of its edges are slow. If two servers accuse only each other, and no other edge tells them
//! apart, neither is blamed. A server blamed continuously for `after` is marked slow, as long as fewer than half
//! of the live servers would be marked.
//!
//! The mark is cleared after `hold` of fast journal samples, doubled for each relapse within a day. Slow time
//! is deducted twice, so an occasional slow sample costs little, but a server that is slow a third of the
//! time stays marked.
//!
//! A sick disk marks its server without a comparison. Such a server need not be faster than an unmarked one to recover,
//! and its earlier marks count for ten minutes only. A lasting shortage of CPU time has the same effect, unless half of the
//! servers share it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tidewater_proto::{
    ids::ServerId,
    numeric::{Backoff, Rank, percentile},
    rpc::CpuShortage,
};

use crate::{
    fleet::{Millis, Statuses},
    state::{
        ClusterState,
        rows::{ServerRow, Tier},
    },
};

/// A marked server counts as fast below this multiple of the lower-quartile latency.
const WELL_FACTOR: u64 = 3;
/// Milliseconds of recovery progress lost per millisecond of slowness.
const SLOW_COST: u64 = 2;
/// Maximum number of times that `hold` doubles.
const DOUBLINGS_MAX: u32 = 6;

/// How long an earlier mark counts towards doubling `hold`.
const REMEMBERED: Millis = 24 * 60 * 60 * 1_000;

/// The same for a mark that a sick disk causes. Slowness returns with the load, whereas pauses are mostly unrelated.
const REMEMBERED_IF_SICK: Millis = 10 * 60 * 1_000;

/// The recovery progress from which waiting for a server is cheaper than replacing its replicas.
const RECOVERING: Millis = 2_000;

/// Thresholds for marking a server slow and clearing the mark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Minimum ratio of a slow latency to the lower-quartile latency.
    pub(crate) factor: u64,
    /// Latencies below this are never slow.
    pub(crate) floor_us: u64,
    /// How long a server must be slow before it is marked. 0 disables marking.
    pub(crate) after: Millis,
    /// Recovery progress needed to clear a mark: fast time minus twice the slow time.
    pub(crate) hold: Millis,
}

/// The latency of `subject` as measured by `observer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edge {
    pub(crate) observer: ServerId,
    pub(crate) subject: ServerId,
    /// The part of the latency that the load does not explain.
    pub(crate) micros: u64,
    /// The entire latency, or `None` if backpressure distorted it. The baseline must use this: `micros` is often 0 on a busy
    /// server, and any disk is slow compared with that.
    pub(crate) measured_us: Option<u64>,
    /// The observer lacks CPU time, so the edge is no evidence against its subject.
    pub(crate) is_observer_starved: bool,
}

impl Edge {
    pub(crate) fn new(observer: ServerId, subject: ServerId, micros: u64) -> Self {
        Self { observer, subject, micros, measured_us: Some(micros), is_observer_starved: false }
    }

    fn is_own(&self) -> bool {
        self.observer == self.subject
    }

    fn touches(&self, server: ServerId) -> bool {
        self.observer == server || self.subject == server
    }
}

/// A marked server's recovery progress: fast time minus the penalty for slow time.
#[derive(Clone, Copy, Debug)]
struct Recovery {
    fast: Millis,
    /// The total time in which the server was not known to be fast.
    slow: Millis,
    /// Time of the last update.
    at: Millis,
    /// Time of the last fast sample.
    fast_at: Millis,
    /// Whether the server has had a sick disk under this mark.
    was_sick: bool,
}

impl Recovery {
    fn new(now: Millis) -> Self {
        Self { fast: 0, slow: 0, at: now, fast_at: now, was_sick: false }
    }

    /// Whether the server has made progress, and still does.
    fn is_under_way(&self) -> bool {
        self.fast >= RECOVERING && self.at < self.fast_at + RECOVERING
    }
}

/// The servers that a tier needs before one of them can be slow relative to a majority.
const COMPARED_MIN: usize = 3;

/// Only servers of one tier are compared, so that an HDD server does not look like a faulty NVMe server.
#[derive(Clone, Debug, Default)]
pub(super) struct Tiers(BTreeMap<Option<Tier>, Slowness>);

impl Tiers {
    /// Returns the marks to change as `(server, is_slow)`.
    pub(super) fn judge(
        &mut self,
        state: &ClusterState,
        servers: &Statuses,
        edges: &[Edge],
        limits: &Limits,
        now: Millis,
    ) -> Vec<(ServerId, bool)> {
        let mut tiers = BTreeMap::<_, BTreeSet<ServerId>>::new();
        for row in state.servers.values() {
            tiers.entry(row.tier()).or_default().insert(row.id);
        }
        let mut changes = Vec::new();
        // A starved server's latencies look sound, because it measures them only while it runs.
        let is_starved = |id: ServerId| servers[id].speed.cpu_shortage == CpuShortage::Lasting;
        let are_few_starved =
            2 * servers.iter().filter(|&(id, _)| is_starved(id)).count() < servers.iter().count();
        let is_sick = |id: ServerId| servers[id].disks.is_sick || are_few_starved && is_starved(id);
        // If every server is sick, their work has nowhere to go.
        let marks_sick = limits.after > 0 && servers.live().any(|id| !is_sick(id));
        for (tier, peers) in tiers {
            let alive: BTreeSet<_> = servers.live().filter(|id| peers.contains(id)).collect();
            let mut marked: BTreeSet<_> =
                peers.iter().copied().filter(|&id| servers[id].speed.is_slow()).collect();
            let mut edges = edges.to_vec();
            edges.retain(|edge| peers.contains(&edge.observer) && peers.contains(&edge.subject));
            if peers.len() < COMPARED_MIN {
                // Only a sick disk can have caused a mark here, so only a sick disk prolongs the mark.
                edges = alive.iter().map(|&id| Edge::new(id, id, 0)).collect();
            }
            let slowness = self.0.entry(tier).or_default();
            for &id in peers.iter().filter(|&&id| is_sick(id)) {
                let is_new_mark = marks_sick && marked.insert(id);
                changes.extend(is_new_mark.then_some((id, true)));
                if marked.contains(&id) {
                    slowness.note_sick(id, is_new_mark, now);
                    edges.push(Edge::new(id, id, u64::MAX));
                }
            }
            changes.extend(slowness.judge(now, limits, &edges, &alive, &marked));
        }
        changes
    }

    pub(super) fn slow_for(&self, row: &ServerRow) -> Millis {
        self.0.get(&row.tier()).map_or(0, |slowness| slowness.slow_for(row.id))
    }
}

/// Slowness detection within one tier. Losing it affects only the timing of marks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slowness {
    /// When each currently blamed server was first blamed. Several servers may alternate as the slowest.
    blamed: BTreeMap<ServerId, Millis>,
    /// How far marked servers have recovered.
    recoveries: BTreeMap<ServerId, Recovery>,
    /// Number of marks per server, and the time of the latest.
    marks: BTreeMap<ServerId, (u32, Millis)>,
}

impl Slowness {
    /// Returns the marks to change as `(server, is_slow)`. `marked` holds the servers currently marked in the
    /// state.
    pub(crate) fn judge(
        &mut self,
        now: Millis,
        limits: &Limits,
        edges: &[Edge],
        alive: &BTreeSet<ServerId>,
        marked: &BTreeSet<ServerId>,
    ) -> Vec<(ServerId, bool)> {
        self.marks.retain(|server, (_, last)| marked.contains(server) || now - *last < REMEMBERED);
        let mut changes = self.recovered(now, limits, edges, marked);
        let others: Vec<Edge> =
            edges.iter().filter(|e| !marked.iter().any(|m| e.touches(*m))).copied().collect();
        // Dead servers do not count towards the limit on marked servers.
        let few = (marked.intersection(alive).count() + 1) * 2 < alive.len();
        let mut to_blame = blame(&others, limits);
        to_blame.retain(|server| few && alive.contains(server));
        self.blamed.retain(|server, _| to_blame.contains(server));
        for &server in &to_blame {
            self.blamed.entry(server).or_insert(now);
        }
        let lasts = |server: &ServerId| now.saturating_sub(self.blamed[server]) >= limits.after;
        let worst = to_blame.iter().find(|server| limits.after > 0 && lasts(server));
        if let Some(&server) = worst {
            self.count_mark(server, now);
            changes.push((server, true));
        }
        changes
    }

    /// How long a server has been slow since it was marked, or 0 while it is recovering.
    pub(crate) fn slow_for(&self, server: ServerId) -> Millis {
        let recovery = self.recoveries.get(&server).filter(|recovery| !recovery.is_under_way());
        recovery.map_or(0, |recovery| recovery.slow)
    }

    /// Records that a marked server has a sick disk. `is_new_mark` if that disk causes the mark.
    pub(crate) fn note_sick(&mut self, server: ServerId, is_new_mark: bool, now: Millis) {
        if is_new_mark {
            self.marks.retain(|&id, (_, last)| id != server || now - *last < REMEMBERED_IF_SICK);
            self.count_mark(server, now);
        }
        self.recoveries.entry(server).or_insert(Recovery::new(now)).was_sick = true;
    }

    /// Records a new mark, which lengthens the server's next recovery.
    fn count_mark(&mut self, server: ServerId, now: Millis) {
        let (count, last) = self.marks.entry(server).or_default();
        *count += 1;
        *last = now;
        self.blamed.remove(&server);
    }

    fn recovered(
        &mut self,
        now: Millis,
        limits: &Limits,
        edges: &[Edge],
        marked: &BTreeSet<ServerId>,
    ) -> Vec<(ServerId, bool)> {
        self.recoveries.retain(|server, _| marked.contains(server));
        let mut changes = Vec::new();
        for &server in marked {
            let recovery = self.recoveries.entry(server).or_insert(Recovery::new(now));
            let passed = now.saturating_sub(recovery.at);
            recovery.at = now;
            let is_well = is_well(edges, limits, server, recovery.was_sick);
            if is_well == Some(true) {
                recovery.fast_at = now;
            } else {
                recovery.slow += passed;
            }
            recovery.fast = match is_well {
                Some(true) => recovery.fast + passed,
                Some(false) => recovery.fast.saturating_sub(passed * SLOW_COST),
                None => recovery.fast,
            };
            let again = self.marks.get(&server).map_or(0, |(count, _)| count.saturating_sub(1));
            let hold = Backoff::with_doublings(limits.hold, DOUBLINGS_MAX).nth(again);
            if is_well == Some(true) && recovery.fast >= hold {
                changes.push((server, false));
            }
        }
        changes
    }
}

/// The lower-quartile latency of the edges.
fn quick(edges: impl Iterator<Item = Edge>) -> Option<u64> {
    let mut micros: Vec<u64> = edges.filter_map(|edge| edge.measured_us).collect();
    percentile(&mut micros, 25.0, Rank::Exceeding)
}

/// The servers responsible for slow edges, worst first.
fn blame(edges: &[Edge], limits: &Limits) -> Vec<ServerId> {
    let Some(quick) = quick(edges.iter().copied()) else { return Vec::new() };
    let bar = quick.saturating_mul(limits.factor).max(limits.floor_us);
    let slow: Vec<Edge> = edges.iter().filter(|e| e.micros >= bar).copied().collect();
    let mut own: Vec<_> = slow.iter().filter(|edge| edge.is_own()).collect();
    if !own.is_empty() {
        own.sort_by_key(|edge| Reverse(edge.micros));
        return own.into_iter().map(|edge| edge.subject).collect();
    }
    let ends: BTreeSet<ServerId> = slow
        .iter()
        .flat_map(|e| [e.observer, if e.is_observer_starved { e.observer } else { e.subject }])
        .collect();
    let count =
        |edges: &[Edge], server| edges.iter().filter(|e| !e.is_own() && e.touches(server)).count();
    let rank = |&server: &ServerId| {
        let slow_ones = count(&slow, server);
        let all = count(edges, server);
        let seen = slow.iter().filter(|e| e.subject == server).count();
        (slow_ones * 2 >= all).then_some((slow_ones, slow_ones * 100 / all.max(1), seen))
    };
    let ranked: Vec<_> = ends.into_iter().filter_map(|s| Some((rank(&s)?, s))).collect();
    let Some(&(top, worst)) = ranked.iter().max() else { return Vec::new() };
    // If its only slow link has an equally ranked server at the other end, either of the two may be at fault.
    let is_ambiguous = ranked.iter().any(|&(rank, other)| {
        let mut links = slow.iter().filter(|edge| edge.touches(worst));
        rank == top && other != worst && links.all(|edge| edge.touches(other))
    });
    if is_ambiguous { Vec::new() } else { vec![worst] }
}

/// Whether all latency samples of a marked server are fast. `None` if none is slow but its journal has no
/// sample. An excused sample proves nothing: a slow disk that follows its sets is soon under backpressure.
fn is_well(edges: &[Edge], limits: &Limits, server: ServerId, was_sick: bool) -> Option<bool> {
    let others = edges.iter().filter(|e| !e.touches(server)).copied();
    let quick = quick(others).unwrap_or_default();
    // The lower bar keeps a server near the limit from alternating. A pause does not show that it is near the limit.
    let bar = if was_sick {
        quick.saturating_mul(limits.factor).max(limits.floor_us)
    } else {
        quick.saturating_mul(WELL_FACTOR).max(limits.floor_us / 2)
    };
    let mut seen = edges.iter().filter(|e| e.subject == server && e.measured_us.is_some());
    let is_slow = seen.clone().any(|e| e.micros >= bar);
    (is_slow || seen.any(Edge::is_own)).then_some(!is_slow)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { factor: 10, floor_us: 20_000, after: 1_500, hold: 30_000 };
    const SLOW: u64 = 200_000;

    /// Observer, subject and microseconds.
    type Seen<'a> = &'a [(u64, u64, u64)];

    fn edges(list: Seen<'_>) -> Vec<Edge> {
        let edge = |&(observer, subject, micros): &(u64, u64, u64)| {
            Edge::new(ServerId(observer), ServerId(subject), micros)
        };
        list.iter().map(edge).collect()
    }

    fn servers(ids: &[u64]) -> BTreeSet<ServerId> {
        ids.iter().map(|&id| ServerId(id)).collect()
    }

    #[test]
    fn the_server_common_to_all_slow_links_is_blamed() {
        let table: &[(&str, Seen<'_>, Option<u64>)] = &[
            ("nothing is known", &[], None),
            ("all are fast", &[(1, 1, 900), (1, 2, 1_500), (1, 3, 1_700)], None),
            ("fast, ten times slower", &[(1, 1, 90), (1, 2, 150), (1, 3, 1_700)], None),
            ("a slow secondary", &[(1, 1, 900), (1, 2, 1_500), (1, 3, SLOW)], Some(3)),
            (
                "a secondary with a slow journal",
                &[(1, 1, 900), (1, 2, 9_000), (1, 3, SLOW), (3, 3, SLOW)],
                Some(3),
            ),
            ("a slow journal of a primary", &[(1, 1, SLOW), (1, 2, 1_500), (1, 3, 1_700)], Some(1)),
            (
                "a slow link of a primary",
                &[(1, 1, 900), (1, 2, SLOW), (1, 3, SLOW), (2, 2, 900), (3, 3, 900)],
                Some(1),
            ),
            ("one of two", &[(1, 1, 900), (1, 2, SLOW)], Some(2)),
            (
                "two accuse each other",
                &[(1, 1, 900), (2, 2, 900), (1, 2, SLOW), (2, 1, SLOW)],
                None,
            ),
            (
                "two accuse each other, and one works well with a third",
                &[(1, 1, 900), (2, 2, 900), (1, 2, SLOW), (2, 1, SLOW), (2, 3, 900)],
                Some(1),
            ),
            (
                "a slow link among many",
                &[
                    (1, 2, 900),
                    (2, 3, SLOW),
                    (4, 3, SLOW),
                    (3, 1, SLOW),
                    (4, 1, 900),
                    (2, 4, 900),
                    (1, 4, 900),
                ],
                Some(3),
            ),
            ("all are slow", &[(1, 1, SLOW), (1, 2, SLOW), (1, 3, SLOW)], None),
        ];
        for (case, list, expected) in table {
            let worst = blame(&edges(list), &LIMITS).first().copied();
            assert_eq!(worst, expected.map(ServerId), "{case}");
        }
    }

    #[test]
    fn the_latency_that_a_starved_server_measures_counts_against_itself() {
        let mut edges = edges(&[(1, 1, 900), (2, 2, 900), (1, 2, SLOW)]);
        edges[2].is_observer_starved = true;
        assert_eq!(blame(&edges, &LIMITS), [ServerId(1)]);
    }

    /// Runs detection every 100 ms and returns each mark change as `(time, server, is_slow)`.
    fn run(
        slowness: &mut Slowness,
        alive: &[u64],
        marked: &mut BTreeSet<ServerId>,
        times: std::ops::Range<Millis>,
        at: impl Fn(Millis) -> Vec<Edge>,
    ) -> Vec<(Millis, u64, bool)> {
        let mut found = Vec::new();
        for now in times.step_by(100) {
            for (server, slow) in slowness.judge(now, &LIMITS, &at(now), &servers(alive), marked) {
                if slow {
                    marked.insert(server)
                } else {
                    marked.remove(&server)
                };
                found.push((now, server.0, slow));
            }
        }
        found
    }

    fn third(micros: u64) -> Vec<Edge> {
        edges(&[(1, 1, 900), (1, 2, 1_500), (2, 2, 900), (1, 3, micros), (3, 3, micros)])
    }

    #[test]
    fn a_slow_mark_is_set_after_a_delay_and_takes_longer_to_clear_each_time() {
        let mut slowness = Slowness::default();
        let mut marked = BTreeSet::new();
        let mut run = |times, at: &dyn Fn(Millis) -> Vec<Edge>| {
            run(&mut slowness, &[1, 2, 3], &mut marked, times, at)
        };
        let blinks = |now: Millis| third(if now.is_multiple_of(1_400) { 1_500 } else { SLOW });
        assert_eq!(run(0..10_000, &blinks), [], "it is fast now and then");
        assert_eq!(run(10_000..20_000, &|_| third(SLOW)), [(11_400, 3, true)]);
        let idle = |_| edges(&[(1, 1, 900), (1, 2, 1_500)]);
        assert_eq!(run(20_000..90_000, &idle), [], "no samples, so the mark stays");
        assert_eq!(run(90_000..130_000, &|_| third(1_000)), [(119_900, 3, false)]);
        assert_eq!(run(130_000..140_000, &|_| third(SLOW)), [(131_500, 3, true)]);
        assert_eq!(run(140_000..210_000, &|_| third(1_000)), [(199_900, 3, false)]);
    }

    /// The time at which a mark is cleared, if ever, when `slow` out of ten samples are slow.
    fn recovered(slow: u64) -> Option<Millis> {
        let mut slowness = Slowness::default();
        let mut marked = servers(&[3]);
        let at = |now: Millis| third(if now / 100 % 10 < slow { SLOW } else { 1_000 });
        let found = run(&mut slowness, &[1, 2, 3], &mut marked, 0..1_000_000, at);
        found.first().map(|&(at, ..)| at)
    }

    #[test]
    fn rare_slow_samples_barely_delay_recovery_and_frequent_ones_prevent_it() {
        assert_eq!(recovered(0), Some(LIMITS.hold));
        let once_a_second = recovered(1).expect("the server recovers");
        assert!(once_a_second < LIMITS.hold * 3 / 2, "{once_a_second}");
        for slow in [4, 5, 10] {
            assert_eq!(recovered(slow), None, "slow {slow} times of ten");
        }
    }

    #[test]
    fn a_recovering_server_is_not_replaced_unless_it_relapses() {
        let mut slowness = Slowness::default();
        let mut marked = servers(&[3]);
        let mut slow_after = |times, edges: Vec<Edge>| {
            run(&mut slowness, &[1, 2, 3], &mut marked, times, |_| edges.clone());
            slowness.slow_for(ServerId(3))
        };
        assert_eq!(slow_after(0..40_001, third(SLOW)), 40_000);
        assert_eq!(slow_after(40_100..45_001, third(1_000)), 0);
        assert_eq!(slow_after(45_100..50_001, third(SLOW)), 45_000);
        assert_eq!(slow_after(50_100..55_001, third(1_000)), 0);
        assert_eq!(slow_after(55_100..60_001, Vec::new()), 50_000, "its samples have stopped");
    }

    #[test]
    fn hourly_pauses_of_a_modest_disk_each_cost_one_hold() {
        let mut slowness = Slowness::default();
        for start in (0..4).map(|hour| hour * 3_600_000) {
            slowness.note_sick(ServerId(3), true, start);
            let times = start..start + 2 * LIMITS.hold;
            let found =
                run(&mut slowness, &[1, 2, 3], &mut servers(&[3]), times, |_| third(15_000));
            assert_eq!(found, [(start + LIMITS.hold, 3, false)]);
        }
    }

    #[test]
    fn excused_samples_do_not_clear_a_mark() {
        let mut slowness = Slowness::default();
        let excused = Edge { measured_us: None, ..Edge::new(ServerId(3), ServerId(3), 0) };
        let at = |_| [edges(&[(1, 1, 900), (1, 2, 1_500)]), vec![excused]].concat();
        assert_eq!(run(&mut slowness, &[1, 2, 3], &mut servers(&[3]), 0..60_001, at), []);
        assert_eq!(slowness.slow_for(ServerId(3)), 60_000, "the time counts towards a repair");
    }

    #[test]
    fn a_server_that_is_slow_whenever_it_is_used_is_marked_ever_less_often() {
        let mut slowness = Slowness::default();
        let mut marked = BTreeSet::new();
        let mut changes = 0;
        for now in (0..3_600_000).step_by(100) {
            let micros = if marked.is_empty() { SLOW } else { 1_000 };
            let next = now..now + 100;
            changes += run(&mut slowness, &[1, 2, 3], &mut marked, next, |_| third(micros)).len();
        }
        assert!(changes <= 14, "{changes} in an hour");
    }

    /// For example, two servers that share a disk controller.
    #[test]
    fn two_slow_servers_are_marked_one_at_a_time() {
        let mut slowness = Slowness::default();
        let mut marked = BTreeSet::new();
        let at = |now: Millis| {
            let (one, other) = if (now / 200).is_multiple_of(2) { (290, 310) } else { (310, 290) };
            edges(&[
                (1, 1, 900),
                (2, 2, 900),
                (3, 3, 900),
                (4, 4, one * 1_000),
                (5, 5, other * 1_000),
            ])
        };
        let found = run(&mut slowness, &[1, 2, 3, 4, 5, 6], &mut marked, 0..3_000, at);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found.iter().all(|(at, ..)| *at <= 2_000), "{found:?}");
    }

    #[test]
    fn fewer_than_half_of_the_servers_are_ever_marked_slow() {
        let mut slowness = Slowness::default();
        let mut marked = servers(&[4]);
        let found = run(&mut slowness, &[1, 2, 3, 4], &mut marked, 0..10_000, |_| third(SLOW));
        assert_eq!(found, []);
        let found = run(&mut slowness, &[1, 2, 3, 4, 5], &mut marked, 0..10_000, |_| third(SLOW));
        assert_eq!(found, [(1_500, 3, true)]);
        let mut slowness = Slowness::default();
        let mut marked = servers(&[4]);
        let found = run(&mut slowness, &[1, 2, 3], &mut marked, 0..10_000, |_| third(SLOW));
        assert_eq!(found, [(1_500, 3, true)], "the other is dead by now");
    }
}
