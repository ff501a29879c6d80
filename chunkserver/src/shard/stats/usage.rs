//! Request counters per program and volume. Their number is bounded, and they expire after the client
//! disconnects.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::ids::VolumeId;

use crate::replica::Time;

/// Maximum users tracked separately. The rest share an entry with an empty name and volume 0.
const USERS_MAX: usize = 256;
/// Retention of a disconnected user's counters. Longer than a scrape interval.
const KEPT: Duration = Duration::from_mins(5);

/// Upper bounds of the latency buckets in microseconds. The client uses the same bounds.
pub const LATENCY_BOUNDS_US: [u64; 14] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 1_000_000,
    5_000_000,
];

/// A program on a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct User {
    /// Program name from the client's handshake.
    pub program: String,
    /// Volume id from the client's handshake.
    pub volume: VolumeId,
}

/// Requests of one kind.
#[derive(Debug, Default)]
pub(in crate::shard) struct OpCounters {
    ops: AtomicU64,
    bytes: AtomicU64,
    micros: AtomicU64,
    /// Non-cumulative latency buckets. The last is the overflow bucket.
    buckets: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
}

/// A snapshot of the counters for one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Requests answered.
    pub ops: u64,
    /// Bytes read or written.
    pub bytes: u64,
    /// Total time from arrival to reply, in microseconds.
    pub micros: u64,
    /// Requests that took no longer than each of [`LATENCY_BOUNDS_US`].
    pub within: [u64; LATENCY_BOUNDS_US.len()],
}

impl OpCounters {
    fn count(&self, bytes: u64, took: Duration) {
        let micros = took.as_micros() as u64;
        self.ops.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        self.micros.fetch_add(micros, Relaxed);
        self.buckets[LATENCY_BOUNDS_US.partition_point(|bound| *bound < micros)]
            .fetch_add(1, Relaxed);
    }

    fn add_to(&self, counts: &mut OpCounts) {
        counts.ops += self.ops.load(Relaxed);
        counts.bytes += self.bytes.load(Relaxed);
        counts.micros += self.micros.load(Relaxed);
        let mut sum = 0;
        for (within, bucket) in counts.within.iter_mut().zip(&self.buckets) {
            sum += bucket.load(Relaxed);
            *within += sum;
        }
    }
}

/// Counters of one user at one shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Usage {
    reads: OpCounters,
    writes: OpCounters,
    flushes: OpCounters,
    refused: AtomicU64,
}

/// A user's counts, over all shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageCounts {
    /// Reads and extent queries.
    pub reads: OpCounts,
    /// Writes, zeroes and compares.
    pub writes: OpCounts,
    /// Flushes, which wait for earlier writes to be durable.
    pub flushes: OpCounts,
    /// Requests of any kind that were refused.
    pub refused: u64,
}

/// Counters by user across all shards. The lock is taken only to scrape metrics and to add or expire a user.
#[derive(Debug, Default)]
pub struct UsageTable(Mutex<BTreeMap<User, Row>>);

/// One user's counters on each shard.
#[derive(Debug, Default)]
struct Row {
    shards: Vec<Arc<Usage>>,
    /// Totals from shards that have expired the user. Kept because a decreasing counter would look like a
    /// restart.
    before: UsageCounts,
}

impl UsageTable {
    /// Returns each user's totals.
    pub fn counts(&self) -> BTreeMap<User, UsageCounts> {
        let sum = |row: &Row| {
            let mut sum = row.before.clone();
            row.shards.iter().for_each(|usage| usage.add_to(&mut sum));
            sum
        };
        self.rows().iter().map(|(user, row)| (user.clone(), sum(row))).collect()
    }

    fn rows(&self) -> MutexGuard<'_, BTreeMap<User, Row>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, user: &User, usage: &Arc<Usage>) {
        self.rows().entry(user.clone()).or_default().shards.push(Arc::clone(usage));
    }

    /// Detaches one shard's counters, and removes the user if no shard is left.
    fn remove(&self, user: &User, usage: &Arc<Usage>) {
        let mut rows = self.rows();
        let Some(row) = rows.get_mut(user) else { return };
        row.shards.retain(|of_shard| !Arc::ptr_eq(of_shard, usage));
        if row.shards.is_empty() {
            rows.remove(user);
        } else {
            usage.add_to(&mut row.before);
        }
    }
}

/// Category under which a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Kind {
    Read,
    Write,
    Flush,
}

/// The current and recent users of one shard.
#[derive(Debug)]
pub(in crate::shard) struct Users {
    table: Arc<UsageTable>,
    known: BTreeMap<User, Known>,
}

#[derive(Debug)]
struct Known {
    usage: Arc<Usage>,
    connections: u32,
    used_at: Time,
}

impl Users {
    pub(in crate::shard) fn new(table: Arc<UsageTable>) -> Self {
        Self { table, known: BTreeMap::new() }
    }

    /// Registers a connection. Returns the user it is counted under, which may be the overflow entry, and the
    /// counters.
    pub(in crate::shard) fn connected(&mut self, user: User, now: Time) -> (User, Arc<Usage>) {
        if self.known.len() >= USERS_MAX && !self.known.contains_key(&user) {
            self.forget(now, Duration::ZERO);
        }
        let apart = self.known.len() < USERS_MAX || self.known.contains_key(&user);
        let user = if apart { user } else { User::default() };
        let table = &self.table;
        let known = self.known.entry(user.clone()).or_insert_with(|| {
            let usage = Arc::default();
            table.add(&user, &usage);
            Known { usage, connections: 0, used_at: now }
        });
        known.connections += 1;
        known.used_at = now;
        (user, Arc::clone(&known.usage))
    }

