//! The embedded time-series store: a RocksDB database of its own, separate from the Raft state.
//!
//! A point's key is its tier, time partition, series id and time. Expiry deletes whole partitions, which are
//! contiguous ranges. A value is a sum and a count, so that means stay exact across roll-ups and restarts.
//!
//! Most samples are zeroes from idle volumes. A zero only adds to a count, so one point holds the counts of zeroes for
//! a whole group of series. A query adds these counts to each series' own points.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use rocksdb::{DB, DBCompressionType, Direction, IteratorMode, Options, WriteBatch};
use serde::{Deserialize, Serialize};

use super::{Error, HistoryConfig, Labels, POINTS_MAX, Query, Series, samples::Sample};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// First byte of the keys that describe a series, and the key of the last series id.
const SERIES: u8 = 0;
const LAST_ID: [u8; 1] = [255];
/// Series kept at most (INV-BOUND).
const SERIES_MAX: usize = 100_000;
/// The number of consecutive series ids whose counts of zero samples are stored in one shared point.
const GROUP_SERIES: usize = 128;

/// One resolution. Times are in milliseconds.
struct Tier {
    tag: u8,
    resolution: u64,
    partition: u64,
    retention: u64,
}

/// The tiers, finest resolution first. A tier's partition length is a multiple of the next tier's resolution.
const TIERS: [Tier; 3] = [
    Tier { tag: 1, resolution: 1, partition: HOUR, retention: 2 * DAY },
    Tier { tag: 2, resolution: MINUTE, partition: DAY, retention: 30 * DAY },
    Tier { tag: 3, resolution: HOUR, partition: 7 * DAY, retention: u64::MAX },
];

impl Tier {
    /// The key of the point that covers `time`.
    fn key(&self, id: u64, time: u64) -> Vec<u8> {
        key(self.tag, &[floor(time, self.partition), id, floor(time, self.resolution)])
    }
}

/// Returns the id of the group that contains series `id`, and the series' index in that group. Group ids never equal series ids.
fn group_of(id: u64) -> (u64, usize) {
    ((1 << 63) | (id / GROUP_SERIES as u64), id as usize % GROUP_SERIES)
}

/// The count of zero samples at `index` in a group's point. A `u16` suffices, because an hour has at most 36,000 frames.
fn zeroes_at(point: &[u8], index: usize) -> u16 {
    point.as_chunks().0.get(index).copied().map_or(0, u16::from_le_bytes)
}

fn key(tag: u8, parts: &[u64]) -> Vec<u8> {
    [tag].into_iter().chain(parts.iter().flat_map(|part| part.to_be_bytes())).collect()
}

/// The `index`th number after a key's tag.
fn part(key: &[u8], index: usize) -> Option<u64> {
    Some(u64::from_be_bytes(*key.get(1 + 8 * index..)?.first_chunk()?))
}

fn floor(time: u64, unit: u64) -> u64 {
    time - time % unit
}

#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    sum: f64,
    count: u32,
}

impl Mean {
    fn add(&mut self, other: Self) {
        self.sum += other.sum;
        self.count = self.count.saturating_add(other.count);
    }

