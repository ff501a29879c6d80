//! The access history of one chunk.

use std::time::Duration;

/// Tenths of a second on the policy's clock.
pub(super) type Ticks = u32;

pub(super) const SECOND: Ticks = 10;
/// The clock starts three years in, so that restored accesses can predate a reboot.
const ORIGIN: u64 = 1 << 30;
const ACCESS_HALF_LIFE: Ticks = 3_600 * SECOND;
/// Long enough to remember a working set from one daily peak to the next.
const VISIT_HALF_LIFE: Ticks = 48 * 3_600 * SECOND;
const TOTAL_HALF_LIFE: Ticks = 7 * 24 * 3_600 * SECOND;
/// A chunk with fewer visits has not been reused.
const REUSED_VISITS: f32 = 1.5;
/// A sequential access after this idle time begins a new pass.
const PASS_SECONDS: f32 = 60.0;
/// Accesses from which a miss is worth comparing with a victim.
pub(super) const FREQUENT_ACCESSES: f32 = 2.5;
/// Fixed-point scale of the counts.
const ONE: f32 = 16.0;
/// `2^(-i/8)`. Counts decay at fixed instants, eight per half-life, so frequent updates lose nothing to rounding.
const DECAY: [f32; 8] = [1.0, 0.917, 0.841, 0.771, 0.707, 0.648, 0.595, 0.545];
/// The value of a four-bit share that stands for 100 %.
const SHARE_MAX: u8 = 15;

/// Bits of [`Heat::state`]: the tier, or `UNPLACED`, and then flags.
const TIER: u8 = 0b11;
const UNPLACED: u8 = 3;
pub(super) const MOVING: u8 = 1 << 2;
/// The chunk is on a draining device.
pub(super) const EVACUATE: u8 = 1 << 3;
/// The chunk takes part in a payback trial.
pub(super) const ON_TRIAL: u8 = 1 << 4;
/// The chunk is in the promotion queue.
pub(super) const QUEUED: u8 = 1 << 5;
/// A sequential reader is expected at the chunk, or is reading it.
pub(super) const AHEAD: u8 = 1 << 6;
/// A stream has left the chunk, and nothing has accessed it since.
pub(super) const PASSED: u8 = 1 << 7;

pub(super) fn ticks(time: Duration) -> Ticks {
    (ORIGIN + time.as_millis() as u64 / 100).min(Ticks::MAX.into()) as Ticks
}

/// Frequency, recency, read ratio, sequentiality and location of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed(2))]
pub(super) struct Heat {
    /// Time of the last access or read-ahead, or of the chunk's discovery. The counts are as of this time.
    pub(super) last: Ticks,
    pub(super) accesses: u16,
    /// Seconds in which the chunk was accessed, so that a burst counts once.
    pub(super) visits: u16,
    /// All accesses, halved once a week, by which plain LFU ranks. The stored form omits this count.
    total: u16,
    pub(super) chunk: u16,
    /// The share of reads in the high four bits, and of sequential accesses in the low four.
    pub(super) shares: u8,
    state: u8,
}

const _: () = assert!(size_of::<Heat>() == 14);

impl Heat {
    pub(super) fn new(chunk: u16, tier: Option<usize>, now: Ticks) -> Self {
        let mut heat =
            Self { last: now, accesses: 0, visits: 0, total: 0, chunk, shares: 0, state: 0 };
        heat.place(tier);
        heat
    }

    /// The chunk's tier, or `None` until it is destaged.
    pub(super) fn tier(self) -> Option<usize> {
        (self.state & TIER != UNPLACED).then_some(usize::from(self.state & TIER))
    }

    pub(super) fn place(&mut self, tier: Option<usize>) {
        self.state = self.state & !TIER | tier.map_or(UNPLACED, |tier| tier as u8);
    }

    pub(super) fn is(self, flags: u8) -> bool {
        self.state & flags != 0
    }

    pub(super) fn set(&mut self, flag: u8, on: bool) {
        self.state = if on { self.state | flag } else { self.state & !flag };
    }

    pub(super) fn age_seconds(self, now: Ticks) -> f32 {
        now.saturating_sub(self.last) as f32 / SECOND as f32
    }

    pub(super) fn accesses(self, now: Ticks) -> f32 {
        self.decayed(self.accesses, ACCESS_HALF_LIFE, now)
    }

    pub(super) fn visits(self, now: Ticks) -> f32 {
        self.decayed(self.visits, VISIT_HALF_LIFE, now)
    }

