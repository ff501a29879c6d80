//! Lets a task that rebuilds its state from the history try again when the database is back.

use std::time::Instant;

use super::{Error, Query, RETRY_PAUSE, Series};
use crate::{consensus::Consensus, telemetry::Telemetry};

/// A slow failure is followed by a pause this many times as long, which spares an overloaded database.
const PAUSE_FACTOR: u32 = 5;

/// A query that failed.
#[derive(Debug)]
pub(crate) struct Unread {
    query: Query,
    pub(crate) error: Error,
}

impl Unread {
    /// Whether the database is at fault, and not the query.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.error, Error::Unavailable(_) | Error::Store(_))
    }
}

/// Runs a query, and keeps it if it fails.
pub(crate) async fn read(
    consensus: &Consensus,
    telemetry: &Telemetry,
    query: Query,
) -> Result<Vec<Series>, Box<Unread>> {
    let found = super::query(consensus, telemetry, query.clone()).await;
    found.map_err(|error| Box::new(Unread { query, error }))
}

/// Returns when the failed query succeeds. Never returns unless there is a temporary failure.
pub(crate) async fn await_recovery(
    consensus: &Consensus,
    telemetry: &Telemetry,
    unread: Option<Box<Unread>>,
) {
    let Some(unread) = unread.filter(|unread| unread.is_temporary()) else {
        return std::future::pending().await;
    };
    loop {
        let began = Instant::now();
        if super::query(consensus, telemetry, unread.query.clone()).await.is_ok() {
            // The leader needs this long to start sending the samples that it buffered.
            return tokio::time::sleep(2 * RETRY_PAUSE).await;
        }
        tokio::time::sleep(RETRY_PAUSE.max(PAUSE_FACTOR * began.elapsed())).await;
    }
}
