//! Keeps the journal's queue short in time while one volume's small writes share it with another's large ones.
//!
//! The journal writes in order, and the [window](super::window) counts requests whatever their size. On a slow disk, a window
//! of large writes would delay each small one by hundreds of milliseconds.

use std::{collections::VecDeque, time::Duration};

use tidewater_proto::ids::VolumeId;

use super::{Demand, cost};
use crate::replica::Time;

/// The time that the writes in flight should take.
const DELAY_TARGET: Duration = Duration::from_millis(20);
const SMALL_COST: u64 = cost(32 << 10);
/// This much may always be in flight. The time of a shorter queue shows the latency of a sync, and not the disk's bandwidth.
const QUEUE_MIN: u64 = 1 << 20;
/// A short queue costs throughput, so it is kept only for this long after a small write.
const PROTECTED_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Write {
    cost: u64,
    started_at: Time,
    /// The cost in flight at its start, including its own.
    queue: u64,
}

/// The scheduled writes of one shard that are not yet durable.
#[derive(Debug, Default)]
pub(crate) struct JournalQueue {
    writes: VecDeque<Write>,
    in_flight: u64,
    /// The cost that the disk has lately written in [`DELAY_TARGET`].
    limit: Option<u64>,
    /// The volume of the last large write, and when that stops counting.
    large_writer: Option<(VolumeId, Time)>,
    protected_until: Time,
}

impl JournalQueue {
    /// Records a write of a local or a remote primary.
    pub(crate) fn observe(&mut self, demand: Demand, now: Time) {
        if demand.cost > SMALL_COST {
            self.large_writer = Some((demand.volume, now.after(PROTECTED_FOR)));
        } else if self
            .large_writer
            .is_some_and(|(volume, until)| volume != demand.volume && now < until)
        {
            self.protected_until = now.after(PROTECTED_FOR);
        }
    }

    pub(crate) fn start(&mut self, demand: Demand, now: Time) {
        self.observe(demand, now);
        self.in_flight += demand.cost;
        self.writes.push_back(Write { cost: demand.cost, started_at: now, queue: self.in_flight });
    }

    /// Ends the oldest write.
    pub(crate) fn finish(&mut self, now: Time) {
        let Some(write) = self.writes.pop_front() else { return };
        self.in_flight -= write.cost;
        if write.queue >= QUEUE_MIN {
            let took_us = now.since(write.started_at).as_micros().max(1) as u64;
            self.limit =
                Some((write.queue * DELAY_TARGET.as_micros() as u64 / took_us).max(QUEUE_MIN));
        }
    }

    /// Whether only light volumes may start a write.
    pub(crate) fn is_full(&self, now: impl FnOnce() -> Time) -> bool {
        self.limit.is_some_and(|limit| self.in_flight >= limit) && now() < self.protected_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Streams writes of 1 MiB at a depth of up to 16 from volume 1, and returns the depth at the end.
    fn depth(mib_per_second: u64, small_writer: u64) -> usize {
        let demand =
            |volume, bytes| Demand { volume: VolumeId(volume), weight: 100, cost: cost(bytes) };
        let mut queue = JournalQueue::default();
        for now in (1..100).map(|written| Time(written * 1_000_000 / mib_per_second)) {
            queue.finish(now);
            queue.observe(demand(small_writer, 4_096), now);
            while queue.writes.len() < 16 && !queue.is_full(|| now) {
                queue.start(demand(1, 1 << 20), now);
            }
        }
        queue.writes.len()
    }

    #[test]
    fn a_stream_is_held_back_only_on_a_slow_disk_and_for_another_volume() {
        assert_eq!(depth(40, 2), 1);
        assert_eq!(depth(200, 2), 4);
        assert_eq!(depth(2_000, 2), 16);
        assert_eq!(depth(40, 1), 16);
    }
}
