//! The holder's side of the [gate lease](tidewater_proto::gate_lease).

use std::{
    pin::pin,
    sync::atomic::{AtomicU8, AtomicU64, Ordering::SeqCst},
};

use rustix::time::{ClockId, clock_gettime};
use tidewater_proto::gate_lease::covers;
use tokio::sync::Notify;

/// The gate's stages. They only advance.
const OPEN: u8 = 1;
const CLOSED: u8 = 2;

/// Milliseconds since boot, including suspend.
pub(crate) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}

/// Decides whether one generation's gate may forward traffic.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    stage: AtomicU8,
    /// Send time of the last successful renewal, or 0.
    sent_ms: AtomicU64,
    changed: Notify,
}

impl Lease {
    pub(crate) fn renew(&self, sent_ms: u64) {
        self.sent_ms.fetch_max(sent_ms, SeqCst);
        self.changed.notify_waiters();
    }

    #[cfg(test)]
    pub(crate) fn backdate(&self, sent_ms: u64) {
        self.sent_ms.store(sent_ms, SeqCst);
    }

    /// Has no effect after [`Self::close`].
    pub(crate) fn open(&self) {
        self.stage.fetch_max(OPEN, SeqCst);
        self.changed.notify_waiters();
    }

    pub(crate) fn close(&self) {
        self.stage.store(CLOSED, SeqCst);
    }

    pub(crate) fn is_open(&self) -> bool {
        let sent_ms = self.sent_ms.load(SeqCst);
        self.stage.load(SeqCst) == OPEN && sent_ms != 0 && covers(sent_ms, now_ms())
    }

    /// Time since the last successful renewal was sent.
    pub(crate) fn age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.sent_ms.load(SeqCst))
    }

    /// Waits until the gate is open. Never returns after [`Self::close`].
    pub(crate) async fn opened(&self) {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.is_open() {
                return;
            }
            changed.await;
        }
    }
}
