//! Scrubs the repository, whether or not its volumes change.

use std::time::Duration;

use super::{Schedule, chores, policies, worker};
use crate::{Error, ErrorKind, Watcher, scrub};

/// The pause while there is nothing to scrub.
const IDLE_PAUSE: Duration = Duration::from_mins(10);

/// Returns the pause until the next scrub.
pub(super) async fn run(schedule: &Schedule<'_>) -> Result<Duration, Error> {
    let scrub = async |watch: Watcher<'_>| {
        if !chores::may_write(schedule) && policies::served(schedule).await?.is_empty() {
            return Ok(IDLE_PAUSE);
        }
        let repository = match schedule.existing_repository().await {
            // The first backup creates the repository, and a later one reports that it has vanished.
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(IDLE_PAUSE),
            opened => opened?,
        };
        let address = schedule.destination.borrow().address.clone();
        let scrubbed = scrub::run(schedule.cluster, &repository, &address, watch).await?;
        if let Some(example) = scrubbed.damaged.last() {
            let backups = scrubbed.damaged.len();
            tracing::warn!(backups, example, "some backups are damaged, and cannot be repaired");
        }
        Ok(scrubbed.pause)
    };
    schedule.or_stopped(Box::pin(worker::watched(scrub))).await
}
