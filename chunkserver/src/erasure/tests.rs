//! Tests of the coding job and the write ages.

use std::{ops::Range, time::Duration};

use tidewater_proto::{
    coded::CodedMap,
    entry::Change,
    erasure::{Base, BaseId, BaseState, ChunkSet, Coding, CodingPolicy, Order, Report, Scheme},
    geometry::{CHUNK_BYTES, Extent, SEGMENT_BYTES},
    ids::{Epoch, Revision, Sequence},
};

use super::{Command, Job, View, WriteAges};
use crate::replica::Time;

const SCHEME: Scheme = Scheme { data: 4, parity: 2 };
const DAY: Duration = Duration::from_hours(24);
const FIRST: BaseId = BaseId(1);
const SECOND: BaseId = BaseId(2);

/// A job with the state that its driver would show it.
struct Segment {
    job: Job,
    now: Time,
    epoch: Epoch,
    coding: Coding,
    coded: CodedMap,
    uncommitted: Vec<BaseId>,
    replicated: ChunkSet,
    cold: ChunkSet,
    next: Option<Duration>,
}

fn extent(chunks: &Range<u32>) -> Extent {
    let offset = u64::from(chunks.start) * CHUNK_BYTES;
    Extent::new(offset, chunks.len() as u64 * CHUNK_BYTES, SEGMENT_BYTES).expect("valid")
}

impl Segment {
    fn new(replicated: Range<u32>, cold: Range<u32>) -> Self {
        let policy = Some(CodingPolicy { scheme: SCHEME, cold_after_ms: Some(1_000) });
        Self {
            job: Job::default(),
            now: Time(0),
            epoch: Epoch(1),
            coding: Coding { policy, ..Coding::default() },
            coded: CodedMap::default(),
            uncommitted: Vec::new(),
            replicated: replicated.collect(),
            cold: cold.collect(),
            next: None,
        }
    }

    /// A segment with a ready base of 128 chunks, of which the first `referenced` still refer to it.
    fn with_base(referenced: u32, replicated: Range<u32>, cold: Range<u32>) -> Self {
        let mut segment = Self::new(replicated, cold);
        segment.list(FIRST, BaseState::Ready, (0..128).collect());
        segment.code(FIRST, &(0..referenced));
        segment
    }

    fn list(&mut self, id: BaseId, state: BaseState, chunks: ChunkSet) {
        let scheme = SCHEME;
        let epoch = self.epoch;
        let fragments = Vec::new();
        self.coding.bases.retain(|base| base.id != id);
        self.coding.bases.push(Base { id, state, scheme, epoch, chunks, fragments });
    }

    fn code(&mut self, base: BaseId, chunks: &Range<u32>) {
        self.coded.apply(&Change::<()>::Code { extent: extent(chunks), base });
        self.replicated = self.replicated.difference(&chunks.clone().collect());
        self.cold = self.cold.intersection(&self.replicated);
    }

    /// Steps the job a minute later, and returns its commands other than usage reports.
    fn step(&mut self) -> Vec<Command> {
        self.now = self.now.after(Duration::from_mins(1));
        let view = View {
            epoch: self.epoch,
            revision: Revision(1),
            coding: &self.coding,
            coded: &self.coded,
            uncommitted: &self.uncommitted,
            replicated: self.replicated,
            partly_inherited: 0,
            cold: self.cold,
        };
        let mut out = Vec::new();
        self.next = self.job.step(self.now, &view, &mut out);
        out.retain(|command| !matches!(command, Command::Report(Report::Usage(_))));
        out
    }

    fn wanted(&mut self) -> Option<u32> {
        match self.step()[..] {
            [Command::Report(Report::Wanted { chunks, .. })] => Some(chunks),
            [] => None,
            ref other => panic!("{other:?}"),
        }
    }

    /// Runs a build up to the job's `Built` report.
    fn build(&mut self, base: BaseId, unreadable: Option<u32>) -> ChunkSet {
        self.list(base, BaseState::Building, ChunkSet::default());
        let [Command::Begin { chunks, .. }] = self.step()[..] else { panic!("no build begins") };
        self.job.begun(base, chunks);
        for chunk in chunks.iter() {
            if unreadable == Some(chunk) {
                self.job.unreadable(self.now, chunk);
            } else {
                self.job.fed(base, chunk);
            }
        }
        self.job.written(base, Some(vec![[1; 32]; 6]));
        assert!(matches!(self.step()[..], [Command::Report(Report::Built { .. })]));
        chunks
    }

    /// Makes the base ready, and commits the runs that the job offers.
    fn finish(&mut self, base: BaseId, chunks: ChunkSet) -> Vec<Range<u32>> {
        self.list(base, BaseState::Ready, chunks);
        let [Command::Code { runs, .. }] = &self.step()[..] else { panic!("nothing is coded") };
        for run in runs {
            self.job.offered(run.clone());
        }
        self.uncommitted = vec![base];
        assert!(self.step().is_empty() && self.job.usage().is_some_and(|usage| usage.busy));
        self.uncommitted.clear();
        for run in runs {
            self.code(base, run);
        }
        runs.clone()
    }
}

#[test]
fn cold_chunks_are_coded_and_then_the_job_has_no_timer() {
    assert_eq!(Segment::new(0..20, 0..3).wanted(), None, "less than a stripe");
    let mut segment = Segment::new(0..20, 0..16);
    assert_eq!(segment.wanted(), Some(16));
    let chunks = segment.build(FIRST, None);
    assert_eq!(segment.finish(FIRST, chunks), (0..16).collect::<ChunkSet>().runs());
    assert_eq!((segment.wanted(), segment.next), (None, None));
    let usage = segment.job.usage().expect("reported");
    assert_eq!(
        (&usage.references[..], usage.replicated, usage.busy),
        (&[(FIRST, 16)][..], 4, false)
    );
}