    fn encode(self) -> Vec<u8> {
        [&self.sum.to_le_bytes()[..], &self.count.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (sum, count) = bytes.split_first_chunk()?;
        Some(Self {
            sum: f64::from_le_bytes(*sum),
            count: u32::from_le_bytes(count.try_into().ok()?),
        })
    }
}

/// The stored description of a series.
#[derive(Serialize, Deserialize)]
struct Row {
    metric: String,
    labels: Arc<Labels>,
    /// The hour of the last sample.
    written_ms: u64,
}

#[derive(Default)]
struct Known {
    metric: String,
    id: u64,
    written_ms: u64,
    /// The open point of each roll-up, with its time.
    open: [Option<(u64, Mean)>; 2],
}

impl Known {
    fn append(
        &mut self,
        db: &DB,
        batch: &mut WriteBatch,
        time_ms: u64,
        value: f64,
    ) -> Result<(), rocksdb::Error> {
        let sample = Mean { sum: value, count: 1 };
        batch.put(TIERS[0].key(self.id, time_ms), sample.encode());
        for (tier, open) in TIERS[1..].iter().zip(&mut self.open) {
            let time = floor(time_ms, tier.resolution);
            let key = tier.key(self.id, time_ms);
            let mut mean = match *open {
                Some((start, mean)) if start == time => mean,
                _ => db.get(&key)?.and_then(|v| Mean::decode(&v)).unwrap_or_default(),
            };
            mean.add(sample);
            *open = Some((time, mean));
            batch.put(key, mean.encode());
        }
        Ok(())
    }
}

pub(super) struct Embedded {
    db: DB,
    /// The series, grouped by their labels, because comparing labels is slow and several metrics have the same labels.
    series: BTreeMap<Arc<Labels>, Vec<Known>>,
    series_max: usize,
    last_id: u64,
    bytes_max: u64,
    retention_ms: u64,
    /// While this is false, nothing expires by its age.
    pub(super) trusts_clock: bool,
}

impl Embedded {
    pub(super) fn open(dir: &Path, config: &HistoryConfig) -> Result<Self, rocksdb::Error> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compression_type(DBCompressionType::Zstd);
        options.set_write_buffer_size((config.bytes_max / 8).min(8 << 20) as usize);
        options.set_target_file_size_base(8 << 20);
        options.set_max_open_files(64);
        options.set_max_manifest_file_size(4 << 20);
        options.set_log_level(rocksdb::LogLevel::Warn);
        options.set_max_log_file_size(1 << 20);
        options.set_keep_log_file_num(2);
        options.set_stats_dump_period_sec(0);
        let db = DB::open(&options, dir)?;
        let mut series = BTreeMap::<_, Vec<_>>::new();
        for item in db.iterator(IteratorMode::Start) {
            let (key, value) = item?;
            if key.first() != Some(&SERIES) {
                break;
            }
            if let (Some(id), Ok(row)) = (part(&key, 0), serde_json::from_slice::<Row>(&value)) {
                let Row { metric, labels, written_ms } = row;
                series.entry(labels).or_default().push(Known {
                    metric,
                    id,
                    written_ms,
                    ..Known::default()
                });
            }
        }
        let last_id =
            db.get(LAST_ID)?.and_then(|id| id.try_into().ok()).map_or(0, u64::from_be_bytes);
        let retention_ms = u64::try_from(config.retention.as_millis()).unwrap_or(u64::MAX);
        let series_max = SERIES_MAX;
        let bytes_max = config.bytes_max;
        Ok(Self { db, series, series_max, last_id, bytes_max, retention_ms, trusts_clock: true })
    }

    /// Stores the samples of one frame. Returns the number that the series limit excluded. After an error, the
    /// store must be reopened.
    pub(super) fn append(
        &mut self,
        time_ms: u64,
        samples: &[Sample],
    ) -> Result<usize, rocksdb::Error> {
        let mut batch = WriteBatch::default();
        let mut dropped = 0;
        self.evict_series(time_ms, samples.len(), &mut batch);
        let mut count: usize = self.series.values().map(Vec::len).sum();
        let written_ms = floor(time_ms, HOUR);
        let mut zeroes = BTreeMap::new();
        for object in samples.chunk_by(|a, b| a.labels == b.labels) {
            let series = self.series.entry(Arc::clone(&object[0].labels)).or_default();
            for Sample { metric, labels, value } in object {
                let found = series.iter().position(|known| known.metric == *metric);
                if found.is_none() && count >= self.series_max {
                    dropped += 1;
                    continue;
                }
                let index = found.unwrap_or_else(|| {
                    count += 1;
                    self.last_id += 1;
                    let metric = metric.clone();
                    let id = self.last_id;
                    series.push(Known { metric, id, written_ms: u64::MAX, ..Known::default() });
                    series.len() - 1
                });
                let known = &mut series[index];
                if std::mem::replace(&mut known.written_ms, written_ms) != written_ms {
                    let row =
                        Row { metric: metric.clone(), labels: Arc::clone(labels), written_ms };
                    batch.put(
                        key(SERIES, &[known.id]),
                        serde_json::to_vec(&row).expect("string keys"),
                    );
                }
                if *value == 0.0 {
                    let (group, index) = group_of(known.id);
                    zeroes.entry(group).or_insert([false; GROUP_SERIES])[index] = true;
                } else {
                    known.append(&self.db, &mut batch, time_ms, *value)?;
                }
            }
        }
        for (group, are_zero) in zeroes {
            for key in TIERS.iter().map(|tier| tier.key(group, time_ms)) {
                let point = self.db.get(&key)?.unwrap_or_default();
                let count = |index| zeroes_at(&point, index).saturating_add(are_zero[index].into());
                batch.put(
                    key,
                    (0..GROUP_SERIES).map(count).flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
                );
            }
        }
        batch.put(LAST_ID, self.last_id.to_be_bytes());
        self.db.write(batch)?;
        self.expire(time_ms)?;
        Ok(dropped)
    }

