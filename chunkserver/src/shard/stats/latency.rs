//! Latency sampling for slow-server detection: replication to peers, local journal writes and local reads.
//!
//! A shard times one operation of each kind per server at a time, so the overhead does not grow with load.
//! Samples include waits for backpressure, which is reported beside them: an observer cannot know that of its peers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tidewater_proto::{
    geometry::{BLOCK_BYTES, Extent},
    ids::{ReplicaId, Sequence, ServerId},
    peer::{FromPrimary, PeerMessage, ToPrimary, Wire},
    rpc::Backpressure,
};

use super::Context;
use crate::{
    replica::{Replica, Time, entry_bytes},
    shard::{Job, Local, Purpose, ReadJob, Replicas},
    store::Ticket,
};

/// Maximum samples kept per server between heartbeats.
const SAMPLES_MAX: usize = 64;
/// Local I/O pending for this long yields a sample at every heartbeat, because hung I/O may never complete
/// and may block the shard's thread.
const HANGS_AFTER: Duration = Duration::from_millis(100);
/// Larger reads are not sampled, because their size alone can make them slow.
const READ_BYTES_MAX: u64 = 64 << 10;
/// Assumed throughput. Transfer time at this rate is subtracted from samples, so that a busy server does not
/// look slow.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// A peer sample is abandoned after this time, on the assumption that the acknowledgement was lost.
const OPEN_MAX: Duration = Duration::from_secs(5);

/// Time allowed for transferring `bytes`.
fn time_for(bytes: u64) -> Duration {
    Duration::from_micros(bytes * 1_000_000 / BYTES_PER_SECOND)
}

/// The duration of one operation, split at its transfer allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    excess: Duration,
    deducted: Duration,
}

impl Sample {
    fn new(took: Duration, allowance: Duration) -> Self {
        Self { excess: took.saturating_sub(allowance), deducted: took.min(allowance) }
    }
}

/// A server's latency since the last heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// The measured server.
    pub server: ServerId,
    /// Median of the samples.
    pub median: Duration,
    /// The transfer time that was deducted from `median`.
    pub deducted: Duration,
    /// Number of samples.
    pub samples: u32,
}

/// Latency samples, written by the shard threads and drained by the heartbeat. The lock is held only briefly.
#[derive(Debug, Default)]
pub struct Latencies(Mutex<Recorded>);

#[derive(Debug, Default)]
struct Recorded {
    samples: BTreeMap<ServerId, Vec<Sample>>,
    /// The journal write being timed on each shard: local server id, start time and transfer allowance.
    at_work: BTreeMap<usize, (ServerId, Time, Duration)>,
    /// Samples of local reads. `reading` has the start time and transfer allowance of each shard's pending
    /// sample.
    reads: Vec<Sample>,
    reading: BTreeMap<usize, (Time, Duration)>,
    backpressure: Backpressure,
    /// A link was saturated since the last heartbeat.
    is_saturated: bool,
    /// Pending reads may be waiting for a device that the watchdog will take out of service.
    has_stalled_device: bool,
}

impl Recorded {
    fn add(&mut self, server: ServerId, took: Sample) {
        let samples = self.samples.entry(server).or_default();
        if samples.len() < SAMPLES_MAX {
            samples.push(took);
        }
    }
}

impl Latencies {
    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn noted(&self, server: ServerId, took: Sample) {
        self.lock().add(server, took);
    }

    fn journal_begins(&self, shard: usize, server: ServerId, now: Time, allowance: Duration) {
        self.lock().at_work.insert(shard, (server, now, allowance));
    }

    fn journal_ends(&self, shard: usize, now: Time) {
        let mut noted = self.lock();
        if let Some((server, since, may)) = noted.at_work.remove(&shard) {
            noted.add(server, Sample::new(now.since(since), may));
        }
    }

    fn read_begins(&self, shard: usize, now: Time, bytes: u64) {
        self.lock().reading.insert(shard, (now, time_for(bytes)));
    }

    fn read_ends(&self, shard: usize, now: Time) {
        let mut noted = self.lock();
        if let Some((since, may)) = noted.reading.remove(&shard)
            && noted.reads.len() < SAMPLES_MAX
        {
            noted.reads.push(Sample::new(now.since(since), may));
        }
    }

    fn read_forgotten(&self, shard: usize) {
        self.lock().reading.remove(&shard);
    }

    /// Returns the backpressure of all shards since the last call.
    pub fn take_backpressure(&self) -> Backpressure {
        std::mem::take(&mut self.lock().backpressure)
    }

