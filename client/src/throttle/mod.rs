//! Holds a session's requests back to its share of the volume's limits.

mod limiter;
mod meter;

use std::{
    cell::{Cell, RefCell},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tidewater_proto::{limits::BURST_DEFAULT_MS, rpc};
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;

use self::limiter::{Allowance, Limiter};
pub(crate) use self::meter::Meter;
use crate::{device::Io, open::Open};

/// The longest sleep of the first waiting request. It then notices new limits and shares, a close or fencing.
const RECHECK: Duration = Duration::from_millis(50);

tokio::task_local! {
    /// Set while [`abandon`] polls its requests. Unlike a token in each request, it costs live requests nothing.
    static ABANDONED: ();
}

/// Drives `requests` whose caller has gone. Those that wait for a limit fail when they reach the head of the queue,
/// and are not charged. Those that servers have only refused as busy fail too. The others run to their end.
pub(crate) async fn abandon(requests: impl Future<Output = ()>) {
    ABANDONED.scope((), requests).await;
}

/// Whether the caller of the running request has [gone](abandon).
pub(crate) fn is_abandoned() -> bool {
    ABANDONED.try_with(|()| ()).is_ok()
}

/// A first-come, first-served queue in front of a [`Limiter`]. The callers' queue depths bound its length.
pub(crate) struct Throttle {
    is_exempt: bool,
    limits: Cell<rpc::VolumeLimits>,
    limiter: RefCell<Limiter>,
    /// Held by the first waiting request.
    turn: Semaphore,
    waiting: Cell<usize>,
    /// Cancelled when the session is about to end, which must not take as long as its backlog.
    lifted: CancellationToken,
    fenced: Arc<AtomicBool>,
    meter: Arc<Meter>,
}

/// Counts a waiting request until it is dropped.
struct Waiting<'a>(&'a Throttle);

impl<'a> Waiting<'a> {
    fn new(throttle: &'a Throttle) -> Self {
        if throttle.waiting.replace(throttle.waiting.get() + 1) == 0 {
            throttle.meter.set_waiting(true);
        }
        Self(throttle)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.0.waiting.replace(self.0.waiting.get() - 1) == 1 {
            self.0.meter.set_waiting(false);
        }
    }
}

impl Throttle {
    /// Until the leader assigns a share, the session takes an equal one among the users of `volume`.
    pub(crate) fn new(
        volume: &rpc::Volume,
        options: &Open,
        fenced: Arc<AtomicBool>,
        meter: Arc<Meter>,
    ) -> Self {
        let users = volume.attachments.iter().filter(|attachment| !attachment.expiring).count();
        meter.set_shares([1.0 / users.max(1) as f64; 2]);
        let throttle = Self {
            is_exempt: options.io.ignores_limits,
            limits: Cell::default(),
            limiter: RefCell::default(),
            turn: Semaphore::new(1),
            waiting: Cell::new(0),
            lifted: options.given_up.child_token(),
            fenced,
            meter,
        };
        throttle.set_limits(volume.limits.unwrap_or_default());
        throttle
    }

    pub(crate) fn set_limits(&self, limits: rpc::VolumeLimits) {
        if !self.is_exempt {
            self.limits.set(limits);
            self.meter.set_limited(limits.is_limited());
            self.limiter.borrow_mut().set(self.meter.now(), self.allowance());
        }
    }

    /// Lets all present and future requests pass.
    pub(crate) fn lift(&self) {
        self.lifted.cancel();
    }

    /// Admits `io` at once, or returns the bytes for which it must [`wait`](Self::wait).
    pub(crate) fn check(&self, io: &Io) -> Option<u64> {
        if !self.limits.get().is_limited() {
            return None;
        }
        let bytes = match io {
            // A flush covers only completed writes, which have paid.
            Io::Flush => return None,
            Io::Read { len, .. } => u64::from(*len),
            Io::Write { data, .. } | Io::CompareWrite { data, .. } => data.len() as u64,
            Io::WriteZeroes { .. } | Io::Extents { .. } => 0,
        };
        (self.waiting.get() > 0 || self.admit(bytes).is_err()).then_some(bytes)
    }

    /// Waits until a request may start, or the session is fenced. A request that is dropped here costs nothing.
    /// Returns false if the request was [abandoned](abandon), and must not start.
    pub(crate) async fn wait(&self, bytes: u64) -> bool {
        let _waiting = Waiting::new(self);
        let _turn = self.turn.acquire().await;
        let is_wanted = || !is_abandoned();
        while is_wanted()
            && !self.lifted.is_cancelled()
            && !self.fenced.load(Ordering::Relaxed)
            && let Err(wait) = self.admit(bytes)
        {
            sleep(wait.min(RECHECK)).await;
        }
        is_wanted()
    }

    fn admit(&self, bytes: u64) -> Result<(), Duration> {
        let mut limiter = self.limiter.borrow_mut();
        let now = self.meter.now();
        limiter.set(now, self.allowance());
        limiter.admit(now, bytes).inspect(|()| self.meter.count(bytes))
    }

    fn allowance(&self) -> Allowance {
        let limits = self.limits.get();
        let [iops, bandwidth] = self.meter.shares();
        let rate = |limit: Option<u64>, share: f64| limit.map(|limit| limit.max(1) as f64 * share);
        Allowance {
            rates: [rate(limits.iops, iops), rate(limits.bytes_per_second, bandwidth)],
            burst: Duration::from_millis(limits.burst_ms.unwrap_or(BURST_DEFAULT_MS)),
        }
    }
}
