//! Cluster and workload settings derived from the seed.

use crate::{content::Layout, random::Random};

/// The cluster and its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Number of chunkservers. The volume has three replicas, or two on two servers.
    pub servers: u64,
    /// Drift of each server's lease clock, in parts per million.
    pub drift_ppm: Vec<i64>,
    /// Register size.
    pub layout: Layout,
    /// Whether clients attach exclusively and take the volume over from each other.
    pub exclusive: bool,
    /// Whether an attach returns before any segment has acknowledged its token.
    pub attaches_early: bool,
    /// Processes of each client.
    pub processes: Vec<usize>,
    /// Whether each process owns one window and also zeroes and discards in it. Zeroes are not unique values,
    /// so they can be checked only with a single writer.
    pub alone: bool,
}

impl Settings {
    /// Draws random settings.
    pub(crate) fn draw(random: &mut Random) -> Self {
        let servers = random.within(4..6);
        // Any two clocks differ in rate by at most 5 %.
        let drift_ppm = (0..servers).map(|_| random.within(0..48_000) as i64 - 24_000).collect();
        let layout = if random.chance(500) { Layout::Sectors } else { Layout::Blocks };
        let exclusive = random.chance(350);
        let alone = !exclusive && random.chance(500);
        let processes = match (exclusive, alone) {
            (true, _) => vec![6, 6],
            (false, false) => vec![2, 2, 2],
            (false, true) => vec![2, 2, 1],
        };
        Self { servers, drift_ppm, layout, exclusive, attaches_early: false, processes, alone }
    }

    /// Replaces the clients with two that take the volume from each other.
    pub(crate) fn with_take_overs(self) -> Self {
        Self { exclusive: true, alone: false, processes: vec![6, 6], ..self }
    }
}