    /// Drains the samples and returns each server's median. The local server `own` gets the higher of its
    /// journal and read medians.
    pub fn take(&self, own: ServerId, now: Time) -> Vec<Latency> {
        let mut noted = self.lock();
        let took = |since, may| Sample::new(now.since(since), may);
        let hangs = noted.at_work.values().map(|&(s, since, may)| (s, took(since, may)));
        let hangs: Vec<_> = hangs.filter(|(_, took)| took.excess >= HANGS_AFTER).collect();
        for (server, took) in hangs {
            noted.add(server, took);
        }
        let mut samples = std::mem::take(&mut noted.samples);
        if std::mem::take(&mut noted.is_saturated) {
            samples.retain(|server, _| *server == own);
        }
        let mut reads = std::mem::take(&mut noted.reads);
        let waiting = noted.reading.values().map(|&(since, may)| took(since, may));
        reads
            .extend(waiting.filter(|took| took.excess >= HANGS_AFTER && !noted.has_stalled_device));
        drop(noted);
        let mut all: Vec<_> =
            samples.into_iter().filter_map(|(s, took)| latency(s, took)).collect();
        if let Some(reads) = latency(own, reads) {
            match all.iter_mut().find(|latency| latency.server == own) {
                Some(journal) if journal.median < reads.median => *journal = reads,
                Some(_) => {}
                None => all.push(reads),
            }
        }
        all
    }
}

fn latency(server: ServerId, mut took: Vec<Sample>) -> Option<Latency> {
    let samples = took.len() as u32;
    took.sort_unstable();
    let Sample { excess, deducted } = *took.get(took.len() / 2)?;
    Some(Latency { server, median: excess, deducted, samples })
}

/// Whether the recipient of `wire` is a member of its replica set.
fn is_for_member(replicas: &Replicas, wire: &Wire) -> bool {
    replicas.records.get(&wire.segment).is_some_and(|record| record.member(wire.to).is_some())
}

/// A timed entry that a peer has not yet acknowledged as durable.
#[derive(Clone, Copy, Debug)]
struct Sent {
    /// The local replica that sent the entry.
    primary: ReplicaId,
    sequence: Sequence,
    at: Time,
    /// Time allowed for transferring this entry and all earlier uncommitted entries.
    allowance: Duration,
}

/// The operations that a shard is currently timing.
#[derive(Debug, Default)]
pub(in crate::shard) struct Stopwatches {
    latencies: Arc<Latencies>,
    sent: BTreeMap<ServerId, Sent>,
    /// The local journal record being timed.
    own: Option<Ticket>,
    /// Whether a probe write to the journal is in progress.
    probes: bool,
    /// Job tag of the local read being timed.
    read: Option<u64>,
}

impl Stopwatches {
    pub(super) fn new(latencies: Arc<Latencies>) -> Self {
        Self { latencies, ..Self::default() }
    }

    /// Records the journal's delays since the last call, and the duration of a destage round.
    pub(in crate::shard) fn note_pacing(&self, delay: Duration, round: Duration) {
        let report = &mut self.latencies.lock().backpressure;
        report.delay_us = report.delay_us.max(delay.as_micros() as u64);
        report.round_ms = report.round_ms.max(round.as_millis() as u64);
    }

    /// Records whether one of a tier's devices has stalled. That costs the device's replicas, not the whole server's.
    pub(in crate::shard) fn note_stalled_device(&self, has_stalled_device: bool) {
        self.latencies.lock().has_stalled_device = has_stalled_device;
    }

    /// Records that the store had no room for the entry in `wire`. Primaries time only the entries for members.
    pub(in crate::shard) fn note_refusal(&self, replicas: &Replicas, wire: &Wire) {
        self.latencies.lock().backpressure.refused |= is_for_member(replicas, wire);
    }

    /// Records that a link is saturated. All of a server's connections share its network interface, so no latency
    /// between it and any peer says anything about a disk. Meta excuses the peers' samples as it does after a refusal.
    pub(in crate::shard) fn note_saturation(&mut self) {
        self.sent.clear();
        let mut noted = self.latencies.lock();
        noted.is_saturated = true;
        noted.backpressure.refused = true;
    }

    /// Abandons the pending sample for a disconnected server, because the entry may be lost.
    pub(in crate::shard) fn disconnected(&mut self, server: ServerId) {
        self.sent.remove(&server);
    }