#[test]
fn a_base_is_recoded_when_that_saves_enough() {
    let wanted =
        |referenced, replicated, cold| Segment::with_base(referenced, replicated, cold).wanted();
    assert_eq!(wanted(97, 0..0, 0..0), None);
    assert_eq!(wanted(96, 0..0, 0..0), Some(96), "a quarter is unreferenced");
    assert_eq!(wanted(128, 200..300, 200..231), None);
    assert_eq!(wanted(128, 200..300, 200..232), Some(160), "a quarter has cooled");
    assert_eq!(wanted(128, 200..201, 200..201), None);
    assert_eq!(wanted(128, 200..202, 200..202), Some(130), "nothing else is going to cool");
}

#[test]
fn an_encode_order_codes_warm_chunks_once_and_completes_on_commit() {
    let mut segment = Segment::new(0..2, 0..0);
    segment.coding.order = Some(Order::Encode { id: 7 });
    assert_eq!(segment.wanted(), Some(2));
    let chunks = segment.build(FIRST, None);
    segment.finish(FIRST, chunks);
    assert_eq!(segment.job.usage().map(|usage| usage.encoded), Some(0));
    segment.replicated.insert(9);
    assert_eq!(segment.wanted(), None, "a later write does not prolong the order");
    assert_eq!(segment.job.usage().map(|usage| usage.encoded), Some(7));

    let mut empty = Segment::new(0..0, 0..0);
    empty.coding.order = Some(Order::Encode { id: 8 });
    assert_eq!((empty.wanted(), empty.job.usage().map(|usage| usage.encoded)), (None, Some(8)));
}

#[test]
fn an_unreadable_chunk_neither_stops_a_recode_nor_is_coded() {
    let mut segment = Segment::with_base(8, 0..0, 0..0);
    let chunks = segment.build(SECOND, Some(3));
    assert_eq!(segment.finish(SECOND, chunks), [0..3, 4..8]);
    segment.list(FIRST, BaseState::Draining, (0..128).collect());
    assert_eq!(segment.step(), [Command::Drain((3..4).collect())], "its base must stay");
}

#[test]
fn a_build_is_abandoned_when_it_fails_or_its_epoch_ends() {
    let failed = [Command::Abort(FIRST), Command::Report(Report::Failed { base: FIRST })];
    let mut segment = Segment::new(0..8, 0..8);
    let chunks = segment.build(FIRST, None);
    segment.list(FIRST, BaseState::Ready, chunks);
    segment.epoch = Epoch(2);
    assert_eq!(segment.step(), failed[..1]);

    let mut segment = Segment::new(0..8, 0..8);
    segment.list(FIRST, BaseState::Building, ChunkSet::default());
    segment.job.begun(FIRST, chunks);
    segment.job.written(FIRST, None);
    assert_eq!(segment.step(), failed);
    assert_eq!(segment.step(), failed[1..], "the base is not begun again");
}

#[test]
fn coding_9_a_base_is_unreferenced_only_when_draining_and_absent_from_map_and_tail() {
    let mut segment = Segment::with_base(2, 0..0, 0..0);
    segment.coding.order = Some(Order::Thaw);
    segment.list(FIRST, BaseState::Draining, (0..128).collect());
    assert_eq!(segment.step(), [Command::Drain((0..2).collect())]);
    segment.coded = CodedMap::default();
    segment.uncommitted = vec![FIRST];
    assert_eq!(segment.step(), []);
    segment.uncommitted.clear();
    let report = Report::Unreferenced { base: FIRST, epoch: Epoch(1) };
    assert_eq!(segment.step(), [Command::Report(report)]);
    segment.list(FIRST, BaseState::Ready, (0..128).collect());
    assert_eq!(segment.step(), []);
}

#[test]
fn write_ages_are_never_too_old_and_at_most_a_quarter_too_young() {
    let mut ages = WriteAges::default();
    let step = DAY / 100;
    let mut random = 1_u64;
    let mut now = Time(0);
    // The commit point at each step.
    let mut commits = vec![0];
    for _ in 0..2_000 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let is_busy = commits.len() % 400 < 250 && random >> 62 != 0;
        commits.push(commits[commits.len() - 1] + u64::from(is_busy));
        now = now.after(step);
        ages.observe(now, Sequence(commits[commits.len() - 1]), DAY);
        let ago = |steps: usize| commits[commits.len().saturating_sub(steps + 1)];
        let cold = ages.cold_upto(now, DAY).map_or(0, |sequence| sequence.0);
        assert!((ago(126)..=ago(100)).contains(&cold), "step {}: {cold}", commits.len());
        assert!(ages.save(now, DAY).is_none_or(|saved| saved.len() <= 16 * 24));
    }
}

#[test]
fn write_ages_survive_restarts_and_need_no_timer_once_cold() {
    let mut saved = Vec::new();
    let mut uptime = Duration::ZERO;
    // Each run starts its clock at zero and lasts five hours, or until nothing is left to wait for.
    for _ in 0..5 {
        let mut ages = WriteAges::load(&saved, Time(0));
        let mut now = Time(0);
        while now.since(Time(0)) <= Duration::from_hours(5) {
            ages.observe(now, Sequence(9), DAY);
            saved = ages.save(now, DAY).unwrap_or(saved);
            let Some(next) = ages.next_event(now, DAY) else {
                assert_eq!(ages.cold_upto(now, DAY), Some(Sequence(9)));
                return assert_eq!(uptime + now.since(Time(0)), DAY);
            };
            assert_eq!(ages.cold_upto(now, DAY), None);
            now = now.after(next);
        }
        uptime += Duration::from_hours(5);
    }
    panic!("the data never became cold");
}
