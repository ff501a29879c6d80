//! Relates sequences to time, so that a chunk's last-change sequence shows how long ago it was written.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::ids::Sequence;

use crate::replica::Time;

/// Marks per cold-after period. Under continuous writes, a chunk is found cold up to one interval late.
const MARKS: u32 = 8;
/// Ages are saved at most this far apart while they matter. A restart loses the time since the last save.
const SAVE_PERIOD_MAX: Duration = Duration::from_hours(1);
/// Ages are not saved for a shorter cold-after, which costs less to wait out again.
const SAVED_FROM: Duration = Duration::from_mins(10);

/// All entries up to `sequence` had been committed for `age` at time `at`.
#[derive(Clone, Copy, Debug)]
struct Mark {
    sequence: Sequence,
    at: Time,
    age: Duration,
}

impl Mark {
    fn age(self, now: Time) -> Duration {
        self.age.saturating_add(now.since(self.at))
    }
}

/// Samples of one replica's commit point. Every replica keeps its own, so a failover loses none. All errors make
/// chunks look younger: time during which the server was down, or the volume had no policy, does not count.
#[derive(Debug, Default)]
pub(crate) struct WriteAges {
    /// Oldest first.
    marks: Vec<Mark>,
    /// Start of the period that the saved ages lack, if that period matters.
    unsaved_since: Option<Time>,
}

impl WriteAges {
    /// Restores the result of [`save`](Self::save). Ages are advisory, so trailing bytes are ignored.
    pub(crate) fn load(bytes: &[u8], now: Time) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        let mark = |[sequence, seconds]: &[[u8; 8]; 2]| Mark {
            sequence: Sequence(u64::from_le_bytes(*sequence)),
            at: now,
            age: Duration::from_secs(u64::from_le_bytes(*seconds)),
        };
        Self { marks: words.as_chunks::<2>().0.iter().map(mark).collect(), unsaved_since: None }
    }

    /// Notes the replica's commit point.
    pub(crate) fn observe(&mut self, now: Time, commit: Sequence, cold_after: Duration) {
        // A restart may recover a lower commit point, and a forced recovery reuses sequences.
        for mark in &mut self.marks {
            mark.sequence = mark.sequence.min(commit);
        }
        if self.marks.last().is_none_or(|last| last.sequence < commit) {
            if let [.., before, last] = self.marks[..]
                && before.age(now).saturating_sub(last.age(now)) < cold_after / MARKS
                && last.age(now) < cold_after / MARKS
            {
                self.marks.pop();
            }
            self.marks.push(Mark { sequence: commit, at: now, age: Duration::ZERO });
        }
        let cold = self.marks.iter().rposition(|mark| mark.age(now) >= cold_after);
        self.marks.drain(..cold.unwrap_or(0));
        if cold_after >= SAVED_FROM && self.next_cooling(now, cold_after).is_some() {
            self.unsaved_since.get_or_insert(now);
        }
    }

    /// The highest sequence that is known to have been committed for `cold_after`.
    pub(crate) fn cold_upto(&self, now: Time, cold_after: Duration) -> Option<Sequence> {
        self.marks.iter().rfind(|mark| mark.age(now) >= cold_after).map(|mark| mark.sequence)
    }

    fn next_cooling(&self, now: Time, cold_after: Duration) -> Option<Duration> {
        let mut left = self.marks.iter().map(|mark| cold_after.saturating_sub(mark.age(now)));
        left.find(|left| !left.is_zero())
    }

    fn next_save(&self, now: Time, cold_after: Duration) -> Option<Duration> {
        let period = (cold_after / MARKS).min(SAVE_PERIOD_MAX);
        self.unsaved_since.map(|since| period.saturating_sub(now.since(since)))
    }

    /// Time until more chunks are cold or a save is due. `None` once everything is cold and saved.
    pub(crate) fn next_event(&self, now: Time, cold_after: Duration) -> Option<Duration> {
        self.next_cooling(now, cold_after).into_iter().chain(self.next_save(now, cold_after)).min()
    }

    /// If a save is due, encodes each mark as a `u64` sequence and a `u64` age in seconds, little-endian.
    pub(crate) fn save(&mut self, now: Time, cold_after: Duration) -> Option<Vec<u8>> {
        if !self.next_save(now, cold_after)?.is_zero() {
            return None;
        }
        self.unsaved_since = self.next_cooling(now, cold_after).map(|_| now);
        let words = self.marks.iter().flat_map(|mark| [mark.sequence.0, mark.age(now).as_secs()]);
        Some(words.flat_map(u64::to_le_bytes).collect())
    }
}