    /// Starts timing an outgoing entry. Only members are timed, because learners may have a large backlog.
    pub(in crate::shard) fn time_entry(&mut self, cx: &Context<'_>, server: ServerId, wire: &Wire) {
        let PeerMessage::Primary(FromPrimary::Append { entry, .. }) = &wire.message else { return };
        let open = self.sent.get(&server);
        if open.is_some_and(|open| cx.local.now().since(open.at) < OPEN_MAX) {
            return;
        }
        if is_for_member(cx.replicas, wire) {
            let sequence = entry.position.sequence;
            let led = cx.replicas.get(wire.from).into_iter();
            let bytes = led.flat_map(Replica::uncommitted).map(entry_bytes).sum();
            let allowance = time_for(bytes);
            let sent = Sent { primary: wire.from, sequence, at: cx.local.now(), allowance };
            self.sent.insert(server, sent);
        }
    }

    /// Records a sample if `wire` acknowledges the timed entry.
    pub(in crate::shard) fn time_answer(&mut self, local: &Local, server: ServerId, wire: &Wire) {
        let PeerMessage::Answer(ToPrimary::Appended { durable, filling: None, .. }) = wire.message
        else {
            return;
        };
        let Some(open) = self.sent.get(&server) else { return };
        if open.primary == wire.to && durable >= open.sequence {
            let took = Sample::new(local.now().since(open.at), open.allowance);
            self.latencies.noted(server, took);
            self.sent.remove(&server);
        }
    }

    /// Starts timing a journal record, unless another write is being timed. `bytes` are not yet durable.
    pub(in crate::shard) fn time_record(&mut self, local: &Local, ticket: Ticket, bytes: u64) {
        if self.own.is_none() && !self.probes {
            self.own = Some(ticket);
            let allowance = time_for(bytes);
            self.latencies.journal_begins(local.index, local.server, local.now(), allowance);
        }
    }

    /// Records a journal sample if `ticket` covers the timed write.
    pub(in crate::shard) fn time_durable(&mut self, local: &Local, ticket: Ticket) {
        // The probe may have been written in the same batch as these records.
        let probed = std::mem::take(&mut self.probes);
        if self.own.take_if(|timed| *timed <= ticket).is_some() || probed {
            self.latencies.journal_ends(local.index, local.now());
        }
    }

    /// Records the sample for a completed journal probe.
    pub(in crate::shard) fn time_probe(&mut self, local: &Local) {
        if std::mem::take(&mut self.probes) {
            self.latencies.journal_ends(local.index, local.now());
        }
    }

    /// Starts timing a small read. Throttled and rotational devices are expected to be slow and are not
    /// sampled.
    pub(in crate::shard) fn time_read(&mut self, cx: &Context<'_>, job: u64, extent: Extent) {
        if self.read.is_none() && extent.len() <= READ_BYTES_MAX && cx.contents.store.is_quick() {
            self.read = Some(job);
            let bytes = cx.reads.bytes_being_read() + extent.len();
            self.latencies.read_begins(cx.local.index, cx.local.now(), bytes);
        }
    }

    /// Discards the sample of a read that was served from memory.
    pub(in crate::shard) fn forget_read(&mut self, local: &Local, job: u64) {
        if self.read.take_if(|timed| *timed == job).is_some() {
            self.latencies.read_forgotten(local.index);
        }
    }

    /// Records a sample if `job` is the timed read.
    pub(in crate::shard) fn time_read_end(&mut self, local: &Local, job: u64) {
        if self.read.take_if(|timed| *timed == job).is_some() {
            self.latencies.read_ends(local.index, local.now());
        }
    }

    /// Issues a probe read, to measure latency even if the server has no readers or no replicas.
    pub(in crate::shard) fn probe_reads(&mut self, cx: &mut Context<'_>) {
        if self.read.is_none() {
            let extent = Extent::new(0, BLOCK_BYTES, BLOCK_BYTES).expect("a block");
            let read = ReadJob::new(ReplicaId::default(), extent, Purpose::Probe);
            let tag = cx.jobs.start(Job::Read(read));
            self.time_read(cx, tag, extent);
            cx.reads.probe_devices(tag);
            cx.local.wake();
        }
    }