    /// Records that one of the user's connections has closed.
    pub(in crate::shard) fn gone(&mut self, user: &User, now: Time) {
        if let Some(known) = self.known.get_mut(user) {
            known.connections = known.connections.saturating_sub(1);
            known.used_at = now;
        }
    }

    /// Expires users that have been disconnected for [`KEPT`].
    pub(in crate::shard) fn sweep(&mut self, now: Time) {
        self.forget(now, KEPT);
    }

    fn forget(&mut self, now: Time, after: Duration) {
        let stays = |known: &Known| known.connections > 0 || now.since(known.used_at) < after;
        let table = &self.table;
        self.known.retain(|user, known| {
            let stays = stays(known);
            if !stays {
                table.remove(user, &known.usage);
            }
            stays
        });
    }
}

impl Usage {
    pub(in crate::shard) fn count(&self, kind: Kind, bytes: u64, took: Duration) {
        match kind {
            Kind::Read => self.reads.count(bytes, took),
            Kind::Write => self.writes.count(bytes, took),
            Kind::Flush => self.flushes.count(bytes, took),
        }
    }

    fn add_to(&self, sum: &mut UsageCounts) {
        self.reads.add_to(&mut sum.reads);
        self.writes.add_to(&mut sum.writes);
        self.flushes.add_to(&mut sum.flushes);
        sum.refused += self.refused.load(Relaxed);
    }

    pub(in crate::shard) fn count_refused(&self) {
        self.refused.fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(n: u64) -> User {
        User { program: format!("p{n}"), volume: VolumeId(n) }
    }

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    #[test]
    fn requests_are_counted_by_user_and_kind() {
        let table = Arc::new(UsageTable::default());
        let mut users = Users::new(Arc::clone(&table));
        let (_, one) = users.connected(user(1), at(0));
        let (_, same) = users.connected(user(1), at(0));
        let (_, two) = users.connected(user(2), at(0));
        one.count(Kind::Read, 4096, Duration::from_micros(50));
        same.count(Kind::Read, 512, Duration::from_micros(51));
        two.count(Kind::Write, 1024, Duration::from_secs(9));
        let counts = table.counts();
        let reads = &counts[&user(1)].reads;
        assert_eq!((reads.ops, reads.bytes, reads.micros), (2, 4608, 101));
        assert_eq!(reads.within[..3], [1, 2, 2], "at a bound is within it");
        let writes = &counts[&user(2)].writes;
        assert_eq!((writes.ops, writes.within[LATENCY_BOUNDS_US.len() - 1]), (1, 0));
        assert_eq!(counts[&user(1)].writes, OpCounts::default());
    }

    #[test]
    fn a_user_is_forgotten_when_it_is_detached_and_idle() {
        let table = Arc::new(UsageTable::default());
        let mut users = Users::new(Arc::clone(&table));
        users.connected(user(1), at(0));
        users.connected(user(1), at(0));
        users.connected(user(2), at(0));
        users.gone(&user(1), at(10));
        users.gone(&user(2), at(10));
        users.sweep(at(9_999));
        assert_eq!(table.counts().len(), 1, "one connection of the first is left");
        users.gone(&user(1), at(10_000));
        users.sweep(at(10_000).after(KEPT / 2));
        assert_eq!(table.counts().len(), 1, "not for long enough");
        users.sweep(at(10_000).after(KEPT));
        assert!(table.counts().is_empty());
    }

    #[test]
    fn program_counters_never_decrease_while_any_shard_tracks_the_program() {
        let table = Arc::new(UsageTable::default());
        let mut shards = [Users::new(Arc::clone(&table)), Users::new(Arc::clone(&table))];
        for (shard, ops) in shards.iter_mut().zip([10, 1]) {
            let (_, usage) = shard.connected(user(1), at(0));
            (0..ops).for_each(|_| usage.count(Kind::Flush, 0, Duration::from_millis(1)));
        }
        shards[0].gone(&user(1), at(1));
        shards[0].sweep(at(1).after(KEPT));
        let flushes = &table.counts()[&user(1)].flushes;
        assert_eq!((flushes.ops, flushes.micros), (11, 11_000));
        shards[1].gone(&user(1), at(2));
        shards[1].sweep(at(2).after(KEPT));
        assert!(table.counts().is_empty());
    }

    /// INV-BOUND: the number of tracked users is limited.
    #[test]
    fn users_beyond_the_tracking_limit_are_aggregated() {
        let table = Arc::new(UsageTable::default());
        let mut users = Users::new(Arc::clone(&table));
        for n in 1..=USERS_MAX as u64 {
            assert_eq!(users.connected(user(n), at(0)).0, user(n));
        }
        let (as_whom, _) = users.connected(user(1_000), at(1));
        assert_eq!(as_whom, User::default());
        assert_eq!(table.counts().len(), USERS_MAX + 1);
        // A full table evicts disconnected users immediately.
        users.gone(&user(7), at(2));
        users.gone(&as_whom, at(2));
        assert_eq!(users.connected(user(1_001), at(3)).0, user(1_001));
        assert_eq!(table.counts().len(), USERS_MAX);
    }
}
