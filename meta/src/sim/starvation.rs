//! Processes that lack CPU time.

use tidewater_proto::{ids::ServerId, rpc::CpuShortage};

use super::SimMeta;
use crate::{
    diagnosis::checks,
    fleet::{Millis, Statuses, probation::Standing},
};

impl SimMeta {
    /// Records the leader's latest measurement of its own CPU time.
    pub fn pulse(&mut self, shortage: CpuShortage, now: Millis) {
        self.overview.detector.heartbeats.pulse(shortage, now);
    }

    /// Adds the server's shortage of CPU time to its latest heartbeat.
    pub fn report_cpu_shortage(&mut self, server: ServerId, shortage: CpuShortage, now: Millis) {
        if let Some(mut beat) = self.overview.detector.beat(server).cloned() {
            beat.health.set_cpu_shortage(shortage);
            self.overview.detector.heard(server, now, beat);
        }
    }

    /// The subjects and messages of `CPU_STARVED` about chunkservers.
    pub fn starved_servers(&self, now: Millis) -> Vec<(String, String)> {
        let servers = Statuses::of_all(&self.state, &self.overview.detector, now);
        checks::cpu::starved_servers(&self.state, &servers)
    }

    /// The servers that count as unstable, or as failing to rejoin their sets.
    pub fn servers_on_probation(&self, now: Millis) -> Vec<ServerId> {
        let servers = Statuses::of_all(&self.state, &self.overview.detector, now);
        let found = servers.iter().filter(|(_, status)| status.probation != Standing::default());
        found.map(|(server, _)| server).collect()
    }
}
