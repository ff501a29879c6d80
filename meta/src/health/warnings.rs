//! Health findings that a meta node's background tasks raise. They are held in memory and not replicated.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tidewater_proto::{
    health::{Code, LISTED_MAX},
    rpc,
};

use crate::sync::lock;

/// Codes that followers keep current too. All others end with the leadership term in which they were raised.
const OUTLAST_TERM: &[&str] = &[
    "CLUSTER_FILLING",
    "HISTORY_INCOMPLETE",
    "HISTORY_NOT_LOADED",
    "META_NODE_STALE",
    "MONITOR_FAILED",
    "NODE_SATURATED",
    "PLANNER_FAILED",
    "SLO_VIOLATED",
    "TIER_FILLING",
];

/// Pairs of subject and message, by code.
pub(crate) type Raised = BTreeMap<&'static str, Arc<[(String, String)]>>;

/// The current findings of the background tasks.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<Raised>);

impl Warnings {
    /// Replaces the findings of `code` with the given pairs of subject and message. No pairs clears the code.
    ///
    /// The code's severity is in [`tidewater_proto::health::CODES`]. A subject of the form `VOLUME`,
    /// `VOLUME#SEGMENT` or `VOLUME@SNAPSHOT` counts toward that volume's health.
    pub(crate) fn set(
        &self,
        code: &'static str,
        found: impl IntoIterator<Item = (String, String)>,
    ) {
        debug_assert!(Code::named(code).is_some(), "{code} is not in the table of codes");
        let found = found.into_iter().collect();
        lock(&self.0).insert(code, found);
    }

    /// Drops the findings that only a leader keeps current.
    pub(crate) fn end_term(&self) {
        lock(&self.0).retain(|code, _| OUTLAST_TERM.contains(code));
    }

    pub(crate) fn all(&self) -> Raised {
        lock(&self.0).clone()
    }
}

/// The first findings of each code.
pub(crate) fn listed(raised: &Raised) -> Vec<rpc::Warning> {
    let of_codes = raised.iter().flat_map(|(&code, found)| {
        let first = found.iter().take(LISTED_MAX).cloned();
        first.map(move |(subject, message)| rpc::Warning {
            code: code.to_owned(),
            subject,
            message,
        })
    });
    of_codes.collect()
}
