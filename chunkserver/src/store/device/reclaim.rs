//! Returns the space of free slots to the host file system.

use std::{ops::Range, sync::atomic::Ordering, time::Duration};

use super::{Device, DeviceError, DiskError, slot_offset};

/// How much space one step returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reclaim {
    /// Free slots that stay allocated, because they are faster to write than new ones.
    keep: usize,
    /// Maximum number of holes per step. Punching a hole blocks all I/O on the file.
    holes: usize,
    /// Time budget of the step, checked before each hole is punched.
    time: Duration,
    /// Pause after the step, as a multiple of its duration. It limits the duty cycle even if one punch exceeds `time`.
    cooldown: u32,
}

impl Reclaim {
    pub(crate) const IDLE: Self =
        Self { keep: 64, holes: 256, time: Duration::from_millis(150), cooldown: 0 };
    pub(crate) const BUSY: Self =
        Self { keep: 1_024, holes: 16, time: Duration::from_millis(20), cooldown: 9 };
}

pub(super) fn bytes(slots: &Range<u32>) -> Range<u64> {
    slot_offset(slots.start)..slot_offset(slots.end)
}

impl Device {
    pub(crate) fn can_reclaim(&self, step: Reclaim) -> bool {
        self.punches.load(Ordering::Relaxed)
            && self.is_in_service()
            && self.slots().has_surplus(step.keep)
            && (step.cooldown == 0
                || self.time.now() >= *self.cooldown_end.lock().expect("lock is not poisoned"))
    }

    /// Punches holes over surplus free slots. All shards must have recovered their reserved slots.
    pub(crate) fn reclaim(&self, step: Reclaim) {
        if self.can_reclaim(step) {
            let begun = self.time.now();
            self.punch_until(step, begun + step.time);
            let now = self.time.now();
            *self.cooldown_end.lock().expect("lock is not poisoned") =
                now + now.saturating_sub(begun) * step.cooldown;
        }
    }

    fn punch_until(&self, step: Reclaim, end: Duration) {
        for _ in (0..step.holes).take_while(|_| self.can_reclaim(step) && self.time.now() < end) {
            // Reuse needs this lock too, so no slot is written before its hole is complete.
            let mut growing = self.growing.lock().expect("lock is not poisoned");
            if let Err(DeviceError::Failed { .. }) = self.finish_growth(&mut growing, None) {
                return;
            }
            let Some(slots) = self.slots().retire(step.keep) else { return };
            let punch = || self.call(move |file| file.punch(bytes(&slots)));
            if let Err(error) = self.condition.writes.run(punch)
                && !matches!(error, DiskError::Abandoned | DiskError::Full { .. })
            {
                tracing::warn!(device = %self.name, %error, "cannot return free space to the file system");
                self.punches.store(false, Ordering::Relaxed);
            }
        }
    }
}
