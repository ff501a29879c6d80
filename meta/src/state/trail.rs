#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What the audit trail needs besides its events, from feature level 6. Table tags 245 to 249 are reserved for it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{SegmentId, ServerId},
};

use super::{
    ClusterState,
    rows::{EventRow, ServerRow},
    table::tables,
};

/// The period in which similar events are counted, and the longest duration of a burst.
pub(crate) const BURST_MS: u64 = 60_000;

tables! {
    /// Keyed by the texts that the changes of a burst have in common.
    bursts: String => Burst = 245,
    servers: ServerId => Recorded = 246,
}

/// Similar changes that one event will summarise when they end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Burst {
    /// The summary so far, with the time of the latest change.
    pub(crate) summary: EventRow,
    /// The server that the changes concern, as the summary names it.
    pub(crate) place: Option<String>,
    pub(crate) began_ms: u64,
    /// The pause that ends the burst.
    pub(crate) pause_ms: u64,
}

impl Burst {
    /// A clock that was set back also ends the burst, which would otherwise stay unrecorded for as long.
    pub(crate) fn has_ended(&self, now_ms: u64) -> bool {
        self.summary.time_ms.abs_diff(now_ms) >= self.pause_ms
            || self.began_ms.abs_diff(now_ms) >= BURST_MS
    }
}

/// What the trail has last recorded about a chunkserver, so that a new leader repeats no event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recorded {
    pub(crate) down_since_ms: Option<u64>,
    pub(crate) is_drained: bool,
    pub(crate) drained_devices: BTreeSet<String>,
}

/// An observation of the leader. It adds events, and affects no decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Appends the summary of each burst that has ended.
    EndBursts,
    ServerDown {
        server: ServerId,
        is_shutdown: bool,
    },
    ServerUp {
        server: ServerId,
    },
    ServerDrained {
        server: ServerId,
    },
    DeviceDrained {
        server: ServerId,
        device: String,
    },
}

impl ClusterState {
    /// Whether the trail is append-only, and has the kinds and texts that level 6 adds. Below that level, it must stay
    /// exactly as release 0.4.0 writes it (INV-META).
    pub(crate) fn has_level_6_trail(&self) -> bool {
        self.feature_level() >= RELEASE_0_5
    }

    pub(crate) fn recorded_about(&self, server: ServerId) -> Recorded {
        self.monitoring.trail.servers.get(&server).cloned().unwrap_or_default()
    }

    /// Whether the server is draining and has no replica or fragment left.
    pub(crate) fn is_drained(&self, row: &ServerRow) -> bool {
        row.draining && self.index.load(row.id).copies + self.index.erasure.count(row.id).all == 0
    }

    /// The name of a segment in a text that will be stored.
    pub(crate) fn segment_label(&self, segment: SegmentId) -> String {
        if self.has_level_6_trail() {
            format!("{}#{}", self.volume_name(segment.volume), segment.index)
        } else {
            segment.to_string()
        }
    }
}