    /// Forgets expired series. To make room for `wanted` series, also forgets the series that stopped receiving samples
    /// longest ago. Their points remain until their partitions expire.
    fn evict_series(&mut self, now: u64, wanted: usize, batch: &mut WriteBatch) {
        let age = |known: &Known| now.saturating_sub(known.written_ms + HOUR);
        let (mut ended, live): (Vec<_>, Vec<_>) =
            self.series.values().flatten().map(age).partition(|&age| age > HOUR);
        let room = self.series_max.saturating_sub(wanted.max(live.len()));
        ended.sort_unstable();
        let retention_ms = if self.trusts_clock { self.retention_ms } else { u64::MAX };
        let limit = ended.get(room).map_or(retention_ms, |&age| age.min(retention_ms));
        self.series.retain(|_, series| {
            for known in series.extract_if(.., |known| age(known) >= limit) {
                batch.delete(key(SERIES, &[known.id]));
            }
            !series.is_empty()
        });
    }

    /// The start of the tier's first partition at or after `from`.
    fn partition_from(&self, tier: &Tier, from: u64) -> Result<Option<u64>, rocksdb::Error> {
        let start = key(tier.tag, &[from]);
        let first = self.db.iterator(IteratorMode::From(&start, Direction::Forward)).next();
        let first = first.transpose()?.filter(|(key, _)| key.first() == Some(&tier.tag));
        Ok(first.and_then(|(key, _)| part(&key, 0)))
    }

    fn delete_before(&self, tier: &Tier, end: u64) -> Result<(), rocksdb::Error> {
        let from = key(tier.tag, &[0]);
        let to = key(tier.tag, &[end]);
        let mut batch = WriteBatch::default();
        batch.delete_range(&from, &to);
        self.db.write(batch)?;
        self.db.delete_file_in_range(&from, &to)?;
        self.db.compact_range(Some(&from), Some(&to));
        Ok(())
    }

    fn bytes(&self) -> Result<u64, rocksdb::Error> {
        Ok(self.db.property_int_value("rocksdb.live-sst-files-size")?.unwrap_or(0))
    }

    /// Applies the retention times, and then the size limit.
    fn expire(&self, now: u64) -> Result<(), rocksdb::Error> {
        for tier in TIERS.iter().filter(|_| self.trusts_clock) {
            let end =
                floor(now.saturating_sub(tier.retention.min(self.retention_ms)), tier.partition);
            if self.partition_from(tier, 0)?.is_some_and(|oldest| oldest < end) {
                self.delete_before(tier, end)?;
            }
        }
        // A background memtable flush can push the size over the limit between two checks. Each iteration
        // therefore considers all tiers, so that roll-ups are not evicted ahead of old raw samples.
        while self.bytes()? > self.bytes_max
            && let Some((tier, start)) = self.next_to_evict(now)?
        {
            self.delete_before(tier, start + tier.partition)?;
        }
        Ok(())
    }

    /// Returns the tier and start time of the next partition to evict when the store is too large.
    ///
    /// Partitions that ended before `now` are evicted first: highest-resolution tier first, and oldest first
    /// within a tier. Partitions that still receive samples are evicted only when no other remains.
    fn next_to_evict(&self, now: u64) -> Result<Option<(&'static Tier, u64)>, rocksdb::Error> {
        let mut current = None;
        for tier in &TIERS {
            let Some(oldest) = self.partition_from(tier, 0)? else { continue };
            if oldest < floor(now, tier.partition) {
                return Ok(Some((tier, oldest)));
            }
            current.get_or_insert((tier, oldest));
        }
        Ok(current)
    }

