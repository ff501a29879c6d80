//! Devices that fail, pause or hang for a while, on one server or on all at once. They lose nothing, so every acknowledged
//! write must survive, and the cluster must recover without an operator (INV-HELD).

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tidewater_chunkserver::{
    server::HEARTBEAT,
    store::{Store, Watchdog},
};
use tidewater_proto::ids::ServerId;

use crate::{
    meta::{PRODUCTION_WAITS, WAITS},
    nemesis::Ending,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

pub(crate) const PROBATION: Duration = Duration::from_secs(5);
/// A simulated read cannot block, so the watchdog's deadline for it is modelled.
const HANG_NOTICED: Micros = 1_500 * MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sickness {
    FailsReads,
    FailsWrites,
    /// No operation completes, and the store gives up waiting at once. The writes land when the pause ends.
    Paused,
    /// The next read blocks the shard's thread, while heartbeats continue.
    HangsReads,
    /// A read has met `HangsReads`.
    Hung,
}

/// One server's part in these faults.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    is_enabled: bool,
    pub(crate) watchdog: Option<Watchdog>,
    store: Weak<Store>,
    /// The end of the fault in progress.
    pub(crate) until: Option<Micros>,
    pub(crate) hung_since: Option<Micros>,
}

impl DiskWatch {
    pub(crate) fn start(&mut self, store: &Arc<Store>) {
        store.set_feature_level(tidewater_proto::feature_level::SUPPORTED);
        self.watchdog = Some(Watchdog::new(Arc::clone(store)));
        self.store = Arc::downgrade(store);
    }
}

impl World {
    /// Replaces the faults that destroy data with devices that fail or hang for a while.
    pub fn sicken_disks(&mut self) {
        self.servers.values_mut().for_each(|server| server.watch.is_enabled = true);
    }

    pub(crate) fn has_sick_disks(&self) -> bool {
        self.servers.values().any(|server| server.watch.is_enabled)
    }

    /// Injects a fault on `id` or on all servers. Returns false if the run has other faults.
    pub(crate) fn inject_sickness(&mut self, id: ServerId) -> bool {
        if !self.has_sick_disks() {
            return false;
        }
        let sickness = match self.random.within(0..12) {
            0..4 => Sickness::FailsWrites,
            4..6 => Sickness::FailsReads,
            6..10 => Sickness::Paused,
            _ => Sickness::HangsReads,
        };
        let is_everywhere = self.random.chance(500);
        let is_lower = self.random.chance(400);
        self.note_fault(&format!(
            "{sickness:?} at {id}, everywhere: {is_everywhere}, lower tier: {is_lower}"
        ));
        let victims = self.servers.iter_mut().filter(|(other, server)| {
            (is_everywhere || **other == id) && server.watch.until.is_none()
        });
        for (&id, server) in victims {
            let until = self.queue.now() + self.random.within(2 * SECOND..20 * SECOND);
            server.watch.until = Some(until);
            let disks = server.disks();
            let device = if is_lower { &disks.lower } else { &disks.device };
            device.set_sickness(Some(sickness));
            self.queue.put_at(until, Event::Ends(Ending::Cure(id)));
        }
        if self.random.chance(300) {
            let after = self.random.within(0..20 * SECOND);
            self.queue.put(after, Event::Kill(id));
        }
        true
    }

    pub(crate) fn cure(&mut self, id: ServerId) {
        let server = self.servers.get_mut(&id).expect("known");
        server.watch.until = None;
        server.watch.hung_since = None;
        server.disks().device.set_sickness(None);
        server.disks().lower.set_sickness(None);
    }

    /// Runs the watchdog before a heartbeat, and returns whether a disk is sick.
    pub(crate) fn watch_disks(&mut self, id: ServerId) -> bool {
        let now = self.queue.now();
        let server = self.servers.get_mut(&id).expect("known");
        let found = [server.disks().device.sickness(), server.disks().lower.sickness()];
        if let Some(until) = server.watch.until.filter(|_| found.contains(&Some(Sickness::Hung))) {
            server.pause(until);
            return now - *server.watch.hung_since.get_or_insert(now) >= HANG_NOTICED;
        }
        let DiskWatch { is_enabled: true, watchdog: Some(watchdog), store, .. } = &mut server.watch
        else {
            return false;
        };
        let failed = || {
            store
                .upgrade()
                .map_or(0, |store| store.devices().iter().filter(|d| d.has_failed()).count())
        };
        let failed_before = failed();
        let waits = if self.lasting.enabled { PRODUCTION_WAITS } else { WAITS };
        watchdog.set_pause_limit(Duration::from_millis(waits.repair_delay_ms));
        let is_sick = watchdog.tick(HEARTBEAT);
        self.tally.recovered_devices += failed_before.saturating_sub(failed()) as u64;
        is_sick
    }
}
