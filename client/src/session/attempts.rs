//! Tracks outstanding request attempts and matches replies to them.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use tidewater_proto::peer::{Reply, USES_RESERVE};
use tokio::sync::Notify;

pub(super) const TRY_TICKS: u64 = 10;

/// Identity of a connection within a session; never used again.
pub(crate) type LinkId = u64;

#[derive(Debug)]
pub(crate) enum AttemptResult {
    /// The server answered.
    Reply(Reply),
    /// The connection failed.
    Lost,
    /// The attempt timed out, but its reply may still arrive.
    TimedOut,
}

#[derive(Default)]
enum AttemptState {
    #[default]
    Free,
    Waiting(Option<Waker>),
    Over(AttemptResult),
}

#[derive(Default)]
struct Slot {
    generation: u32,
    link: LinkId,
    segment: u32,
    sent_tick: u64,
    /// The start of the present timeout.
    started_tick: u64,
    state: AttemptState,
}

/// The table of a session's outstanding attempts.
#[derive(Default)]
pub(crate) struct Attempts {
    slots: RefCell<Vec<Slot>>,
    free: RefCell<Vec<u32>>,
    /// Peak number of concurrent attempts since the last [`Self::take_peak`].
    peak: Cell<usize>,
    tick: Cell<u64>,
    /// The last timer tick with a request in flight. The timer pauses once the session has been idle for a while.
    busy_tick: Cell<u64>,
    is_paused: Cell<bool>,
    resumed: Notify,
    /// Ends [`Self::doze`].
    woken: Notify,
}

/// A future for an attempt's result. It may be polled again after `TimedOut`. Dropping it frees its slot.
pub(crate) struct Attempt {
    attempts: Rc<Attempts>,
    index: u32,
    generation: u32,
}

impl Attempts {
    /// Registers an attempt for `segment` on connection `link`.
    pub(crate) fn start(self: &Rc<Self>, link: LinkId, segment: u32) -> Attempt {
        let mut slots = self.slots.borrow_mut();
        let state = AttemptState::Waiting(None);
        let started_tick = self.tick.get();
        self.busy_tick.set(started_tick);
        if self.is_paused.replace(false) {
            self.resumed.notify_one();
            self.wake();
        }
        let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
            slots.push(Slot::default());
            slots.len() as u32 - 1
        });
        self.peak.update(|peak| peak.max(slots.len() - self.free.borrow().len()));
        let slot = &mut slots[index as usize];
        let generation = slot.generation.wrapping_add(1);
        *slot = Slot { generation, link, segment, sent_tick: started_tick, started_tick, state };
        Attempt { attempts: Rc::clone(self), index, generation }
    }

    /// Returns the most attempts that were outstanding when one started, since the last call.
    pub(super) fn take_peak(&self) -> usize {
        self.peak.take()
    }

    pub(super) fn now(&self) -> u64 {
        self.tick.get()
    }

    /// Delivers a reply to its attempt, or discards it if the attempt was dropped. Returns the ticks since the request
    /// was sent, or 0 if that is no longer known.
    pub(crate) fn answer(&self, id: u64, reply: Reply) -> u64 {
        let mut slots = self.slots.borrow_mut();
        let slot = slots.get_mut((id & !USES_RESERVE) as u32 as usize);
        let Some(slot) = slot.filter(|s| s.generation == (id >> 32) as u32) else { return 0 };
        slot.end(AttemptResult::Reply(reply));
        self.now() - slot.sent_tick
    }

    /// Fails every attempt on a lost connection.
    pub(crate) fn lose(&self, link: LinkId) {
        for slot in self.slots.borrow_mut().iter_mut().filter(|s| s.link == link) {
            slot.end(AttemptResult::Lost);
        }
    }

    /// Returns whether any attempt on `link` awaits a reply.
    pub(crate) fn wait_for(&self, link: LinkId) -> bool {
        let waits =
            |slot: &Slot| slot.link == link && matches!(slot.state, AttemptState::Waiting(_));
        self.slots.borrow().iter().any(waits)
    }

    /// Times out a segment's attempts after its primary changed, since the old primary may never reply.
    pub(crate) fn moved(&self, segment: u32) {
        for slot in self.slots.borrow_mut().iter_mut().filter(|s| s.segment == segment) {
            if let AttemptState::Waiting(_) = slot.state {
                slot.end(AttemptResult::TimedOut);
            }
        }
    }

    /// Advances the clock by one tick, times out attempts older than `limit_ticks`, and returns their
    /// connections.
    pub(crate) fn tick(&self, limit_ticks: u64) -> BTreeSet<LinkId> {
        let now = self.tick.get() + 1;
        self.tick.set(now);
        if self.slots.borrow().len() > self.free.borrow().len() {
            self.busy_tick.set(now);
        }
        let mut late = BTreeSet::new();
        for slot in self.slots.borrow_mut().iter_mut() {
            let waits = matches!(slot.state, AttemptState::Waiting(_));
            if waits && slot.started_tick + limit_ticks < now {
                slot.end(AttemptResult::TimedOut);
                late.insert(slot.link);
            }
        }
        late
    }

    /// The number of ticks since an attempt was last outstanding.
    pub(crate) fn idle_ticks(&self) -> u64 {
        self.tick.get() - self.busy_tick.get()
    }

    /// Waits until an attempt is started. It may return early.
    pub(crate) async fn started(&self) {
        self.is_paused.set(true);
        self.resumed.notified().await;
    }

    /// If the session is idle, waits for an attempt or for [`Self::wake`].
    pub(crate) async fn doze(&self) {
        if self.is_paused.get() {
            self.woken.notified().await;
        }
    }

    pub(crate) fn wake(&self) {
        self.woken.notify_waiters();
    }
}