    /// Issues a probe write to measure the latency of an idle journal.
    pub(in crate::shard) fn probe_journal(&mut self, cx: &mut Context<'_>) {
        if !self.probes && self.own.is_none() && cx.journal.probe(cx.contents, cx.destaging) {
            self.probes = true;
            let local = cx.local;
            self.latencies.journal_begins(local.index, local.server, local.now(), Duration::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(ms: u64) -> Sample {
        Sample::new(Duration::from_millis(ms), Duration::ZERO)
    }

    #[test]
    fn the_deducted_transfer_time_is_reported() {
        let latencies = Latencies::default();
        let own = ServerId(1);
        for (ms, expected) in [(45, [0, 45]), (200, [75, 125])] {
            latencies.noted(own, Sample::new(Duration::from_millis(ms), time_for(8 << 20)));
            let found = latencies.take(own, Time::default())[0];
            assert_eq!([found.median, found.deducted], expected.map(Duration::from_millis));
        }
    }

    #[test]
    fn the_median_latency_since_the_last_report_is_reported() {
        let latencies = Latencies::default();
        for ms in [9, 1, 200, 3, 2] {
            latencies.noted(ServerId(1), sample(ms));
        }
        for _ in 0..10 * SAMPLES_MAX {
            latencies.noted(ServerId(2), sample(5));
        }
        let reported = |server, ms, samples| Latency {
            server: ServerId(server),
            median: Duration::from_millis(ms),
            deducted: Duration::ZERO,
            samples,
        };
        let now = Time::default();
        assert_eq!(
            latencies.take(ServerId(9), now),
            [reported(1, 3, 5), reported(2, 5, SAMPLES_MAX as u32)]
        );
        assert_eq!(latencies.take(ServerId(9), now), []);
    }

    #[test]
    fn a_saturated_server_reports_only_its_own_latency_and_asks_to_be_excused() {
        let latencies = Arc::new(Latencies::default());
        let own = ServerId(1);
        let mut watches = Stopwatches::new(Arc::clone(&latencies));
        for is_saturated in [true, false] {
            latencies.noted(own, sample(300));
            latencies.noted(ServerId(2), sample(300));
            if is_saturated {
                watches.note_saturation();
            }
            let reported = latencies.take(own, Time::default());
            assert_eq!(
                (reported[0].server, reported.len()),
                (own, if is_saturated { 1 } else { 2 })
            );
            assert_eq!(latencies.take_backpressure().refused, is_saturated);
        }
    }

    #[test]
    fn a_hung_journal_is_reported_without_any_completion() {
        let latencies = Latencies::default();
        let at = |ms: u64| Time(ms * 1_000);
        let reported =
            |now| latencies.take(ServerId(1), now).iter().map(|l| l.median.as_millis()).collect();
        let reported: &dyn Fn(Time) -> Vec<u128> = &reported;
        latencies.journal_begins(0, ServerId(1), at(10), Duration::ZERO);
        assert!(reported(at(50)).is_empty(), "it may be busy");
        assert_eq!(reported(at(210)), [200]);
        assert_eq!(reported(at(410)), [400]);
        latencies.journal_ends(0, at(420));
        assert_eq!(reported(at(900)), [410]);
        assert!(reported(at(1_100)).is_empty());
        latencies.journal_begins(0, ServerId(1), at(2_000), time_for(8 << 20));
        latencies.journal_ends(0, at(2_045));
        assert_eq!(reported(at(2_100)), [0], "it had much to write");
        latencies.journal_begins(0, ServerId(1), at(3_000), time_for(8 << 20));
        latencies.journal_ends(0, at(3_200));
        assert_eq!(reported(at(3_300)), [75], "only the transfer allowance is subtracted");
    }

    #[test]
    fn a_read_that_waits_for_a_stalled_device_counts_only_once_it_completes() {
        let latencies = Arc::new(Latencies::default());
        let own = ServerId(1);
        let now = Time(900_000);
        Stopwatches::new(Arc::clone(&latencies)).note_stalled_device(true);
        latencies.read_begins(0, Time(0), 0);
        assert_eq!(latencies.take(own, now), []);
        latencies.read_ends(0, now);
        assert_eq!(latencies.take(own, now)[0].median, Duration::from_millis(900));
    }

    #[test]
    fn a_server_is_as_slow_as_its_journal_or_its_reads() {
        let latencies = Latencies::default();
        let own = ServerId(1);
        let at = |ms: u64| Time(ms * 1_000);
        let reported =
            |now| latencies.take(own, now).iter().map(|l| l.median.as_millis()).collect();
        let reported: &dyn Fn(Time) -> Vec<u128> = &reported;
        latencies.read_begins(0, at(0), 0);
        latencies.read_ends(0, at(30));
        assert_eq!(reported(at(40)), [30]);
        latencies.noted(own, sample(2));
        latencies.read_begins(0, at(50), 0);
        latencies.read_ends(0, at(90));
        assert_eq!(reported(at(100)), [40]);
        latencies.noted(own, sample(50));
        latencies.read_begins(0, at(100), 0);
        assert_eq!(reported(at(110)), [50]);
        assert_eq!(reported(at(300)), [200], "it hangs");
        latencies.read_ends(0, at(300));
        reported(at(300));
        latencies.read_begins(0, at(400), 8 << 20);
        latencies.read_ends(0, at(520));
        assert_eq!(reported(at(600)), [0], "it had much to read");
    }
}
