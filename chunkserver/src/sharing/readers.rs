//! Divides a device's window among the volumes whose clients read it directly. See docs/internals/direct-reads.md.
//!
//! A busy device serves each volume in proportion to the work that the volume keeps in flight. Shares in proportion to the
//! weights therefore have the effect of the fair queue. They cannot hold back a volume that reads through the server, so all
//! reads return to the queue while such a volume competes.

use std::{collections::BTreeMap, mem::take, time::Duration};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::ReadShare,
};

use super::{Demand, window::Window};
use crate::replica::Time;

/// Covers at least two reports of each client.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// The reviews for which a volume's read, and its wait in the queue, are remembered.
const READ_REVIEWS: u64 = 16;
/// The reviews for which a request for a lease is remembered.
const LEASE_REVIEWS: u64 = 4;
/// The parts of the window below which direct reads need no limit by weight, and above which they fill it.
const QUIET_LOAD: f64 = 0.25;
const FULL_LOAD: f64 = 0.75;
/// At this level, even the highest weight has only about one read in flight. A lower level would take longer to rise again.
const LEVEL_MIN: f64 = 0.05;
/// The fractional part of the golden ratio. Its multiples modulo 1 are evenly spread, even in a short sequence.
const DITHER_STEP: f64 = 0.618;

/// A session that asks for a lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Applicant {
    /// The volume that the session's reads are charged to.
    pub(crate) volume: VolumeId,
    pub(crate) session: SessionId,
    pub(crate) weight: u32,
    /// `None` if the client knows nothing of shares.
    pub(crate) accepts_share: Option<bool>,
}

/// The direct reads that a session may have in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Terms {
    /// No other volume reads the device.
    Unlimited,
    /// A few small reads. The others go to the fair queue.
    Few,
    Share(ReadShare),
    /// The session gets no lease.
    Refused,
}

/// The recent reads of one volume. Each `_until` field is the number of the review at which that state expires.
#[derive(Debug, Default)]
struct Reader {
    reads_until: u64,
    /// Set when one of its reads waits in the fair queue, or when the volume is served more than its weight allows.
    delayed_until: u64,
    accepts_until: u64,
    sessions: BTreeMap<SessionId, u64>,
    leases: u64,
    /// The cost of all its reads since the last review, per unit of weight.
    service: f64,
    /// The sum of cost times duration in seconds over its direct reads since the last review, per unit of weight.
    occupancy: f64,
    /// The cost of its latest direct read.
    read_cost: u64,
}

/// The volumes that have recently read one device.
#[derive(Debug, Default)]
pub(super) struct Readers {
    volumes: BTreeMap<VolumeId, Reader>,
    reviews: u64,
    reviewed_at: Time,
    /// The sum of the direct reads' durations since the last review.
    direct_time: Duration,
    /// The cost that a volume may have in flight, per unit of weight and place in the window. `None` means no limit.
    level: Option<f64>,
}

impl Readers {
    fn count(&mut self, demand: Demand) -> &mut Reader {
        let reader = self.volumes.entry(demand.volume).or_default();
        reader.reads_until = self.reviews + READ_REVIEWS;
        reader.service += demand.cost as f64 / f64::from(demand.weight);
        reader
    }

    /// Counts a read that has come to the fair queue.
    pub(super) fn count_queued(&mut self, demand: Demand, is_delayed: bool) {
        let reader = self.count(demand);
        if is_delayed {
            reader.delayed_until = reader.reads_until;
        }
    }

    pub(super) fn count_direct(&mut self, demand: Demand, took: Duration) {
        self.direct_time += took;
        let reader = self.count(demand);
        reader.read_cost = demand.cost;
        reader.occupancy += demand.cost as f64 * took.as_secs_f64() / f64::from(demand.weight);
    }

    /// Decides the terms of a lease, for a window of `places` reads.
    pub(super) fn terms(&mut self, applicant: Applicant, places: usize) -> Terms {
        let Applicant { volume, session, weight, accepts_share } = applicant;
        let now = self.reviews;
        // Writes have their own queue, so only a reader can lose its turn to direct reads.
        if !self.volumes.iter().any(|(&other, reader)| other != volume && now < reader.reads_until)
        {
            return Terms::Unlimited;
        }
        let reader = self.volumes.entry(volume).or_default();
        reader.sessions.insert(session, now + LEASE_REVIEWS);
        let sessions = reader.sessions.len();
        reader.leases += 1;
        // A client rounds its share down to whole reads. This varying addition makes the result right on average.
        let dither = (reader.leases as f64 * DITHER_STEP).fract() * reader.read_cost as f64;
        if accepts_share == Some(true) {
            reader.accepts_until = now + LEASE_REVIEWS;
        }
        let delayed = || self.volumes.values().filter(|reader| now < reader.delayed_until);
        // A volume that accepts a share waits in the queue only until it has one.
        let needs_queue = delayed().any(|reader| reader.accepts_until <= now);
        match accepts_share {
            Some(true) if !needs_queue => {
                let per_place = self.level.unwrap_or(f64::INFINITY) * f64::from(weight);
                Terms::Share(ReadShare {
                    reads: places.div_ceil(sessions) as u32,
                    cost: (per_place * places as f64 / sessions as f64 + dither) as u64,
                })
            }
            _ if delayed().next().is_none() => Terms::Few,
            // An empty share allows no direct read, but the client receives the chunk locations that it needs to qualify later.
            Some(_) => Terms::Share(ReadShare::default()),
            None => Terms::Refused,
        }
    }

    pub(super) fn tick(&mut self, now: Time, window: &mut Window) {
        let elapsed = now.since(self.reviewed_at);
        if elapsed < REVIEW_INTERVAL {
            return;
        }
        self.reviewed_at = now;
        // The sum of the durations per second is the mean number of reads in flight (Little's law).
        let place_seconds = window.size() as f64 * elapsed.as_secs_f64();
        let load = take(&mut self.direct_time).as_secs_f64() / place_seconds;
        self.adjust_level(load, place_seconds);
        if load >= FULL_LOAD
            && let Some(best) = self.best_service_under_a_share()
        {
            window.note_held_back();
            // INV-FAIR: shares do not limit reads through the server. If those get too much service, all reads return to the queue.
            for reader in self.volumes.values_mut().filter(|reader| reader.service > best) {
                reader.delayed_until = self.reviews + READ_REVIEWS;
            }
        }
        self.reviews += 1;
        self.volumes.retain(|_, reader| {
            reader.service = 0.0;
            reader.occupancy = 0.0;
            reader.sessions.retain(|_, until| self.reviews < *until);
            self.reviews < reader.reads_until || !reader.sessions.is_empty()
        });
    }

    /// Moves the level towards the one at which direct reads just fill the window. `load` is the part that they fill now.
    fn adjust_level(&mut self, load: f64, place_seconds: f64) {
        let mut level = self.level.unwrap_or(f64::INFINITY);
        if load > 1.0 {
            // Drop at once to the busiest volume's occupancy, because any higher limit would restrict no volume.
            let highest = self.volumes.values().map(|reader| reader.occupancy).fold(0.0, f64::max);
            level = level.min(highest / place_seconds);
        }
        // Reports come late, so a full correction would overshoot.
        self.level = (load >= QUIET_LOAD).then(|| (level / load.sqrt()).max(LEVEL_MIN));
    }

    fn best_service_under_a_share(&self) -> Option<f64> {
        let accepting = self.volumes.values().filter(|reader| self.reviews < reader.accepts_until);
        accepting.map(|reader| reader.service).reduce(f64::max)
    }
}
