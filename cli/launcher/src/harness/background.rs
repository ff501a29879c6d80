//! Lets a test control the background work of its cluster.

use std::time::Duration;

use rustix::process::Signal;

use crate::{Cluster, ClusterError, ClusterSpec, Daemon, scrape};

/// Longer than a process stalls on a busy machine, and short enough to wait for after a kill.
const SERVER_DEAD_AFTER: Duration = Duration::from_secs(5);
const DESTAGE_TIMEOUT: Duration = Duration::from_mins(2);

impl ClusterSpec {
    /// A cluster in which no background work starts unasked: the scrub, the planner and slow-server detection are
    /// off, and a stall does not count as a failure. A test turns on what it examines.
    pub fn for_tests() -> Self {
        Self {
            // Each server writes its entire journal at first start.
            journal_bytes: 24 << 20,
            server_dead_after: Some(SERVER_DEAD_AFTER),
            slow_after: Some(Duration::ZERO),
            scrub_bytes_per_second: Some(0),
            planner_mode: Some("off"),
            // Tests run tools beside their own connections, and open new ones while there is no meta leader.
            one_client: Some(false),
            ..Self::default()
        }
    }

    /// Detects dead and slow servers on production timing.
    #[must_use]
    pub fn with_production_detectors(self) -> Self {
        Self { server_dead_after: None, slow_after: None, ..self }
    }

    /// Runs the scrub at its default rate.
    #[must_use]
    pub fn with_scrub(self) -> Self {
        Self { scrub_bytes_per_second: None, ..self }
    }

    /// Leaves the planner in its default mode.
    #[must_use]
    pub fn with_planner(self) -> Self {
        Self { planner_mode: None, ..self }
    }
}

impl Cluster {
    /// Makes every running chunkserver destage all acknowledged writes, and waits for that. Reads then reach the
    /// devices, instead of being served from memory.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`] if a server is paused, or if writes never pause.
    pub fn destage(&self) -> Result<(), ClusterError> {
        let await_count = |server: Daemon, wanted: f64| {
            crate::wait_until(&format!("{server} to destage"), DESTAGE_TIMEOUT, || {
                let text = scrape::metrics(self.metrics_address(server));
                let text = text.map_err(|error| error.to_string())?;
                let count = scrape::total(&text, "tidewater_requested_destages_total");
                count.filter(|count| *count >= wanted).ok_or_else(|| format!("{count:?} requests"))
            })
        };
        let servers = self.daemons().filter(|daemon| matches!(daemon, Daemon::Chunkserver(_)));
        let mut pending = Vec::new();
        for server in servers.filter(|server| self.is_running(*server)) {
            pending.push((server, await_count(server, 0.0)? + 1.0));
            self.signal(server, Signal::USR1)?;
        }
        pending.into_iter().try_for_each(|(server, wanted)| await_count(server, wanted).map(drop))
    }
}