    /// Reads from the coarsest tier that fits the step, and from coarser ones where that tier has expired.
    pub(super) fn query(&self, query: &Query) -> Result<Vec<Series>, Error> {
        let first = TIERS.iter().rposition(|tier| query.step_ms.is_multiple_of(tier.resolution));
        let mut spans = Vec::new();
        let mut to = query.to_ms;
        for tier in &TIERS[first.unwrap_or(0)..] {
            let mut next = floor(query.from_ms, tier.partition);
            while let Some(start) = self.partition_from(tier, next)?.filter(|&start| start < to) {
                spans.push((tier, start, to));
                next = start + tier.partition;
            }
            to = to.min(self.partition_from(tier, 0)?.unwrap_or(to));
        }

        let named = self.series.iter().filter_map(|(labels, series)| {
            Some((labels, series.iter().find(|known| known.metric == query.metric)?))
        });
        let mut found = Vec::new();
        let mut count = 0;
        let mut cursor = self.db.raw_iterator();
        for (labels, known) in named {
            if !query.labels.iter().all(|(name, value)| labels.get(name) == Some(value)) {
                continue;
            }
            let mut means = BTreeMap::<u64, Mean>::new();
            let (group, index) = group_of(known.id);
            for (&(tier, start, to), id) in
                spans.iter().flat_map(|span| [(span, known.id), (span, group)])
            {
                let end = key(tier.tag, &[start, id, to]);
                cursor.seek(key(tier.tag, &[start, id, query.from_ms]));
                while let Some((key, value)) = cursor.item().filter(|(key, _)| **key < *end) {
                    let mean = if id == group {
                        Mean { sum: 0.0, count: zeroes_at(value, index).into() }
                    } else {
                        Mean::decode(value).unwrap_or_default()
                    };
                    if let Some(time) = part(key, 2).filter(|_| mean.count > 0) {
                        means.entry(floor(time, query.step_ms)).or_default().add(mean);
                    }
                    cursor.next();
                }
                cursor.status()?;
            }
            count += means.len();
            if count > POINTS_MAX {
                return Err(Error::TooLarge);
            }
            if !means.is_empty() {
                let points =
                    means.into_iter().map(|(t, mean)| (t, mean.sum / f64::from(mean.count)));
                found.push(Series { labels: Labels::clone(labels), points: points.collect() });
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// A multiple of every partition length.
    const START: u64 = 2_800 * 7 * DAY;

    fn sample(volume: usize, value: f64) -> Sample {
        let labels = Arc::new([("volume".to_owned(), volume.to_string())].into());
        Sample { metric: "m".to_owned(), labels, value }
    }

    /// The points of one volume, with times relative to [`START`].
    fn read(store: &Embedded, volume: usize, step_ms: u64) -> Vec<(u64, f64)> {
        let labels = vec![("volume".to_owned(), volume.to_string())];
        let query = Query { metric: "m".into(), labels, from_ms: START, to_ms: 2 * START, step_ms };
        let points = store.query(&query).unwrap().into_iter().flat_map(|series| series.points);
        points.map(|(time, value)| (time - START, value)).collect()
    }

    #[test]
    fn every_step_gives_the_mean_of_its_samples_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let mut written = Vec::new();
        let mut time = 0;
        let open = || Embedded::open(dir.path(), &HistoryConfig::default()).unwrap();
        for _ in 0..4 {
            let mut store = open();
            for _ in 0..200 {
                time += random.random_range(1..30_000);
                let value = f64::from(random.random_range(-1_000..1_000_i32).max(0));
                store.append(START + time, &[sample(1, value), sample(2, -1.0)]).unwrap();
                written.push((time, value));
            }
        }
        let store = open();
        for step in [1, 7_000, MINUTE, 5 * MINUTE, HOUR, DAY] {
            let groups = written.chunk_by(|a, b| a.0 / step == b.0 / step);
            let mean = |group: &[(u64, f64)]| {
                (
                    floor(group[0].0, step),
                    group.iter().map(|p| p.1).sum::<f64>() / group.len() as f64,
                )
            };
            assert_eq!(read(&store, 1, step), groups.map(mean).collect::<Vec<_>>(), "step {step}");
        }
    }

    #[test]
    fn idle_series_share_their_writes_and_keep_their_gaps() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Embedded::open(dir.path(), &HistoryConfig::default()).unwrap();
        let samples: Vec<_> = (0..1_000).map(|volume| sample(volume, 0.0)).collect();
        store.append(START, &samples).unwrap();
        let before = store.db.latest_sequence_number();
        store.append(START + 1, &samples[..999]).unwrap();
        // One write for each of eight groups in three tiers, and one for the last series id.
        assert_eq!(store.db.latest_sequence_number() - before, 8 * 3 + 1);
        assert_eq!(read(&store, 998, 1), [(0, 0.0), (1, 0.0)]);
        assert_eq!(read(&store, 999, 1), [(0, 0.0)]);
    }

    #[test]
    fn old_samples_survive_as_roll_ups_until_the_retention_ends() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            HistoryConfig { retention: Duration::from_hours(60 * 24), ..HistoryConfig::default() };
        let mut store = Embedded::open(dir.path(), &config).unwrap();
        for (time, value) in [(1_000, 1.0), (2_000, 3.0), (MINUTE, 8.0)] {
            store.append(START + time, &[sample(1, value)]).unwrap();
        }
        let mut on_day = |day| {
            store.append(START + day * DAY, &[sample(1, 0.0)]).unwrap();
            read(&store, 1, 1_000).into_iter().filter(|point| point.0 < DAY).collect::<Vec<_>>()
        };
        assert_eq!(on_day(1), [(1_000, 1.0), (2_000, 3.0), (MINUTE, 8.0)]);
        assert_eq!(on_day(3), [(0, 2.0), (MINUTE, 8.0)]);
        assert_eq!(on_day(32), [(0, 4.0)]);
        assert_eq!(on_day(70), []);
    }