impl Slot {
    fn end(&mut self, end: AttemptResult) {
        match &mut self.state {
            AttemptState::Waiting(waker) => {
                if let Some(waker) = waker.take() {
                    waker.wake();
                }
            }
            AttemptState::Over(AttemptResult::TimedOut) => {}
            AttemptState::Free | AttemptState::Over(_) => return,
        }
        self.state = AttemptState::Over(end);
    }
}

impl Attempt {
    /// Returns the attempt's connection, and the ticks since it was sent.
    pub(super) fn waited(&self) -> (LinkId, u64) {
        let slot = &self.attempts.slots.borrow()[self.index as usize];
        (slot.link, self.attempts.now() - slot.sent_tick)
    }

    /// Returns the wire request id, which combines the slot's generation and index.
    pub(crate) fn id(&self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.index)
    }
}

impl Future for Attempt {
    type Output = AttemptResult;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AttemptResult> {
        let mut slots = self.attempts.slots.borrow_mut();
        let slot = &mut slots[self.index as usize];
        let state = &mut slot.state;
        if let AttemptState::Waiting(waker) = state {
            match waker {
                Some(waker) => waker.clone_from(cx.waker()),
                None => *waker = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        match std::mem::replace(state, AttemptState::Free) {
            AttemptState::Over(AttemptResult::TimedOut) => {
                slot.state = AttemptState::Waiting(None);
                slot.started_tick = self.attempts.tick.get();
                Poll::Ready(AttemptResult::TimedOut)
            }
            AttemptState::Over(end) => Poll::Ready(end),
            AttemptState::Free | AttemptState::Waiting(_) => {
                unreachable!("attempt polled after completion")
            }
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.attempts.slots.borrow_mut()[self.index as usize].state = AttemptState::Free;
        self.attempts.free.borrow_mut().push(self.index);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tidewater_proto::ids::Position;

    use super::*;

    #[test]
    fn a_reply_never_matches_a_later_attempt_in_the_same_slot() {
        let attempts = Rc::new(Attempts::default());
        let first = attempts.start(1, 0);
        let late = first.id();
        drop(first);
        let mut second = attempts.start(1, 0);
        assert_ne!(late, second.id());
        attempts.answer(late, Reply::Differs);
        assert!((&mut second).now_or_never().is_none());
        attempts.answer(second.id(), Reply::Done(Position::default()));
        assert!(matches!(second.now_or_never(), Some(AttemptResult::Reply(Reply::Done(_)))));
    }

    #[test]
    fn a_lost_link_fails_only_its_own_attempts() {
        let attempts = Rc::new(Attempts::default());
        let on_one = attempts.start(1, 0);
        let on_two = attempts.start(2, 0);
        attempts.lose(1);
        assert!(matches!(on_one.now_or_never(), Some(AttemptResult::Lost)));
        assert!(on_two.now_or_never().is_none());
    }

    #[test]
    fn an_attempt_times_out_after_its_ticks_and_reports_the_link() {
        let attempts = Rc::new(Attempts::default());
        let waiting = attempts.start(7, 0);
        for _ in 0..3 {
            assert!(attempts.tick(3).is_empty());
        }
        assert_eq!(attempts.tick(3), BTreeSet::from([7]));
        assert!(matches!(waiting.now_or_never(), Some(AttemptResult::TimedOut)));
    }

    #[test]
    fn a_late_reply_still_reaches_its_attempt() {
        let attempts = Rc::new(Attempts::default());
        let mut waiting = attempts.start(7, 0);
        for reported in [false, true] {
            (0..=3).for_each(|_| drop(attempts.tick(3)));
            if reported {
                assert!(matches!((&mut waiting).now_or_never(), Some(AttemptResult::TimedOut)));
                assert!((&mut waiting).now_or_never().is_none(), "the attempt keeps waiting");
            }
            let id = waiting.id();
            attempts.answer(id, Reply::Differs);
            assert!(matches!(
                (&mut waiting).now_or_never(),
                Some(AttemptResult::Reply(Reply::Differs))
            ));
            waiting = attempts.start(7, 0);
        }
    }
}
