//! A shard's activity since its last telemetry report.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    rc::Rc,
    time::Duration,
};

use hdrhistogram::Histogram;
use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{SegmentId, SessionId, VolumeId},
    rpc,
};

use super::{Context, usage::Kind};

/// Pairs of session and segment counted per report (INV-BOUND). Requests to further pairs are left out.
const FLOWS_MAX: usize = 8_192;
/// Primaries whose size is reported although they were not written.
const IDLE_SIZES: usize = 256;
/// Replicas of a volume, and chunks of each, that are examined to find the volume's main device.
const DEVICE_SAMPLE: usize = 64;

/// An HDR histogram of microseconds. A bucket's midpoint is within about 3% of its values.
#[derive(Debug, Default)]
pub(crate) struct Timings(Option<Histogram<u32>>);

impl Timings {
    fn histogram(&mut self) -> &mut Histogram<u32> {
        self.0.get_or_insert_with(|| Histogram::new(1).expect("valid precision"))
    }

    fn record(&mut self, took: Duration) {
        let micros = took.as_micros().min(i32::MAX as u128) as u64;
        self.histogram().record(micros).expect("the histogram resizes itself");
    }

    pub(crate) fn add(&mut self, other: &Self) {
        if let Some(other) = &other.0 {
            self.histogram().add(other).expect("the histogram resizes itself");
        }
    }

    pub(crate) fn buckets(&self) -> Option<rpc::LatencyBuckets> {
        let histogram = self.0.as_ref()?;
        let (micros, counts) = histogram
            .iter_recorded()
            .map(|v| {
                (histogram.median_equivalent(v.value_iterated_to()) as u32, v.count_at_value())
            })
            .unzip();
        Some(rpc::LatencyBuckets { micros, counts })
    }
}

/// The origin of a connection's requests.
#[derive(Debug)]
pub(in crate::shard) struct Origin {
    pub(in crate::shard) session: SessionId,
    pub(in crate::shard) program: String,
    pub(in crate::shard) instance: String,
    /// The clone whose inherited data the connection reads.
    pub(in crate::shard) for_clone: Option<VolumeId>,
}

impl Origin {
    /// The volume whose share of a device a request uses.
    pub(in crate::shard) fn charged_volume(&self, segment: SegmentId, kind: Kind) -> VolumeId {
        // All writes of a volume must share one flow, which keeps a retry behind its original.
        self.for_clone.filter(|_| kind == Kind::Read).unwrap_or(segment.volume)
    }
}

/// One session's requests to one segment.
struct Flow {
    origin: Rc<Origin>,
    reads: Timings,
    writes: Timings,
    read_bytes: u64,
    write_bytes: u64,
}

/// What a shard contributes to a report.
#[derive(Debug, Default)]
pub struct ShardSample {
    pub(crate) clients: Vec<rpc::ClientActivity>,
    pub(crate) journal: Timings,
    pub(crate) sizes: Vec<rpc::SegmentSize>,
    /// Each watched volume, with the index of the device that holds most of its local data.
    pub(crate) own: Vec<(rpc::OwnLatency, usize)>,
}

/// Counts requests between samples. It is off until the first sample, so a cluster without telemetry pays nothing.
#[derive(Default)]
pub(in crate::shard) struct Recorder {
    is_on: bool,
    flows: BTreeMap<(SessionId, SegmentId), Flow>,
    journal: Timings,
    /// Local write latency of the migrating volumes.
    watched: BTreeMap<VolumeId, Timings>,
    /// The last idle segment whose size was reported.
    cursor: Option<SegmentId>,
}

impl Recorder {
    pub(in crate::shard) fn answered(
        &mut self,
        origin: &Rc<Origin>,
        segment: SegmentId,
        kind: Kind,
        bytes: u64,
        took: Duration,
    ) {
        // Flushes and extent queries move no data.
        if !self.is_on || kind == Kind::Flush || (kind == Kind::Read && bytes == 0) {
            return;
        }
        let is_full = self.flows.len() >= FLOWS_MAX;
        let flow = match self.flows.entry((origin.session, segment)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if is_full => return,
            Entry::Vacant(new) => new.insert(Flow {
                origin: Rc::clone(origin),
                reads: Timings::default(),
                writes: Timings::default(),
                read_bytes: 0,
                write_bytes: 0,
            }),
        };
        if kind == Kind::Read {
            flow.reads.record(took);
            flow.read_bytes += bytes;
        } else {
            flow.writes.record(took);
            flow.write_bytes += bytes;
        }
    }

    /// Records the time that the journal took to make a write durable.
    pub(in crate::shard) fn journaled(&mut self, volume: VolumeId, took: Duration) {
        if self.is_on {
            self.journal.record(took);
            self.delayed(volume, took);
        }
    }

