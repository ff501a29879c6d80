//! Snapshots under a chain of dependent writes, and the INV-SNAP checker.
//!
//! Write `n` of the chain goes to link `n` modulo the number of links, and starts only after write `n - 1` is
//! acknowledged. Consecutive links lie in different segments. A consistent snapshot therefore holds the last
//! writes up to some `n`, with none missing.

use std::collections::VecDeque;

use tidewater_client::{
    Kind,
    split::{Cut, parts},
};
use tidewater_meta::sim::Command;
use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    peer::{Action as Ask, Reply},
    rpc,
};

use crate::{
    client::{IO_TIMEOUT, PartDone},
    content::{SEGMENT_BYTES, SEGMENTS},
    meta::{Then, VOLUME, VOLUME_ID},
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// The process numbers under which clients run the chain's and the checker's requests.
pub(crate) const WRITER: usize = usize::MAX;
pub(crate) const READER: usize = usize::MAX - 1;
/// The chunk of each link. A link lies in the middle of its chunk, away from the registers.
const LINKS: [u64; 4] = [0, 4, 2, 6];
const HOLD_MS: u32 = 1_000;
/// Snapshots retained. The servers have little more space than these need.
const KEPT: usize = 2;
/// A request whose client has crashed is given up after this time.
pub(crate) const ABANDONED: Micros = 2 * IO_TIMEOUT;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Write,
    Read,
    /// Speeds up the chain of dependent writes, shortly before a snapshot begins.
    Prepare,
    Begin,
    Poll,
}

struct Snapshot {
    name: String,
    /// The last write acknowledged before the cut began.
    floor: u64,
    /// The id, and the last write issued before the cut ended. `None` during the cut.
    ready: Option<(u64, u64)>,
    /// The term and time of the proposal, until the leader has decided how the cut ends.
    proposed: Option<(u64, Micros)>,
    /// When the cut began, and when it was last polled.
    cut: (Micros, Micros),
    /// The value first read from each link.
    seen: [Option<u64>; LINKS.len()],
}

#[derive(Default)]
pub(crate) struct Snapshots {
    pub(crate) enabled: bool,
    acknowledged: u64,
    writing: Option<Micros>,
    /// Start time, snapshot id and link of the read in progress.
    reading: Option<(Micros, u64, usize)>,
    fast_until: Micros,
    begun: u64,
    kept: VecDeque<Snapshot>,
    verified: u64,
}

impl Snapshots {
    /// The id of each snapshot that can be read, with the start and the end of its cut.
    pub(crate) fn finished_cuts(&self) -> Vec<(u64, (Micros, Micros))> {
        self.kept.iter().filter_map(|snapshot| Some((snapshot.ready?.0, snapshot.cut))).collect()
    }
}

pub(crate) fn block(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(BLOCK_BYTES as usize / 8)
}

/// The last write to `link` among writes 1 to `last`, or 0.
fn value_at(link: usize, last: u64) -> u64 {
    let links = LINKS.len() as u64;
    last.saturating_sub((last + links - link as u64) % links)
}

impl World {
    /// Adds the chain and the snapshots to the run. Call it before the run starts.
    pub fn take_snapshots(&mut self) {
        if std::mem::replace(&mut self.snapshots.enabled, true) {
            return;
        }
        // Discards of entire chunks would erase the links.
        self.settings.alone = false;
        for step in [Step::Write, Step::Read, Step::Prepare] {
            self.queue.put(2 * SECOND, Event::Snapshot(step));
        }
    }

    /// Number of snapshots that were read in full and found consistent.
    pub fn snapshots_verified(&self) -> u64 {
        self.snapshots.verified
    }

    pub(crate) fn snapshot_step(&mut self, step: Step) {
        let now = self.queue.now();
        let is_fast = now < self.snapshots.fast_until;
        let again = match step {
            Step::Write => {
                self.write_link();
                Some(if is_fast { 5 * MS } else { 400 * MS })
            }
            Step::Read => {
                self.read_link();
                Some(400 * MS)
            }
            Step::Prepare => {
                self.snapshots.fast_until = now + SECOND;
                self.queue.put(500 * MS, Event::Snapshot(Step::Begin));
                Some(self.random.within(3 * SECOND..15 * SECOND))
            }
            Step::Begin => {
                self.begin_cut();
                None
            }
            Step::Poll => self.poll_cut().then_some(20 * MS),
        };
        if let Some(after) = again {
            self.queue.put(after, Event::Snapshot(step));
        }
    }

