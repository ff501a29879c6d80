//! Estimates the time that reads wait for the slowest tier, and the part of that time which moves cause.
//!
//! A device does not report what delayed a read, so the shard's slow reads and moves are played against a model of it.

use std::time::Duration;

use super::{CHUNK_BYTES, prediction::Terms, table::ChunkId};
use crate::arm::{Arm, Speed};

/// Weight of the newest sample in the averages.
const SAMPLE_WEIGHT: f32 = 1.0 / 32.0;
/// Weight that past write-backs keep at each cold chunk. They could otherwise stop the promotions that update them.
const WRITE_BACK_MEMORY: f32 = 1.0 - 1.0 / 256.0;
/// Idle time is saved up for this many moves, because guesses run ahead of the reader.
const IDLE_MOVES_MAX: f32 = 4.0;
/// A chunk is promoted for its frequency after this many further reads.
const FOLLOWERS_MAX: u8 = 2;
/// The device is contended while a move costs this many misses, until this long after the last cold read.
const CONTENDED_COST: f32 = 0.5;
const CONTENDED_HOLD: Duration = Duration::from_mins(1);
/// Readers have paused after this long without a cold read. If moves have lately cost next to nothing, the
/// short pause suffices: it only keeps them out of the start of a burst.
const PAUSE: Duration = Duration::from_secs(1);
const SHORT_PAUSE: Duration = Duration::from_millis(250);
const NEGLIGIBLE_COST: f32 = 0.01;
/// Bounds the model's queue, which would grow without limit if the device is faster than assumed.
const QUEUE_MAX: Duration = Duration::from_millis(250);

/// The timing of the slowest tier. By default, nothing takes time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timing {
    /// The time for which an operation occupies the device.
    pub speed: Speed,
    /// Added to each operation, without delaying the others.
    pub latency: Duration,
}

impl Timing {
    /// The time that a small read waits for an idle device.
    pub(super) fn miss(self) -> Duration {
        self.speed.seek + self.latency
    }
}

#[derive(Debug, Default)]
pub(super) struct Waits {
    pub(super) timing: Timing,
    /// The time that a promotion takes.
    pub(super) delay: Duration,
    arm: Arm,
    /// The volume of the latest guess, and the end of its move on the device.
    guess: (u64, Duration),
    /// The end of the latest cold read.
    answered: Duration,
    /// The chunk of that read, and its further reads.
    last: Option<(ChunkId, u8)>,
    /// Seconds in which no reader waited, and which no move would have used.
    idle: f32,
    /// The mean share of a move that would not fit into the idle time, if each cold chunk were promoted.
    exposure: f32,
    /// The mean number of further reads of a cold chunk.
    followers: f32,
    /// The mean number of evictions per promotion that write to the device.
    write_backs: f32,
    /// Whether the latest move was a promotion.
    has_promoted: bool,
}

impl Waits {
    pub(super) fn new(delay: Duration) -> Self {
        Self { delay, ..Self::default() }
    }

    /// The end of the latest cold read.
    pub(super) fn answered(&self) -> Duration {
        self.answered
    }

    fn move_time(&self) -> Duration {
        self.timing.speed.random(CHUNK_BYTES)
    }

    /// The seconds for which a promotion and its eviction occupy the device.
    fn swap_seconds(&self) -> f32 {
        self.move_time().as_secs_f32() * (1.0 + self.write_backs)
    }

    /// Records a read. It is cold if it is slow, or fast only because of a guess.
    pub(super) fn read(&mut self, now: Duration, id: ChunkId, is_cold: bool) {
        let repeated = self.last.as_mut().filter(|(last, _)| *last == id);
        let is_new = repeated.map(|(_, count)| *count = FOLLOWERS_MAX.min(*count + 1)).is_none();
        if !is_cold {
            return;
        }
        let needed = self.swap_seconds();
        let idle = now.saturating_sub(self.answered).as_secs_f32();
        self.idle = (self.idle + idle).min(IDLE_MOVES_MAX * needed);
        self.answered = self.answered.max(now);
        if is_new && needed > 0.0 {
            let hidden = self.idle.min(needed);
            self.idle -= hidden;
            self.write_backs *= WRITE_BACK_MEMORY;
            self.exposure += SAMPLE_WEIGHT * (1.0 - hidden / needed - self.exposure);
            let followers = self.last.replace((id, 0)).map_or(0, |(_, count)| count);
            self.followers += SAMPLE_WEIGHT * (f32::from(followers) - self.followers);
        }
    }

