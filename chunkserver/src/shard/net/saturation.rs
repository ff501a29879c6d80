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
/// How long a connection with waiting data may lack progress before its peer's silence begins to count. When a link
/// narrows, one connection's window can fill the link's queue. TCP then restarts the other connections from one packet,
/// and they need several round trips to deliver [`PROGRESS_BYTES`].
const RECOVERY: Duration = Duration::from_millis(600);
/// A gap in a peer's data that may be a stall of its connection.
const STALL: Duration = Duration::from_millis(300);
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
        let sent = outlet.sent_bytes();
        let before = self.sent[0];
        self.standing = (sent < self.accepted).then(|| self.standing.unwrap_or((before, now)));
        self.sent.rotate_right(1);
        self.sent[0] = sent;
        self.accepted = sent + outlet.queued_bytes() as u64;
        self.granted = 0;
        let has_moved = self.standing.is_some_and(|(at, _)| sent - at >= PROGRESS_BYTES as u64);
        if has_moved {
            self.standing = Some((sent, now));
            self.moved_at = Some(now);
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
    /// When the header of the partially received frame arrived.
    arriving_since: Time,
    /// Payload bytes received so far for the partial frame.
    received: usize,
    /// Start and end of the latest congestion period, in either direction.
    congested: Option<(Time, Time)>,
}

impl Saturation {
    /// Samples a connection, and returns whether it is saturated and has just made progress.
    pub(super) fn sample(&mut self, now: Time, lane: Lane, outlet: &dyn Outlet) -> bool {
        let has_moved = self.lanes[lane as usize].sample(now, outlet);
        if self.lanes[lane as usize].standing.is_some() {
            self.note_congestion(now);
        }
        has_moved
    }

    /// Merges congestion periods across short gaps. Otherwise each frame on a faulty link would restart the grace period.
    fn note_congestion(&mut self, now: Time) {
        let current = self.congested.filter(|&(_, end)| now.since(end) < RECOVERY);
        self.congested = Some((current.map_or(now, |(start, _)| start), now));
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

    /// Records a partially received frame. The peer's replies may be queued behind it (head-of-line blocking).
    pub(super) fn arriving(&mut self, now: Time, received: usize, is_first: bool) {
        // Extend the failure timeout on the first packet after a stall, because the second may arrive too late.
        if now.since(self.heard_at) >= STALL {
            self.note_congestion(now);
        }
        self.heard(now);
        if is_first {
            self.arriving_since = now;
        } else if now.since(self.arriving_since) >= TICK {
            self.note_congestion(now);
            if received / PROGRESS_BYTES > self.received / PROGRESS_BYTES {
                self.reported(now);
            }
        }
        self.received = received;
    }

    /// The last time at which the peer was running while data delayed the messages in either direction. Sending
    /// alone proves nothing, because the kernel of a stopped process still accepts data.
    pub(super) fn progress_at(&self) -> Option<Time> {
        let moved_at = self.lanes.iter().filter_map(|gauge| gauge.moved_at).max();
        moved_at.map(|at| at.min(self.heard_at)).max(self.reported_at)
    }

    /// The time from which the peer's silence counts: the last progress, or up to [`RECOVERY`] later if data was still
    /// waiting and the peer was still running.
    pub(super) fn excused_until(&self) -> Option<Time> {
        let progress_at = self.progress_at();
        let recovering = self.congested.map(|(start, end)| {
            let deadline = start.max(progress_at.unwrap_or(start)).after(RECOVERY);
            end.min(deadline).min(self.heard_at)
        });
        progress_at.max(recovering)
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
        gauge.granted += bytes;
        gauge.sent_at_grant = gauge.sent[0];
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

#[cfg(test)]
mod tests {
    use tidewater_proto::frame::Frame;

    use super::*;
    use crate::shard::SimOutlet;

    const PACKET_BYTES: usize = 1_448;

    fn ms(milliseconds: u64) -> Time {
        Time(milliseconds * 1_000)
    }

    #[test]
    fn a_stalled_queue_briefly_excuses_a_peer_that_still_runs() {
        // The second sample, at 1,025 ms, detects the stall and starts the grace period.
        for (peer_stops_at, excused_until) in [(1_000, 1_000), (1_400, 1_400), (5_000, 1_625)] {
            let mut link = Saturation::default();
            let outlet = SimOutlet::default();
            outlet.send(&Frame::Leases(Vec::new()));
            for now in (1_000..5_000).step_by(25) {
                link.heard(ms(now.min(peer_stops_at)));
                link.sample(ms(now), Lane::Prompt, &outlet);
            }
            assert_eq!((link.progress_at(), link.excused_until()), (None, Some(ms(excused_until))));
        }
    }

    #[test]
    fn a_frame_that_arrives_in_slow_start_excuses_its_sender() {
        let mut link = Saturation::default();
        link.heard(ms(400));
        link.arriving(ms(500), 0, true);
        assert_eq!(link.excused_until(), None, "an incomplete frame alone is not congestion");
        link.arriving(ms(1_000), 0, true);
        assert_eq!(link.excused_until(), Some(ms(1_000)), "the first packet after a stall counts");
        for round in 1..=9 {
            let now = ms(1_000 + round * 100);
            let received = PACKET_BYTES << round;
            link.arriving(now, received, false);
            assert_eq!(link.excused_until(), Some(now));
            assert_eq!(link.progress_at(), (received >= PROGRESS_BYTES).then_some(now));
        }
        // Progress restarts the grace period, in case the bandwidth drops again.
        link.arriving(ms(2_400), (PACKET_BYTES << 9) + 1, false);
        assert_eq!(link.excused_until(), Some(ms(2_400)));
    }

    #[test]
    fn a_link_that_delays_every_small_frame_is_excused_once_per_period() {
        let mut link = Saturation::default();
        for start in [1_000, 10_000] {
            for now in (start..start + 4_000).step_by(200) {
                link.arriving(ms(now), PACKET_BYTES, true);
                link.arriving(ms(now + 100), 2 * PACKET_BYTES, false);
            }
            assert_eq!((link.progress_at(), link.excused_until()), (None, Some(ms(start + 600))));
        }
    }
}