    fn request(
        &mut self,
        process: usize,
        link: usize,
        ask: impl FnOnce(Extent) -> Ask<Payload>,
    ) -> bool {
        let offset = LINKS[link] * CHUNK_BYTES + CHUNK_BYTES / 2;
        self.request_range(process, (offset, BLOCK_BYTES), ask)
    }

    /// Starts a request through any attached client. Returns false if there is none.
    pub(crate) fn request_range(
        &mut self,
        process: usize,
        (offset, len): (u64, u64),
        ask: impl FnOnce(Extent) -> Ask<Payload>,
    ) -> bool {
        let attached = (0..).zip(&self.clients).filter(|(_, client)| client.is_attached());
        let attached: Vec<u32> = attached.map(|(client, _)| client).collect();
        let Some(client) = self.random.pick(&attached).filter(|_| self.working) else {
            return false;
        };
        let part = parts(offset, len, SEGMENT_BYTES, Cut::Chunks).next().expect("within a chunk");
        self.start_run(client, process, part, ask(part.extent))
    }

    /// Uses compare-and-write, so that an attempt with an unknown outcome cannot overwrite a later write.
    fn write_link(&mut self) {
        let now = self.queue.now();
        if self.snapshots.writing.is_some_and(|since| now < since + ABANDONED) {
            return;
        }
        let next = self.snapshots.acknowledged + 1;
        let link = next as usize % LINKS.len();
        self.snapshots.writing = Some(now);
        let started = self.request(WRITER, link, |extent| {
            let payload = |value| Payload::new(extent, block(value).into());
            Ask::Compare { extent, expect: payload(value_at(link, next - 1)), data: payload(next) }
        });
        if !started {
            self.snapshots.writing = None;
        }
    }

    fn read_link(&mut self) {
        let now = self.queue.now();
        if self.snapshots.reading.is_some_and(|(since, ..)| now < since + ABANDONED) {
            return;
        }
        // Read each link once, and then again at random, because a snapshot must never change.
        let ready = self.snapshots.kept.iter().filter_map(|s| Some((s.ready?.0, s.seen)));
        let links: Vec<_> = ready
            .flat_map(|(id, seen)| (0..LINKS.len()).map(move |link| (id, link, seen[link])))
            .collect();
        let unread = links.iter().copied().find(|(.., seen)| seen.is_none());
        let Some((snapshot, link, _)) = unread.or_else(|| self.random.pick(&links)) else { return };
        self.snapshots.reading = Some((now, snapshot, link));
        if !self.request(READER, link, |extent| Ask::ReadSnapshot { snapshot, extent }) {
            self.snapshots.reading = None;
        }
    }

    pub(crate) fn link_done(&mut self, process: usize, done: PartDone) {
        let state = &mut self.snapshots;
        if process == WRITER {
            state.writing = None;
            // A mismatch means that an earlier attempt took effect.
            state.acknowledged +=
                u64::from(matches!(done, PartDone::Reply(Reply::Done(_) | Reply::Differs)));
            return;
        }
        let Some((_, id, link)) = state.reading.take() else { return };
        let is_read = |snapshot: &&mut Snapshot| snapshot.ready.is_some_and(|ready| ready.0 == id);
        let Some(snapshot) = state.kept.iter_mut().find(is_read) else { return };
        let checked = match done {
            PartDone::Reply(Reply::Data(payload)) => snapshot.check(link, &payload.data),
            PartDone::Failed(kind, _) if kind != Kind::Refused => Ok(false),
            other => Err(format!("a read returned {other:?}")),
        };
        match checked {
            Ok(completed) => state.verified += u64::from(completed),
            Err(what) => self.fail(format!("INV-SNAP: snapshot {id}: {what}")),
        }
    }