    /// Whether a move would delay readers, because recent reads leave the device little idle time.
    pub(super) fn is_contended(&self, now: Duration) -> bool {
        self.move_cost() > CONTENDED_COST && now < self.answered + CONTENDED_HOLD
    }

    /// Whether a cold read has ended so recently that the next cold read would probably queue behind a move.
    pub(super) fn is_busy(&self, now: Duration) -> bool {
        let pause = if self.move_cost() > NEGLIGIBLE_COST { PAUSE } else { SHORT_PAUSE };
        !self.move_time().is_zero() && now < self.answered + pause
    }

    /// Queues a slow read. Returns the volume of the latest guess, and the time by which that delays the read.
    pub(super) fn slow_read(&mut self, now: Duration, at: u64, bytes: u64) -> (u64, Duration) {
        self.arm.free_at = self.arm.free_at.min(now + QUEUE_MAX);
        self.answered = self.arm.serve(self.timing.speed, now, at, bytes) + self.timing.latency;
        (self.guess.0, self.take_guess_delay(now))
    }

    /// Records a read that waits for its chunk's promotion, and adds nothing to the device's queue.
    pub(super) fn joined_read(&mut self, now: Duration) {
        self.answered = self.answered.max(self.arm.free_at.min(now + self.move_time()));
    }

    /// Returns the remaining time of the latest guess's move, and zero on later calls. Charging every read would count the
    /// move many times whenever the model's queue is longer than the device's.
    pub(super) fn take_guess_delay(&mut self, now: Duration) -> Duration {
        let end = std::mem::take(&mut self.guess.1);
        end.saturating_sub(now).min(self.move_time())
    }

    /// Queues the read or write of a whole chunk.
    pub(super) fn copy(&mut self, now: Duration, id: ChunkId, is_guess: bool, is_write: bool) {
        // A write that follows no promotion makes room for new data, and is not the cost of a promotion.
        let follows_promotion = std::mem::replace(&mut self.has_promoted, !is_write);
        if !is_write {
            self.write_backs *= 1.0 - SAMPLE_WEIGHT;
        } else if follows_promotion {
            self.write_backs += SAMPLE_WEIGHT;
        }
        let end = self.arm.serve(self.timing.speed, now, id.position(), CHUNK_BYTES);
        if is_guess {
            self.guess = (id.segment.0, end);
        }
    }

    /// Queues a load of pieces.
    pub(super) fn load(&mut self, now: Duration, (at, bytes): (u64, u64)) {
        self.arm.serve(self.timing.speed, now, at, bytes);
    }

    /// The waiting that a move is expected to cause, in misses.
    pub(super) fn move_cost(&self) -> f32 {
        self.exposure * self.swap_seconds() / self.timing.miss().as_secs_f32().max(1e-6)
    }

    /// The terms for guesses, if the fastest tier holds `capacity` chunks. The break-even share may exceed 1.
    pub(super) fn terms(&self, promotes_on_miss: bool, capacity: u64) -> Terms {
        // A guess that finds no idle time is overtaken by its reader. It still saves the further reads, which would
        // arrive before a promotion on the miss had ended, and that promotion itself.
        let replaced = if promotes_on_miss { self.move_cost() } else { 0.0 };
        let further_saving = self.followers + replaced;
        let break_even = self.move_cost() / (1.0 - self.exposure + further_saving).max(1e-6);
        Terms { break_even, further_saving, capacity }
    }
}
