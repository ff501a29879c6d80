//! The buffer that bridges outages of an external database, and the rules for sending it.

use std::{collections::VecDeque, sync::Mutex};

use super::{external::HttpError, lock};

/// Limit on unsent batches (INV-BOUND). The oldest are dropped first.
const BYTES_MAX: usize = 16 << 20;
/// Failures of the oldest batch after which later batches are tried too.
const ATTEMPTS: u32 = 3;

/// Encoded batches that wait for the database, oldest first.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    batches: VecDeque<Vec<u8>>,
    pub(super) bytes: usize,
    /// Batches lost to the size limit since the backlog was last empty.
    pub(super) dropped: u64,
}

impl Backlog {
    pub(super) fn push(&mut self, mut batch: Vec<u8>) {
        batch.shrink_to_fit();
        self.insert(self.batches.len(), batch);
    }

    fn insert(&mut self, index: usize, batch: Vec<u8>) {
        self.bytes += batch.len();
        self.batches.insert(index.min(self.batches.len()), batch);
        while self.bytes > BYTES_MAX && self.take(0).is_some() {
            self.dropped += 1;
        }
    }

    /// Removes the batch at `index`, or the newest if there are fewer. Returns it with its index.
    fn take(&mut self, index: usize) -> Option<(usize, Vec<u8>)> {
        let index = index.min(self.batches.len().checked_sub(1)?);
        let batch = self.batches.remove(index)?;
        self.bytes -= batch.len();
        Some((index, batch))
    }
}

/// The result of one attempt to send the oldest batch.
#[derive(Debug)]
pub(super) enum Sent {
    /// The backlog is empty.
    Nothing,
    Accepted,
    /// The batch was discarded, because it would block the others.
    Refused(HttpError),
    /// The batch is kept for another attempt.
    Failed(HttpError),
}

/// Sends a backlog in order.
///
/// A server error may concern one batch or the whole database. Only the acceptance of a later batch shows the former.
#[derive(Debug, Default)]
pub(super) struct Sender {
    failures: u32,
    /// The number of waiting batches that are older than an accepted one.
    overtaken: usize,
}

impl Sender {
    /// Blocks in `write`, without holding the lock.
    pub(super) fn send(
        &mut self,
        backlog: &Mutex<Backlog>,
        mut write: impl FnMut(&[u8]) -> Result<(), HttpError>,
    ) -> Sent {
        let oldest = lock(backlog).take(0);
        let Some((_, batch)) = oldest else {
            lock(backlog).dropped = 0;
            return Sent::Nothing;
        };
        let sent = match write(&batch) {
            Ok(()) => Sent::Accepted,
            Err(error) if error.is_final() => Sent::Refused(error),
            Err(error) if !error.is_outage() && self.is_overtaken(backlog, &mut write) => {
                Sent::Refused(error)
            }
            Err(error) => {
                lock(backlog).insert(0, batch);
                return Sent::Failed(error);
            }
        };
        self.failures = 0;
        self.overtaken = self.overtaken.saturating_sub(1);
        sent
    }

    /// Counts a failure of the oldest batch, and returns whether the database accepts a later one.
    fn is_overtaken(
        &mut self,
        backlog: &Mutex<Backlog>,
        mut write: impl FnMut(&[u8]) -> Result<(), HttpError>,
    ) -> bool {
        self.failures = self.failures.saturating_add(1);
        if self.overtaken == 0 && self.failures >= ATTEMPTS {
            // Prometheus refuses whatever is older than an accepted batch, so the distance starts at 0 and doubles.
            let distance = 2_usize.saturating_pow(self.failures - ATTEMPTS) - 1;
            let later = lock(backlog).take(distance);
            match later.map(|(index, batch)| (write(&batch), index, batch)) {
                Some((Ok(()), index, _)) => self.overtaken = index + 1,
                Some((Err(_), index, batch)) => lock(backlog).insert(index, batch),
                None => {}
            }
        }
        self.overtaken > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backlog_drops_its_oldest_batches() {
        let mut backlog = Backlog::default();
        (0..20).for_each(|fill| backlog.push(vec![fill; 1 << 20]));
        assert_eq!((backlog.bytes, backlog.dropped), (BYTES_MAX, 4));
        let fills: Vec<_> = backlog.batches.iter().map(|batch| batch[0]).collect();
        assert_eq!(fills, (4..20).collect::<Vec<_>>());
    }

    /// Sends batches 0 to 9 to a database that answers by attempt and batch. Returns the accepted batches.
    fn deliver(status: impl Fn(usize, u8) -> Option<u16>) -> Vec<u8> {
        let backlog = Mutex::new(Backlog::default());
        let mut sender = Sender::default();
        (0..10).for_each(|batch| lock(&backlog).push(vec![batch]));
        let mut accepted = Vec::new();
        for attempt in 0..100 {
            sender.send(&backlog, |batch| {
                let refusal = status(attempt, batch[0]);
                accepted.extend(refusal.is_none().then_some(batch[0]));
                refusal.map_or(Ok(()), |status| Err(HttpError::new(Some(status), "no")))
            });
        }
        assert_eq!(lock(&backlog).bytes, 0);
        accepted
    }

    #[test]
    fn refused_batches_do_not_block_the_others() {
        for status in [400, 403, 409, 413, 500] {
            let mut accepted = deliver(|_, batch| (2..7).contains(&batch).then_some(status));
            accepted.sort_unstable();
            assert_eq!(accepted, [0, 1, 7, 8, 9], "{status}");
        }
    }

    #[test]
    fn an_outage_loses_nothing_and_keeps_the_order() {
        for status in [401, 404, 429, 500, 503] {
            let accepted = deliver(|attempt, _| (3..80).contains(&attempt).then_some(status));
            assert_eq!(accepted, (0..10).collect::<Vec<_>>(), "{status}");
        }
    }
}