    fn begin_cut(&mut self) {
        let now = self.queue.now();
        let is_cutting = self.snapshots.kept.back().is_some_and(|last| last.ready.is_none());
        let is_placed = self.meta.records().len() as u64 == SEGMENTS;
        if !self.injecting || is_cutting || !is_placed || self.meta.down_until > now {
            return;
        }
        if self.snapshots.kept.len() >= KEPT {
            let gone = self.snapshots.kept.remove(self.random.within(0..KEPT as u64) as usize);
            let delete = Command::delete_snapshot(VOLUME, gone.expect("kept").name);
            self.propose(delete, Then::Nothing);
        }
        self.snapshots.begun += 1;
        let name = format!("s{}", self.snapshots.begun);
        // Every other cut begins with its hold, like one whose preparation a primary has missed.
        let begin = if self.snapshots.begun.is_multiple_of(2) {
            Command::begin_snapshot(VOLUME, name.clone(), HOLD_MS)
        } else {
            Command::prepare_snapshot(VOLUME, name.clone())
        };
        self.propose(begin, Then::Nothing);
        let floor = self.snapshots.acknowledged;
        let proposed = Some((self.meta.term, now));
        let seen = Default::default();
        self.snapshots.kept.push_back(Snapshot {
            name,
            floor,
            ready: None,
            proposed,
            cut: (now, now),
            seen,
        });
        // Commands commit within this time.
        self.queue.put(100 * MS, Event::Snapshot(Step::Poll));
    }

    /// Acts as the leader's handler of the request. Returns whether the cut is still in progress.
    fn poll_cut(&mut self) -> bool {
        let Some(last) = self.snapshots.kept.back_mut() else { return false };
        last.cut.1 = self.queue.now();
        match self.meta.core.snapshot(VOLUME_ID, &last.name) {
            None => drop(self.snapshots.kept.pop_back()),
            Some((id, true)) => last.ready = Some((id, self.snapshots.acknowledged + 1)),
            Some((id, false)) if self.meta.core.is_preparing(id) => {
                let now = self.queue.now();
                if last.proposed.is_some_and(|(term, _)| term == self.meta.term)
                    && let Some(next) = self.meta.core.end_preparation(id, HOLD_MS, now / MS)
                {
                    // A hold commits before the next poll.
                    last.proposed = Some((self.meta.term, now));
                    self.propose(next, Then::Nothing);
                }
                return true;
            }
            Some((id, false)) => {
                let own = last.proposed.filter(|(term, _)| *term == self.meta.term);
                let now = self.queue.now() / MS;
                if let Some(end) = own.and_then(|(_, at)| self.meta.core.end_cut(id, at / MS, now))
                {
                    last.proposed = None;
                    self.propose(end, Then::Nothing);
                }
                return true;
            }
        }
        false
    }

    pub(crate) fn snapshots_reported(&mut self, report: &rpc::SnapshotReport) {
        if let Some(command) = self.meta.core.report_snapshots(report) {
            self.propose(command, Then::Nothing);
        }
    }
}

impl Snapshot {
    /// Checks one link. Returns whether it was the last one that had not been read.
    fn check(&mut self, link: usize, data: &[u8]) -> Result<bool, String> {
        let value = u64::from_le_bytes(*data.first_chunk().expect("a block"));
        let before = self.seen[link].replace(value);
        if data != block(value) || before.is_some_and(|before| before != value) {
            return Err(format!("link {link} changed from {before:?} to {value}"));
        }
        let Some(values) = self.seen.iter().copied().collect::<Option<Vec<u64>>>() else {
            return Ok(false);
        };
        let last = values.iter().copied().max().unwrap_or(0);
        let allowed = self.floor..=self.ready.map_or(0, |(_, ceiling)| ceiling);
        if !values.iter().copied().eq((0..LINKS.len()).map(|link| value_at(link, last))) {
            return Err(format!("it has write {last} but not all earlier ones: {values:?}"));
        }
        if !allowed.contains(&last) {
            return Err(format!("it ends at write {last}, outside {allowed:?}"));
        }
        Ok(before.is_none())
    }
}
