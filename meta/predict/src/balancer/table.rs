//! Every server's utilisation in every slot, and the cost of the overload that it implies.

use std::ops::Range;

use super::{Cluster, Outlook, Server, Timeline, Volume};
use crate::planner::UTILISATION_MAX;

/// The cost starts to rise at this share of a server's limit, so that relief leaves a margin.
const KNEE: f32 = 0.5;
/// From this share of the limit the cost is linear, so one huge burst does not outweigh all else.
const LINEAR: f32 = 1.5;
/// SLOs that were met at some utilisation are assumed to hold up to this multiple of it.
const PROVEN_GROWTH: f32 = 1.1;
/// A server is too slow for an SLO that would limit it to less than this utilisation.
const LIMIT_MIN: f32 = 0.4;
/// The request rate that is tolerated on such a server, so that quiet volumes can rest there.
pub(super) const TRICKLE: f32 = 20.0;
/// The number of steps for which a running copy is assumed to last.
const BACKGROUND_STEPS: usize = 2;
const LANES: usize = 8;

/// Shares of a volume's reads and of its writes. They are negative for load that leaves a server.
pub(super) type Shares = [f32; 2];

/// Returns the cost of one second at `pressure`, the ratio of a server's utilisation to its limit.
///
/// The cost is convex, and 1 for a saturated server with the default limit.
pub fn overload_cost(pressure: f32) -> f32 {
    const SATURATED: f32 = 1.0 / UTILISATION_MAX as f32 - KNEE;
    let excess = (pressure - KNEE).max(0.0);
    let curved = excess.min(LINEAR - KNEE);
    curved * (2.0 * excess - curved) * (1.0 / (SATURATED * SATURATED))
}

/// The seconds that each of a range of slots stands for.
#[derive(Clone, Debug, Default)]
pub(super) struct Weights {
    first: usize,
    seconds: Vec<f32>,
}

impl Weights {
    /// Adds up pairs of slot and seconds.
    pub(super) fn of(pairs: impl IntoIterator<Item = (usize, f32)>) -> Self {
        let pairs: Vec<_> = pairs.into_iter().collect();
        let first = pairs.iter().map(|pair| pair.0).min().unwrap_or(0);
        let mut seconds = vec![0.0; pairs.iter().map(|pair| pair.0 + 1 - first).max().unwrap_or(0)];
        for (slot, weight) in pairs {
            seconds[slot - first] += weight;
        }
        Self { first, seconds }
    }

    fn range(&self) -> Range<usize> {
        self.first..self.first + self.seconds.len()
    }

    /// The slots that count.
    pub(super) fn slots(&self) -> impl Iterator<Item = usize> {
        self.range().filter(|slot| self.seconds[slot - self.first] > 0.0)
    }
}

pub(super) struct Table<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) timeline: &'a Timeline,
    slots: usize,
    /// Utilisation by server, then by slot.
    rows: Vec<f32>,
    limits: Vec<f32>,
    /// Per server, the first step at which it is too slow for the SLO of one of its volumes.
    strained: Vec<Option<usize>>,
    /// Per volume, the highest rates of reads and of writes. Zero for a volume with invalid rates.
    peaks: Vec<[f32; 2]>,
    zeros: Vec<f32>,
}

/// Returns the utilisation at which `server` misses the volume's latency target, taking latency to
/// grow as `1 / (1 - utilisation)`.
fn slo_limit(volume: &Volume, server: &Server) -> f32 {
    let target = volume.objective.and_then(|objective| objective.p99);
    let limit = target.map(|p99| 1.0 - server.latency / p99).filter(|limit| !limit.is_nan());
    limit.unwrap_or(1.0).min(UTILISATION_MAX) as f32
}

fn highest_rate(rates: &[f32], slots: usize) -> f32 {
    let is_valid = rates.len() == slots && rates.iter().all(|rate| (0.0..=1e12).contains(rate));
    if is_valid { highest(rates.iter().copied()) } else { 0.0 }
}

