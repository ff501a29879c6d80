//! Sums the resident memory of processes, counting each shared page once.
//!
//! The proportional set size (PSS) divides a page among the processes that map it. The kernel walks the page tables
//! to report it, so each sample measures as many processes as a time budget allows, and estimates the others.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs,
    time::{Duration, Instant},
};

use procfs::process::Process;

use super::processes::Table;

/// Measurements may take this share of the time, and this many seconds in one sample.
const TIME_SHARE: f64 = 0.05;
const CREDIT_MAX: f64 = 0.1;

/// The last measurement of a process.
#[derive(Clone, Copy, Debug)]
struct Reading {
    started: u64,
    /// The number of the sample that took it.
    sample: u64,
    resident_bytes: u64,
    /// `None` if the sampler may not trace the process.
    proportional_bytes: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Meter {
    readings: BTreeMap<i32, Reading>,
    samples: u64,
    /// Seconds that measurements may take. A huge process leaves a debt.
    credit: f64,
}

impl Meter {
    pub(super) fn new() -> Self {
        Self { readings: BTreeMap::new(), samples: 0, credit: CREDIT_MAX }
    }

    /// Returns the bytes that `members` use, `elapsed` after the previous call.
    pub(super) fn bytes(&mut self, members: &Table, elapsed: Duration) -> u64 {
        self.refresh(members, elapsed, |pid| {
            let began = Instant::now();
            (proportional_bytes(pid), began.elapsed())
        });
        let untraceable = self.readings.iter().filter(|(_, r)| r.proportional_bytes.is_none());
        self.estimate(members) + untraceable_bytes(untraceable.map(|(&pid, _)| pid))
    }

    fn refresh(
        &mut self,
        members: &Table,
        elapsed: Duration,
        measure: impl Fn(i32) -> (Option<u64>, Duration),
    ) {
        self.readings.retain(|pid, r| members.get(pid).is_some_and(|now| now.started == r.started));
        self.credit = (self.credit + TIME_SHARE * elapsed.as_secs_f64()).min(CREDIT_MAX);
        self.samples += 1;
        // A fork or an exit changes the large shares most, so they take turns with the oldest readings.
        let mut oldest: Vec<_> = members.keys().copied().collect();
        let mut largest = oldest.clone();
        oldest.sort_by_cached_key(|pid| {
            (self.readings.get(pid).map(|r| r.sample), Reverse(members[pid].resident_bytes))
        });
        largest.sort_by_cached_key(|pid| {
            Reverse(self.readings.get(pid).and_then(|r| r.proportional_bytes))
        });
        if self.samples.is_multiple_of(2) {
            // Otherwise a process that uses up the credit would starve the other order.
            std::mem::swap(&mut oldest, &mut largest);
        }
        for pid in oldest.into_iter().zip(largest).flat_map(<[i32; 2]>::from) {
            if self.credit <= 0.0 {
                break;
            } else if self.readings.get(&pid).is_some_and(|r| r.sample == self.samples) {
                continue;
            }
            let (proportional_bytes, took) = measure(pid);
            let entry = members[&pid];
            self.credit -= took.as_secs_f64();
            let started = entry.started;
            let resident_bytes = entry.resident_bytes;
            let reading =
                Reading { started, sample: self.samples, resident_bytes, proportional_bytes };
            self.readings.insert(pid, reading);
        }
    }

    /// Leaves out the untraceable processes.
    fn estimate(&self, members: &Table) -> u64 {
        let fresh = self.readings.values().filter(|reading| reading.sample == self.samples);
        let share =
            |r: &Reading| Some(r.proportional_bytes? as f64 / r.resident_bytes.max(1) as f64);
        let mut shares: Vec<_> = fresh.filter_map(share).collect();
        shares.sort_by(f64::total_cmp);
        // Without a measurement, a new process counts as a fork that has no pages of its own yet.
        let typical = shares.get(shares.len().saturating_sub(1) / 2).map_or(0.0, |s| s.min(1.0));
        let bytes = members.iter().map(|(pid, now)| match self.readings.get(pid) {
            None => (now.resident_bytes as f64 * typical) as u64,
            // The change since the measurement is taken to be private.
            Some(then) => then.proportional_bytes.map_or(0, |bytes| {
                (bytes + now.resident_bytes).saturating_sub(then.resident_bytes)
            }),
        });
        bytes.sum()
    }
}

fn proportional_bytes(pid: i32) -> Option<u64> {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let kib = rollup.lines().find_map(|line| line.strip_prefix("Pss:")?.strip_suffix("kB"))?;
    Some(kib.trim().parse::<u64>().ok()? * 1024)
}

/// Uses the counters that anyone may read. Shared memory and mapped files count at their largest size in one process.
fn untraceable_bytes(pids: impl Iterator<Item = i32>) -> u64 {
    let mut anonymous = 0;
    let mut shared = 0;
    let mut files = 0;
    for status in pids.filter_map(|pid| Process::new(pid).ok()?.status().ok()) {
        anonymous += status.rssanon.unwrap_or(0);
        shared = shared.max(status.rssshmem.unwrap_or(0));
        files = files.max(status.rssfile.unwrap_or(0));
    }
    (anonymous + shared + files) * 1024
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{super::processes::Entry, *};

    #[test]
    fn thousands_of_forks_are_estimated_within_the_budget() {
        const SHARED: u64 = 1 << 30;
        const PRIVATE: u64 = 1 << 18;
        let mut meter = Meter::new();
        for count in [1_u64, 8, 5000, 5000, 8] {
            let entry = Entry { resident_bytes: SHARED + PRIVATE, ..Entry::default() };
            let members: Table = (0..count as i32).map(|pid| (pid, entry)).collect();
            let measured = Cell::new(0);
            meter.refresh(&members, Duration::from_secs(2), |_| {
                measured.set(measured.get() + 1);
                (Some(SHARED / count + PRIVATE), Duration::from_millis(4))
            });
            let ratio = meter.estimate(&members) as f64 / (SHARED + count * PRIVATE) as f64;
            assert!((0.99..1.01).contains(&ratio) && measured.get() <= 26, "{count}: {ratio}");
        }
    }
}