    #[test]
    fn the_series_limit_drops_new_series_until_old_ones_have_ended() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Embedded::open(dir.path(), &HistoryConfig::default()).unwrap();
        store.series_max = 2;
        let samples =
            |volumes: &[usize]| volumes.iter().map(|&v| sample(v, v as f64)).collect::<Vec<_>>();
        assert_eq!(store.append(START, &samples(&[1, 2, 3])).unwrap(), 1);
        assert_eq!(store.append(START + 2 * HOUR, &samples(&[1])).unwrap(), 0);
        assert_eq!(store.append(START + 3 * HOUR, &samples(&[1, 3])).unwrap(), 0);
        assert_eq!((read(&store, 2, HOUR), read(&store, 3, HOUR)), (vec![], vec![(3 * HOUR, 3.0)]));
        assert_eq!(read(&store, 1, HOUR).len(), 3);
    }

    #[test]
    fn eviction_takes_closed_partitions_before_open_ones_and_fine_tiers_before_coarse_ones() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Embedded::open(dir.path(), &HistoryConfig::default()).unwrap();
        let now = 7 * DAY + HOUR;
        for time in [6 * DAY, 7 * DAY, now] {
            store.append(START + time, &[sample(1, 1.0)]).unwrap();
        }
        let mut evicted = Vec::new();
        while let Some((tier, start)) = store.next_to_evict(START + now).unwrap() {
            store.delete_before(tier, start + tier.partition).unwrap();
            evicted.push((tier.resolution, start - START));
        }
        let closed = [(1, 6 * DAY), (1, 7 * DAY), (MINUTE, 6 * DAY), (HOUR, 0)];
        let open = [(1, now), (MINUTE, 7 * DAY), (HOUR, 7 * DAY)];
        assert_eq!(evicted, [&closed[..], &open].concat());
    }

    #[test]
    fn the_size_limit_gives_up_old_detail_first() {
        let dir = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(2);
        let config = HistoryConfig { bytes_max: 1 << 20, ..HistoryConfig::default() };
        let mut store = Embedded::open(dir.path(), &config).unwrap();
        // 1.6 MB of incompressible values.
        for frame in 0..1_000 {
            let samples: Vec<_> = (0..200).map(|volume| sample(volume, random.random())).collect();
            store.append(START + frame / 100 * HOUR + frame % 100 * 100, &samples).unwrap();
        }
        store.db.flush().unwrap();
        store.expire(START + 9 * HOUR).unwrap();
        assert!(store.bytes().unwrap() <= config.bytes_max);
        let points = read(&store, 7, 100);
        let in_hour = |hour| points.iter().filter(|point| point.0 / HOUR == hour).count();
        assert_eq!((in_hour(0), in_hour(9)), (1, 100));
    }
}