impl<'a> Table<'a> {
    pub(super) fn new(cluster: &'a Cluster, timeline: &'a Timeline) -> Self {
        let servers = cluster.servers.len();
        let slots = timeline.slots();
        let peaks = |v: &Volume| [&v.load.reads, &v.load.writes].map(|r| highest_rate(r, slots));
        let mut table = Self {
            cluster,
            timeline,
            slots,
            rows: vec![0.0; servers * slots],
            limits: vec![UTILISATION_MAX as f32; servers],
            strained: vec![None; servers],
            peaks: cluster.volumes.iter().map(peaks).collect(),
            zeros: vec![0.0; slots],
        };
        let mut sums = vec![None::<Shares>; servers];
        let mut touched = Vec::new();
        for (index, volume) in cluster.volumes.iter().enumerate() {
            if table.peaks[index].iter().all(|&rate| rate <= 0.0) {
                continue;
            }
            for segment in &volume.segments {
                for (rank, &server) in segment.members.iter().enumerate() {
                    let sum = sums[server as usize].get_or_insert_with(|| {
                        touched.push(server as usize);
                        [0.0; 2]
                    });
                    sum[0] += if rank == 0 { segment.reads } else { 0.0 };
                    sum[1] += segment.writes;
                }
            }
            for server in touched.drain(..) {
                table.add_resident(server, index, sums[server].take().unwrap_or_default());
            }
        }
        for (index, server) in cluster.servers.iter().enumerate() {
            table.limits[index] = table.limits[index].max(PROVEN_GROWTH * server.proven);
            for load in &mut table.rows[index * slots..][..=BACKGROUND_STEPS] {
                *load += server.background.max(0.0);
            }
        }
        table
    }

    fn add_resident(&mut self, server: usize, index: usize, shares: Shares) {
        self.shift(server, index, shares);
        if self.peak_load(server, index, shares) <= 0.0 {
            return;
        }
        let volume = &self.cluster.volumes[index];
        let limit = slo_limit(volume, &self.cluster.servers[server]);
        if limit >= LIMIT_MIN {
            self.limits[server] = self.limits[server].min(limit);
            return;
        }
        // An SLO that the server cannot meet anyway must not close it to other volumes.
        let [reads, writes] = self.rates(index);
        let is_met = volume.objective.is_some_and(|objective| objective.met);
        let tolerated = TRICKLE.max(if is_met { 1.25 * (reads[0] + writes[0]) } else { 0.0 });
        let first = (1..=self.timeline.near).find(|&step| reads[step] + writes[step] > tolerated);
        self.strained[server] = self.strained[server].into_iter().chain(first).min();
    }

    /// The volume's reads and writes in each slot.
    pub(super) fn rates(&self, index: usize) -> [&[f32]; 2] {
        let load = &self.cluster.volumes[index].load;
        let checked = |rates: &'a [f32], peak| if peak > 0.0 { rates } else { &self.zeros[..] };
        [checked(&load.reads, self.peaks[index][0]), checked(&load.writes, self.peaks[index][1])]
    }

    /// The utilisation of `server` per read and per write of the volume, if it receives `shares`.
    pub(super) fn factors(&self, server: usize, index: usize, shares: Shares) -> [f32; 2] {
        let cost = self.cluster.servers[server].cost;
        let volume = &self.cluster.volumes[index];
        [shares[0] * cost.of_read(volume.read_bytes), shares[1] * cost.of_write(volume.write_bytes)]
    }

    /// An upper bound on the utilisation that `shares` of the volume cause on `server`.
    pub(super) fn peak_load(&self, server: usize, index: usize, shares: Shares) -> f32 {
        let [read, write] = self.factors(server, index, shares);
        read * self.peaks[index][0] + write * self.peaks[index][1]
    }

    pub(super) fn row(&self, server: usize) -> &[f32] {
        &self.rows[server * self.slots..][..self.slots]
    }

    pub(super) fn limit(&self, server: usize) -> f32 {
        self.limits[server]
    }

    /// The limit of `server` once it serves the volume.
    pub(super) fn limit_with(&self, server: usize, index: usize) -> f32 {
        let own = slo_limit(&self.cluster.volumes[index], &self.cluster.servers[server]);
        let is_stricter = (LIMIT_MIN..UTILISATION_MAX as f32).contains(&own);
        if is_stricter { own.min(self.limits[server]) } else { self.limits[server] }
    }

    pub(super) fn strained(&self, server: usize) -> Option<usize> {
        self.strained[server]
    }

