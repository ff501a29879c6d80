//! Once the faults have ended, every segment must be served and the volume must be attached again, both within 15 s.

use super::{STALL_MAX, WRITER};
use crate::{
    Failure,
    queue::{MS, Micros},
    world::{Event, World},
};

impl World {
    /// Ends the faults, and returns how long it then takes to attach the volume and to write and read every segment.
    ///
    /// Half of the writers restart at once. The others must first be served in the session that endured the faults.
    pub(super) fn resume(&mut self) -> Result<Micros, Failure> {
        let ended = self.queue.now();
        self.cure_hosts();
        self.heal();
        if self.random.chance(500) {
            self.await_service("I/O", ended)?;
        }
        self.restart_writer();
        self.await_service("I/O of a new attachment", ended)?;
        Ok(self.queue.now() - ended)
    }

    fn restart_writer(&mut self) {
        self.crash_client(WRITER);
        self.clients[WRITER as usize].takes_over_at = 0;
        self.attach(WRITER);
        for (segment, canary) in (0..).zip(&mut self.lasting.canaries) {
            if std::mem::take(&mut canary.is_waiting) {
                self.queue.put(0, Event::Canary(segment));
            }
        }
    }

    /// Waits until each canary has completed a write and a read that began from now on.
    fn await_service(&mut self, what: &str, ended: Micros) -> Result<(), Failure> {
        let asked = self.queue.now();
        let is_served =
            |world: &Self| world.lasting.canaries.iter().all(|canary| canary.served_from >= asked);
        if !self.run_until_reached((ended + STALL_MAX).saturating_sub(asked), is_served)? {
            self.fail(format!(
                "INV-REACH: {what} has not resumed {} ms after the faults ended: {:?}",
                (self.queue.now() - ended) / MS,
                self.meta.records()
            ));
        }
        self.failed()
    }
}
