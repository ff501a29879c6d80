//! Counters and latencies of one attached volume.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

#[cfg(feature = "profiling")]
use hdrhistogram::Histogram;

use crate::{device::Io, in_flight::InFlight, throttle::Meter};

/// Upper bound of the latency histogram. Longer latencies are clamped.
#[cfg(feature = "profiling")]
const LATENCY_MAX_US: u64 = 120_000_000;
/// Significant digits of the histogram, giving 1% precision.
#[cfg(feature = "profiling")]
const DIGITS: u8 = 2;

/// The operation categories for which statistics are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Op {
    /// Reads.
    Read,
    /// Writes, including compare-and-write.
    Write,
    /// Zeroes and discards.
    Zero,
    /// Flushes.
    Flush,
    /// Allocation queries.
    Extents,
}

impl Op {
    /// All kinds.
    pub const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Zero, Self::Flush, Self::Extents];

    /// Returns the value of the `op` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Zero => "zero",
            Self::Flush => "flush",
            Self::Extents => "extents",
        }
    }

    pub(crate) fn of(io: &Io) -> Self {
        match io {
            Io::Read { .. } => Self::Read,
            Io::Write { .. } | Io::CompareWrite { .. } => Self::Write,
            Io::WriteZeroes { .. } => Self::Zero,
            Io::Flush => Self::Flush,
            Io::Extents { .. } => Self::Extents,
        }
    }
}

struct OpStats {
    count: AtomicU64,
    errors: AtomicU64,
    bytes: AtomicU64,
    micros: AtomicU64,
    /// Shared with the metrics reader. The lock is held only to record or clone.
    #[cfg(feature = "profiling")]
    latency_us: Mutex<Histogram<u64>>,
}

/// I/O counters and latency histograms for an open volume, readable from any thread.
#[derive(Default)]
pub struct VolumeStats {
    ops: [OpStats; Op::ALL.len()],
    retries: AtomicU64,
    pub(crate) in_flight: InFlight,
    pub(crate) meter: Arc<Meter>,
}

/// A snapshot of the cumulative statistics for one operation category.
#[derive(Clone, Debug)]
pub struct OpSnapshot {
    /// The operation category.
    pub op: Op,
    /// Operations that succeeded.
    pub count: u64,
    /// Operations that failed.
    pub errors: u64,
    /// Total bytes of successful operations.
    pub bytes: u64,
    /// Total latency of successful operations in microseconds.
    pub micros: u64,
    /// Latency distribution of successful operations in microseconds. Needs the feature `profiling`.
    #[cfg(feature = "profiling")]
    pub latency_us: Histogram<u64>,
}

impl Default for OpStats {
    fn default() -> Self {
        let (count, errors, bytes, micros) = Default::default();
        Self {
            count,
            errors,
            bytes,
            micros,
            #[cfg(feature = "profiling")]
            latency_us: Histogram::new_with_max(LATENCY_MAX_US, DIGITS)
                .expect("bounds are valid")
                .into(),
        }
    }
}

impl VolumeStats {
    /// Records a completed operation.
    pub(crate) fn record(&self, op: Op, bytes: u64, took: Duration, succeeded: bool) {
        let stats = &self.ops[op as usize];
        if !succeeded {
            stats.errors.fetch_add(1, Ordering::Relaxed);
            return;
        }
        stats.count.fetch_add(1, Ordering::Relaxed);
        stats.bytes.fetch_add(bytes, Ordering::Relaxed);
        let micros = took.as_micros() as u64;
        stats.micros.fetch_add(micros, Ordering::Relaxed);
        #[cfg(feature = "profiling")]
        stats.latency_us.lock().unwrap_or_else(PoisonError::into_inner).saturating_record(micros);
    }

    /// Adds `times` to the retry counter.
    pub(crate) fn retried(&self, times: u32) {
        if times > 0 {
            self.retries.fetch_add(times.into(), Ordering::Relaxed);
        }
    }

    /// Returns the total number of request retries.
    pub fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Returns the total time during which at least one operation waited for the volume's limits. The latencies
    /// exclude it.
    pub fn throttled(&self) -> Duration {
        self.meter.throttled()
    }

    /// Returns whether operations have lately waited for the limits most of the time. A supervisor polls this, so that
    /// it does not take a throttled program for a hung one.
    #[doc(hidden)]
    pub fn is_held_by_limits(&self) -> bool {
        self.meter.is_held()
    }

    /// Returns the current statistics for each operation category.
    pub fn snapshot(&self) -> Vec<OpSnapshot> {
        let snapshot = |op: Op| {
            let stats = &self.ops[op as usize];
            OpSnapshot {
                op,
                // Read before the count, so that no bucket exceeds the count.
                #[cfg(feature = "profiling")]
                latency_us: stats.latency_us.lock().unwrap_or_else(PoisonError::into_inner).clone(),
                count: stats.count.load(Ordering::Relaxed),
                errors: stats.errors.load(Ordering::Relaxed),
                bytes: stats.bytes.load(Ordering::Relaxed),
                micros: stats.micros.load(Ordering::Relaxed),
            }
        };
        Op::ALL.map(snapshot).into()
    }
}
