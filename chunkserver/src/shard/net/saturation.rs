//! Tells a saturated link from a failed one, and bounds what may wait for it. See docs/internals/scheduling.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{ReplicaId, VolumeId},
    link::PROGRESS_BYTES,
};

use crate::{
    replica::Time,
    shard::{Lane, Outlet, TICK},
};

/// A queue may hold what its connection has delivered in this many ticks. Held work resumes once per tick.
const QUEUE_TICKS: usize = 4;
/// The queue that clients may build on the slowest link. A volume of small writes must have about a chunk waiting to
/// get the same share as one that writes whole chunks.
const WRITE_BYTES_MIN: u64 = 4 * CHUNK_BYTES;
/// The queue that transfers may build on the slowest link. It covers the round trip in which an image is offered.
const TRANSFER_BYTES_MIN: u64 = 3 * CHUNK_BYTES;
/// The missing replicas that are remembered per peer (INV-BOUND). The oldest id is dropped first.
const ABSENCES_MAX: usize = 1_024;

/// The send queue of one connection, sampled on each tick.
#[derive(Debug, Default)]
struct Gauge {
    /// The total bytes sent as of each of the last ticks, newest first.
    sent: [u64; QUEUE_TICKS + 1],
    /// The total bytes sent or queued as of the last tick.
    accepted: u64,
    /// Set while the queue *stands*, that is, while bytes wait in it for longer than a tick. It has the total bytes sent
    /// and the time when the queue began to stand or last made progress.
    standing: Option<(u64, Time)>,
    /// When the queue last made progress while it was standing.
    moved_at: Option<Time>,
    /// Bytes that learners were allowed since the last tick. They may still be on their way from the disk.
    granted: u64,
    /// The total sent when a learner last had a turn.
    sent_at_grant: u64,
}

impl Gauge {
    /// Returns whether a standing queue has made progress.
    fn sample(&mut self, now: Time, outlet: &dyn Outlet) -> bool {
        let (sent, before) = (outlet.sent_bytes(), self.sent[0]);
        self.standing = (sent < self.accepted).then(|| self.standing.unwrap_or((before, now)));
        self.sent.rotate_right(1);
        (self.sent[0], self.accepted) = (sent, sent + outlet.queued_bytes() as u64);
        self.granted = 0;
        let has_moved = self.standing.is_some_and(|(at, _)| sent - at >= PROGRESS_BYTES as u64);
        if has_moved {
            (self.standing, self.moved_at) = (Some((sent, now)), Some(now));
        }
        has_moved
    }

    fn queue_bytes_max(&self) -> u64 {
        self.sent[0] - self.sent[QUEUE_TICKS]
    }
}

/// The load on the connections to and from one peer shard.
#[derive(Debug, Default)]
pub(super) struct Saturation {
    lanes: [Gauge; 2],
    heard_at: Time,
    /// When the peer's own send queue was last known to be standing and making progress.
    reported_at: Option<Time>,
    /// When the large frame that is arriving was first noticed.
    arriving_since: Time,
}

impl Saturation {
    /// Samples a connection, and returns whether it is saturated and has just made progress.
    pub(super) fn sample(&mut self, now: Time, lane: Lane, outlet: &dyn Outlet) -> bool {
        self.lanes[lane as usize].sample(now, outlet)
    }

    /// Must be called when a lane's connection is replaced or lost.
    pub(super) fn reset(&mut self, lane: Lane) {
        self.lanes[lane as usize] = Gauge::default();
    }

    pub(super) fn heard(&mut self, now: Time) {
        self.heard_at = now;
    }

    /// Records the peer's notice that its connection is saturated.
    pub(super) fn reported(&mut self, now: Time) {
        self.reported_at = Some(now);
    }

    /// Records progress within a large frame, behind which the peer's answers and notices wait.
    pub(super) fn arriving(&mut self, now: Time, is_first: bool) {
        self.heard(now);
        if is_first {
            self.arriving_since = now;
        } else if now.since(self.arriving_since) >= TICK {
            self.reported(now);
        }
    }

    /// The last time at which the peer was running while data delayed the messages in either direction. Sending
    /// alone proves nothing, because the kernel of a stopped process still accepts data.
    pub(super) fn progress_at(&self) -> Option<Time> {
        let moved_at = self.lanes.iter().filter_map(|gauge| gauge.moved_at).max();
        moved_at.map(|at| at.min(self.heard_at)).max(self.reported_at)
    }

    /// Whether client writes must wait for the prompt lane. They stop waiting once the lane has stalled for `timeout`,
    /// because they hold up the client's other requests.
    pub(super) fn is_limiting(&self, now: Time, timeout: Duration) -> bool {
        self.lanes[Lane::Prompt as usize].standing.is_some_and(|(_, at)| now.since(at) < timeout)
    }

    /// Whether `volume` has used up its share of the prompt lane's queue.
    pub(super) fn is_full_for(&self, volume: VolumeId, outlet: &dyn Outlet) -> bool {
        let limit = self.lanes[Lane::Prompt as usize].queue_bytes_max().max(WRITE_BYTES_MIN);
        outlet.bytes_ahead_of(volume) as u64 >= limit
    }

    /// Whether a learner must wait. `pending` returns the bytes that are queued or held for the lane.
    pub(super) fn delays_transfer(
        &self,
        lane: Lane,
        (now, timeout): (Time, Duration),
        pending: impl FnOnce() -> u64,
    ) -> bool {
        let gauge = &self.lanes[lane as usize];
        // The queue empties between two images, so the limit outlasts it.
        let has_moved = gauge.moved_at.is_some_and(|at| now.since(at) < timeout);
        (has_moved || gauge.moved_at.is_some() && gauge.standing.is_some())
            // The entries of running transfers can fill the queue, so turns are guaranteed half of the lane.
            && gauge.sent[0] - gauge.sent_at_grant < 2 * CHUNK_BYTES
            && pending() + gauge.granted >= gauge.queue_bytes_max().max(TRANSFER_BYTES_MIN)
    }

    pub(super) fn grant(&mut self, lane: Lane, bytes: u64) {
        let gauge = &mut self.lanes[lane as usize];
        (gauge.granted, gauge.sent_at_grant) = (gauge.granted + bytes, gauge.sent[0]);
    }
}

/// The replicas that a peer has addressed although this shard lacks them, each with the time of the first message.
#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<ReplicaId, Time>);

impl Absences {
    /// Records a message for a missing replica, and returns whether the replica has been missing for `timeout`. Until
    /// then, the record that creates it may be on its way.
    pub(super) fn is_overdue(&mut self, replica: ReplicaId, now: Time, timeout: Duration) -> bool {
        if self.0.len() >= ABSENCES_MAX && !self.0.contains_key(&replica) {
            self.0.pop_first();
        }
        now.since(*self.0.entry(replica).or_insert(now)) >= timeout
    }
}
