//! Throughput targets, which are ratios to a reference in the same run, and the raw disk limits of the jobs.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

/// Unit of a job's throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Operations per second.
    Iops,
    /// 10^6 bytes per second.
    MegabytesPerSecond,
}

/// The targets of one job.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name in `jobs.fio` or `sustained.fio`.
    pub job: &'static str,
    /// Name of the comparable raw disk job in `limits.fio`.
    pub limit: &'static str,
    /// Unit of the throughput and of the disk limit.
    pub unit: Unit,
    /// Required throughput as a multiple of Ceph's. `None` for a job that is not compared.
    pub versus_ceph: Option<f64>,
}

/// The write job that runs long enough to fill the journal.
pub const SUSTAINED: &str = "sustained-randwrite-4k-qd32";
/// Share of the last release's throughput that every job must keep.
pub const KEPT_FROM_RELEASE: f64 = 0.9;
/// Share of its normal throughput that a write job must keep in a limit case.
pub const KEPT_AT_LIMITS: f64 = 0.6;
/// Required throughput of large reads after random writes, as a multiple of Ceph's.
pub(crate) const SCATTERED_READS_VERSUS_CEPH: f64 = 1.0;
/// Most bytes that a large write may put on disk, as a multiple of Ceph's.
pub(crate) const DISK_VERSUS_CEPH: f64 = 1.15;

const fn iops(job: &'static str, limit: &'static str, versus_ceph: Option<f64>) -> Target {
    Target { job, limit, unit: Unit::Iops, versus_ceph }
}

const fn bytes(job: &'static str, limit: &'static str, versus_ceph: Option<f64>) -> Target {
    Target { job, limit, unit: Unit::MegabytesPerSecond, versus_ceph }
}

/// Every job of `jobs.fio` and `sustained.fio`, in the order of the tables.
pub const TARGETS: [Target; 10] = [
    iops("randwrite-4k-qd1", "psync-4k-randwrite-direct-dsync", Some(3.5)),
    iops("randwrite-4k-qd32", "io_uring-4k-randwrite-qd32", Some(7.0)),
    iops(SUSTAINED, "io_uring-4k-randwrite-qd32", None),
    iops("randread-4k-qd1-hot", "io_uring-4k-randread-qd1", None),
    iops("randread-4k-qd1", "io_uring-4k-randread-qd1", Some(2.5)),
    iops("randread-4k-qd32", "io_uring-4k-randread-qd32", Some(5.0)),
    iops("mixed7030-4k-qd32", "io_uring-4k-randrw7030-qd32", Some(6.0)),
    bytes("seqwrite-1m-qd8", "libaio-1m-seqwrite-qd8", Some(1.8)),
    bytes("seqread-1m-qd8", "libaio-1m-seqread-qd8", Some(1.4)),
    bytes("randwrite-128k-qd16", "io_uring-128k-randwrite-qd16", Some(2.0)),
];

/// The target of a job.
pub fn target(job: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.job == job)
}

/// Whether a measurement meets its target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TargetOutcome {
    /// The target is met.
    Met,
    /// The target is missed. Holds the ratio of measurement to target.
    Missed(f64),
}

impl fmt::Display for TargetOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Met => f.write_str("met"),
            Self::Missed(share) => write!(f, "missed ({share:.2})"),
        }
    }
}

/// Compares a value with an upper bound.
pub fn at_most(value: f64, most: f64) -> TargetOutcome {
    if value <= most { TargetOutcome::Met } else { TargetOutcome::Missed(value / most) }
}

/// Compares a value with a lower bound.
pub fn at_least(value: f64, least: f64) -> TargetOutcome {
    if value >= least { TargetOutcome::Met } else { TargetOutcome::Missed(value / least) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sections(file: &str) -> Vec<&str> {
        let names = file.lines().filter_map(|l| l.strip_prefix('[')?.strip_suffix(']'));
        names.filter(|name| *name != "global").collect()
    }

    #[test]
    fn every_job_of_the_files_has_a_target_and_every_target_a_job_and_a_limit() {
        let mut jobs = sections(include_str!("../jobs.fio"));
        jobs.extend(sections(include_str!("../sustained.fio")));
        let limits = sections(include_str!("../limits.fio"));
        for job in &jobs {
            assert!(target(job).is_some(), "{job} has no target");
        }
        for target in TARGETS {
            assert!(jobs.contains(&target.job), "{} is in no file", target.job);
            assert!(limits.contains(&target.limit), "{} is in no file", target.limit);
        }
    }

    #[test]
    fn a_nan_result_misses_every_target() {
        assert_eq!(at_least(0.6, 0.6), TargetOutcome::Met);
        assert_eq!(at_least(0.3, 0.6), TargetOutcome::Missed(0.5));
        for verdict in [at_least(f64::NAN, 0.6), at_most(f64::NAN, 1.5)] {
            assert!(matches!(verdict, TargetOutcome::Missed(_)), "{verdict:?}");
        }
    }
}