    pub(super) fn total(self, now: Ticks) -> u16 {
        let halvings = (now / TOTAL_HALF_LIFE).saturating_sub(self.last / TOTAL_HALF_LIFE);
        self.total.checked_shr(halvings).unwrap_or(0)
    }

    /// Orders chunks as [`accesses`](Self::accesses) does, but stays valid as time passes.
    pub(super) fn access_rank(self) -> u64 {
        let half_lives = f64::from(self.last / (ACCESS_HALF_LIFE / 8)) / 8.0;
        (f64::from(self.accesses.max(1)).log2() + half_lives).to_bits()
    }

    /// Like [`access_rank`](Self::access_rank), for [`total`](Self::total).
    pub(super) fn total_rank(self) -> u64 {
        (f64::from(self.total.max(1)).log2() + f64::from(self.last / TOTAL_HALF_LIFE)).to_bits()
    }

    pub(super) fn read_share(self) -> f32 {
        f32::from(self.shares >> 4) / f32::from(SHARE_MAX)
    }

    pub(super) fn is_read(self) -> bool {
        self.shares >> 4 > 0
    }

    /// The record of a replica that does not serve the chunk's reads.
    pub(super) fn without_reads(self) -> Self {
        Self { shares: self.shares & SHARE_MAX, ..self }
    }

    pub(super) fn sequential_share(self) -> f32 {
        f32::from(self.shares & SHARE_MAX) / f32::from(SHARE_MAX)
    }

    fn decayed(self, count: u16, half_life: Ticks, now: Ticks) -> f32 {
        let step = half_life / 8;
        let steps = (now / step).saturating_sub(self.last / step);
        f32::from(count) / ONE * DECAY[steps as usize % 8] / (1_u32 << (steps / 8).min(31)) as f32
    }

    pub(super) fn is_reused(self, now: Ticks) -> bool {
        self.visits(now) >= REUSED_VISITS
    }

    /// Whether all accesses belong to one sequential pass.
    pub(super) fn is_scanned(self, now: Ticks) -> bool {
        self.sequential_share() > 0.0 && !self.is_reused(now)
    }

    pub(super) fn is_frequent(self, now: Ticks) -> bool {
        self.accesses(now) > FREQUENT_ACCESSES && !self.is_scanned(now)
    }

    pub(super) fn record(&mut self, now: Ticks, is_read: bool, is_sequential: bool) {
        let is_first = self.visits == 0;
        let age = self.age_seconds(now);
        let visit = if is_first || self.is(PASSED) && self.is(AHEAD) {
            1.0
        } else if is_sequential && is_read && !self.is(PASSED) && age < PASS_SECONDS {
            // One pass is one visit, however slow the reader.
            0.0
        } else {
            age.min(1.0)
        };
        // A burst of writes must not hide that the chunk has readers.
        let reads_min = u8::from(self.is_read() && self.accesses(now) >= 0.5);
        self.advance(now, 1.0, visit);
        self.set(if is_sequential { PASSED } else { PASSED | AHEAD }, false);
        let blend = |share: u8, on: bool| match (is_first, on) {
            (true, _) => SHARE_MAX * u8::from(on),
            (false, true) => share + (SHARE_MAX - share).div_ceil(8),
            (false, false) => share - share.div_ceil(8),
        };
        self.shares = blend(self.shares >> 4, is_read).max(reads_min) << 4
            | blend(self.shares & SHARE_MAX, is_sequential);
    }

    /// Moves the record to `now` and adds to its counts, which saturate.
    pub(super) fn advance(&mut self, now: Ticks, accesses: f32, visits: f32) {
        self.accesses = ((self.accesses(now) + accesses) * ONE + 0.5) as u16;
        self.visits = ((self.visits(now) + visits) * ONE + 0.5) as u16;
        self.total = self.total(now).saturating_add(accesses as u16);
        self.last = self.last.max(now);
    }

    /// Adopts the history in `other`, from another replica or from disk, wherever it is the hotter one.
    pub(super) fn merge(&mut self, mut other: Self) {
        if self.accesses == 0 && self.visits == 0 {
            self.last = other.last;
        }
        if other.last >= self.last {
            self.shares = other.shares;
        }
        self.advance(other.last, 0.0, 0.0);
        other.advance(self.last, 0.0, 0.0);
        self.accesses = self.accesses.max(other.accesses);
        self.visits = self.visits.max(other.visits);
        self.total = self.total.max(self.accesses.max(self.visits) / ONE as u16);
    }
}