    /// Records a delay of a write that this server alone caused.
    pub(in crate::shard) fn delayed(&mut self, volume: VolumeId, took: Duration) {
        if let Some(timings) = self.watched.get_mut(&volume) {
            timings.record(took);
        }
    }

    /// Returns the activity since the last call, and starts timing the writes of `watched`.
    pub(in crate::shard) fn sample(
        &mut self,
        cx: &Context<'_>,
        watched: &[VolumeId],
    ) -> ShardSample {
        let fresh = Recorder {
            is_on: true,
            watched: watched.iter().map(|&volume| (volume, Timings::default())).collect(),
            ..Recorder::default()
        };
        let Recorder { flows, journal, watched, cursor, .. } = std::mem::replace(self, fresh);

        let mut sized: Vec<SegmentId> = cx.replicas.led_after(cursor).take(IDLE_SIZES).collect();
        self.cursor = sized.get(IDLE_SIZES - 1).copied();

        let mut clients: Vec<rpc::ClientActivity> = Vec::new();
        let mut last = None;
        for ((session, segment), flow) in flows {
            if last.replace((session, segment.volume)) != Some((session, segment.volume)) {
                clients.push(rpc::ClientActivity {
                    volume: segment.volume.0,
                    program: flow.origin.program.clone(),
                    instance: flow.origin.instance.clone(),
                    segments: Vec::new(),
                });
            }
            let writes = flow.writes.buckets();
            sized.extend(writes.is_some().then_some(segment));
            clients.last_mut().expect("pushed above").segments.push(rpc::SegmentActivity {
                index: segment.index,
                reads: flow.reads.buckets(),
                writes,
                read_bytes: flow.read_bytes,
                write_bytes: flow.write_bytes,
            });
        }
        sized.sort_unstable();
        sized.dedup();

        let own = watched.into_iter().filter_map(|(volume, writes)| {
            let own =
                rpc::OwnLatency { volume: volume.0, writes: writes.buckets(), device_us: None };
            Some((own, cx.main_device(volume)?))
        });
        let sizes = sized.into_iter().filter_map(|segment| cx.size_of(segment)).collect();
        ShardSample { clients, journal, sizes, own: own.collect() }
    }
}

impl Context<'_> {
    fn size_of(&self, segment: SegmentId) -> Option<rpc::SegmentSize> {
        let replica = self.replicas.of_segment(segment)?;
        let coded = u64::from(replica.coded().chunks().len());
        replica.leads().then(|| rpc::SegmentSize {
            volume: segment.volume.0,
            index: segment.index,
            bytes: (self.contents.chunk_count(replica.id()) + coded) * CHUNK_BYTES,
        })
    }

    /// Returns `None` if the shard has no replica of `volume`. Data that is not yet destaged counts for the fastest
    /// device.
    fn main_device(&self, volume: VolumeId) -> Option<usize> {
        let mut replicas = self.replicas.of_volume(volume).take(DEVICE_SAMPLE).peekable();
        replicas.peek()?;
        let mut chunks = BTreeMap::<usize, usize>::new();
        for replica in replicas {
            for (_, device) in self.contents.chunk_devices(replica.id(), 0).take(DEVICE_SAMPLE) {
                *chunks.entry(device).or_default() += 1;
            }
        }
        Some(chunks.into_iter().max_by_key(|&(_, count)| count).map_or(0, |(device, _)| device))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_keep_every_sample_within_four_percent() {
        for micros in [1, 33, 999, 41_000, 7_000_000, 2_000_000_000] {
            let mut timings = Timings::default();
            (0..3).for_each(|_| timings.record(Duration::from_micros(micros)));
            let buckets = timings.buckets().expect("recorded");
            assert_eq!(buckets.counts, [3]);
            assert!(u64::from(buckets.micros[0]).abs_diff(micros) * 25 <= micros, "{buckets:?}");
        }
    }

    #[test]
    fn the_number_of_flows_is_bounded() {
        let origin = Rc::new(Origin {
            session: SessionId(1),
            program: "p".into(),
            instance: "i".into(),
            for_clone: None,
        });
        let mut recorder = Recorder { is_on: true, ..Recorder::default() };
        for index in (0..2 * FLOWS_MAX as u32).chain([0]) {
            let segment = SegmentId { volume: VolumeId(1), index };
            recorder.answered(&origin, segment, Kind::Read, 512, Duration::ZERO);
        }
        assert_eq!(recorder.flows.len(), FLOWS_MAX);
        assert_eq!(recorder.flows.values().next().map(|flow| flow.read_bytes), Some(1024));
    }
}
