//! Derives rebuild rates from server counters, and latency impact from paired windows without and with a
//! rebuild.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use tidewater_launcher::Daemon;
use tidewater_proto::rpc;

use crate::number::{median, shown};

/// Counters at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// Seconds since the scene began.
    pub at_seconds: f64,
    /// Bytes that each running chunkserver has sent to learners.
    pub sent: BTreeMap<Daemon, f64>,
    /// Total client requests served by the chunkservers.
    pub served: f64,
}

impl Sample {
    /// Bytes that each server sent since `before`; of those that ran at both times.
    pub fn sent_since(&self, before: &Self) -> BTreeMap<Daemon, f64> {
        let both = self.sent.iter().filter_map(|(daemon, sent)| {
            let more = sent - before.sent.get(daemon)?;
            Some((*daemon, more))
        });
        both.collect()
    }

    /// Bytes per second that all servers sent since `before`.
    pub fn rate_since(&self, before: &Self) -> f64 {
        let bytes: f64 = self.sent_since(before).values().sum();
        bytes / (self.at_seconds - before.at_seconds)
    }
}

/// The samples between the start and end of client load. Empty if there was no load.
pub fn under_load(samples: &[Sample]) -> &[Sample] {
    let mut steps = samples.windows(2).map(|pair| pair[1].served > pair[0].served);
    let (Some(first), Some(last)) = (steps.clone().position(|up| up), steps.rposition(|up| up))
    else {
        return &[];
    };
    // The outermost steps are under load in part only.
    samples.get(first + 1..=last).unwrap_or(&[])
}

/// Number of new replicas on each server.
pub fn taken(before: &[rpc::Segment], after: &[rpc::Segment]) -> BTreeMap<u64, usize> {
    let had: BTreeSet<_> = before.iter().flat_map(|s| &s.members).map(|m| m.replica).collect();
    let mut taken = BTreeMap::new();
    for member in after.iter().flat_map(|segment| &segment.members) {
        if !had.contains(&member.replica) {
            *taken.entry(member.server).or_default() += 1;
        }
    }
    taken
}

/// p99 of a load in two windows, one right after the other, microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pair {
    /// Baseline p99.
    pub without_us: f64,
    /// p99 during a rebuild or with a slow server.
    pub with_us: f64,
}

impl Pair {
    fn ratio(&self) -> f64 {
        self.with_us / self.without_us
    }
}

/// The median of the pairs' ratios; not a number where there is no pair.
pub fn ratio(pairs: &[Pair]) -> f64 {
    if pairs.is_empty() { f64::NAN } else { median(pairs.iter().map(Pair::ratio)) }
}

/// Formats the median ratio, its range and the median latencies.
pub fn ratio_in_words(pairs: &[Pair]) -> String {
    let ratios = || pairs.iter().map(Pair::ratio);
    let least = ratios().fold(f64::INFINITY, f64::min);
    let most = ratios().fold(0.0, f64::max);
    let milliseconds = |side: fn(&Pair) -> f64| shown(median(pairs.iter().map(side)) / 1e3);
    format!(
        "median {} of {} pairs ({} to {}); p99 {} ms with, {} ms without",
        shown(ratio(pairs)),
        pairs.len(),
        shown(least),
        shown(most),
        milliseconds(|pair| pair.with_us),
        milliseconds(|pair| pair.without_us)
    )
}

/// fio's option that holds a load to a rate, of which `read_share` are reads.
pub fn rate_option(iops: f64, read_share: f64) -> String {
    let reads = iops * read_share;
    let writes = iops * (1.0 - read_share);
    // fio takes 0 for no limit.
    format!("--rate_iops={:.0},{:.0}", reads.max(1.0), writes.max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: f64 = 1_048_576.0;

    fn sample(at_seconds: f64, sent: &[(usize, f64)], served: f64) -> Sample {
        let sent = sent.iter().map(|&(i, bytes)| (Daemon::Chunkserver(i), bytes)).collect();
        Sample { at_seconds, sent, served }
    }

    #[test]
    fn the_send_rate_counts_only_servers_present_in_both_samples() {
        let before = sample(1.0, &[(0, 5.0 * MIB), (1, MIB), (2, 900.0 * MIB)], 0.0);
        let after = sample(3.0, &[(0, 9.0 * MIB), (1, 3.0 * MIB), (3, 700.0 * MIB)], 0.0);
        let sent: Vec<_> = after.sent_since(&before).into_iter().collect();
        let want = [(Daemon::Chunkserver(0), 4.0 * MIB), (Daemon::Chunkserver(1), 2.0 * MIB)];
        assert_eq!(sent, want);
        assert!((after.rate_since(&before) - 3.0 * MIB).abs() < 1.0, "{after:?}");
    }

    #[test]
    fn only_windows_entirely_under_load_are_counted() {
        let served = [0.0, 0.0, 10.0, 20.0, 20.0, 30.0, 35.0, 35.0];
        let samples: Vec<_> =
            served.iter().zip(0u8..).map(|(served, at)| sample(at.into(), &[], *served)).collect();
        let at: Vec<_> = under_load(&samples).iter().map(|s| s.at_seconds as u8).collect();
        assert_eq!(at, [2, 3, 4, 5], "not where the load began or ended");
        assert_eq!(under_load(&samples[..2]), []);
        assert_eq!(under_load(&samples[1..3]), []);
        assert_eq!(under_load(&[]), []);
    }

    #[test]
    fn new_replicas_are_counted_per_receiving_server() {
        let member = |(replica, server)| rpc::Member { replica, server, fresh: false };
        let segment = |members: [(u64, u64); 2]| rpc::Segment {
            members: members.map(member).to_vec(),
            ..rpc::Segment::default()
        };
        let before =
            [segment([(1, 1), (2, 2)]), segment([(3, 1), (4, 3)]), segment([(5, 2), (6, 3)])];
        let after =
            [segment([(2, 2), (7, 3)]), segment([(4, 3), (8, 2)]), segment([(5, 2), (6, 3)])];
        assert_eq!(taken(&before, &after), BTreeMap::from([(2, 1), (3, 1)]));
    }

    #[test]
    fn the_median_is_of_the_ratios_not_the_ratio_of_medians() {
        let pair = |without_us, with_us| Pair { without_us, with_us };
        let pairs = [pair(1_000.0, 3_000.0), pair(2_000.0, 2_000.0), pair(4_000.0, 4_400.0)];
        assert!((ratio(&pairs) - 1.1).abs() < 1e-9);
        let words = ratio_in_words(&pairs);
        let want = "median 1.10 of 3 pairs (1.00 to 3.00); p99 3.00 ms with, 2.00 ms without";
        assert_eq!(words, want);
        assert!(ratio(&[]).is_nan(), "no pair says nothing");
    }

    #[test]
    fn the_iops_rate_is_split_between_reads_and_writes() {
        assert_eq!(rate_option(5_000.0, 0.7), "--rate_iops=3500,1500");
        assert_eq!(rate_option(5_000.0, 0.0), "--rate_iops=1,5000");
    }
}