    /// The utilisation of `server` in `slot` if it also received `shares` of the volume.
    pub(super) fn with(&self, server: usize, index: usize, shares: Shares, slot: usize) -> f32 {
        let [read, write] = self.factors(server, index, shares);
        let [reads, writes] = self.rates(index);
        self.row(server)[slot] + read * reads[slot] + write * writes[slot]
    }

    /// Whether `server` can also take `shares` of the volume at no cost in any slot, and within its SLO.
    pub(super) fn absorbs(&self, server: usize, index: usize, shares: Shares) -> bool {
        let bound = KNEE * self.limit_with(server, index);
        slo_limit(&self.cluster.volumes[index], &self.cluster.servers[server]) >= LIMIT_MIN
            && self.strained[server].is_none()
            && (0..self.slots).all(|slot| self.with(server, index, shares, slot) <= bound)
    }

    /// Adds `shares` of the volume to `server`.
    pub(super) fn shift(&mut self, server: usize, index: usize, shares: Shares) {
        let factors = self.factors(server, index, shares);
        let load = &self.cluster.volumes[index].load;
        let row = &mut self.rows[server * self.slots..][..self.slots];
        for (kind, rates) in [&load.reads, &load.writes].into_iter().enumerate() {
            if self.peaks[index][kind] > 0.0 && factors[kind].abs() > 0.0 {
                for (load, rate) in row.iter_mut().zip(rates) {
                    *load += factors[kind] * rate;
                }
            }
        }
    }

    /// The change in cost if `server` also received `shares` of the volume.
    pub(super) fn change(
        &self,
        server: usize,
        index: usize,
        shares: Shares,
        weights: &Weights,
    ) -> f32 {
        let scale = 1.0 / self.limit_with(server, index);
        let [read, write] = self.factors(server, index, shares);
        let [reads, writes] = self.rates(index).map(|rates| &rates[weights.range()]);
        let row = &self.row(server)[weights.range()];
        let mut change = weighted_sum([row, reads, writes, &weights.seconds], |load, r, w| {
            overload_cost((load + read * r + write * w) * scale) - overload_cost(load * scale)
        });
        if slo_limit(&self.cluster.volumes[index], &self.cluster.servers[server]) < LIMIT_MIN {
            // A busy volume that is served wholly by a server too slow for its SLO costs 1 per second.
            change += weighted_sum([row, reads, writes, &weights.seconds], |_, r, w| {
                if r + w > TRICKLE { (shares[0] * r + shares[1] * w) / (r + w) } else { 0.0 }
            });
        }
        change
    }

    /// The highest utilisation that is forecast, or that most of the earlier cycles reached.
    pub(super) fn peak(&self, server: usize) -> f32 {
        let (near, far) = self.row(server).split_at(1 + self.timeline.near);
        let cycles = far.chunks(self.timeline.cycle_slots().max(1));
        let mut recurring: Vec<_> = cycles.map(|cycle| highest(cycle.iter().copied())).collect();
        highest(near[1..].iter().copied().chain(crate::median(&mut recurring)))
    }

    pub(super) fn outlook(&self, server: usize) -> Outlook {
        Outlook { peak: self.peak(server), limit: self.limits[server] }
    }
}

/// Sums `term` of the first three columns, weighted by the fourth. Separate lanes let the loop vectorise.
fn weighted_sum(columns: [&[f32]; 4], term: impl Fn(f32, f32, f32) -> f32) -> f32 {
    let [loads, reads, writes, weights] = columns.map(<[f32]>::as_chunks::<LANES>);
    let mut sums = [0.0; LANES];
    for (((load, read), write), weight) in loads.0.iter().zip(reads.0).zip(writes.0).zip(weights.0)
    {
        for lane in 0..LANES {
            sums[lane] += weight[lane] * term(load[lane], read[lane], write[lane]);
        }
    }
    let rest = weights.1.iter().enumerate();
    let rest = rest.map(|(i, weight)| weight * term(loads.1[i], reads.1[i], writes.1[i]));
    sums.into_iter().chain(rest).sum()
}

pub(super) fn highest(values: impl Iterator<Item = f32>) -> f32 {
    values.fold(0.0, f32::max)
}
