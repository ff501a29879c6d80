//! Clients' reports of stuck requests and unreachable servers.

use tidewater_proto::rpc;

use super::{Millis, SimMeta};
use crate::diagnosis::checks;

impl SimMeta {
    /// Records the reports in a client's heartbeat.
    pub fn client_heartbeat(&mut self, request: &rpc::SessionHeartbeats, now: Millis) {
        self.overview.detector.clients.record(&self.state, request, now);
    }

    /// The subjects and messages of `REQUEST_STUCK`.
    pub fn stuck_requests(&self, now: Millis) -> Vec<(String, String)> {
        checks::clients::stuck(&self.state, &self.overview.detector, now)
    }
}
