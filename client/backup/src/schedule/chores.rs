//! Periodic work on the repository as a whole.

use std::time::{Duration, Instant};

use super::{
    Schedule,
    worker::{Task, Tasks},
};
use crate::Error;

pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Chore {
    Prune,
    Settings,
    Scrub,
}

/// Every chore, with its action for the log.
const CHORES: &[(&str, Chore)] = &[
    ("prune", Chore::Prune),
    ("store the cluster's settings", Chore::Settings),
    ("check the repository", Chore::Scrub),
];

/// A site with only standbys must not write to the repository.
pub(super) fn may_write(schedule: &Schedule<'_>) -> bool {
    schedule.settings.standbys.is_empty() || schedule.pruner.has_admitted_backup()
}

pub(super) fn search(schedule: &Schedule<'_>) -> impl AsyncFnMut() -> Result<Tasks, Error> {
    async move || {
        // The scrub decides for itself, because it must also run while the policies' volumes do not change.
        let chores =
            CHORES.iter().filter(|(_, chore)| may_write(schedule) || matches!(chore, Chore::Scrub));
        Ok(chores.map(|&(action, chore)| (action.to_owned(), Task::Chore(chore))).collect())
    }
}

async fn keep_settings(schedule: &Schedule<'_>) -> Result<Duration, Error> {
    let open = async {
        match schedule.existing_repository().await {
            Err(error) if error.kind == crate::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    };
    // Policies and prefixes can record the repository under different addresses.
    let own = [
        crate::without_parent_steps(&schedule.settings.address),
        schedule.destination.borrow().address.clone(),
    ];
    let mut keeper = schedule.keeper.lock().await;
    super::worker::watched(async |_| keeper.refresh(schedule.cluster, &own.into(), open).await)
        .await
}

impl Chore {
    /// Returns the time from the chore's start until it is due again.
    pub(super) async fn run(self, schedule: &Schedule<'_>) -> Result<Duration, Error> {
        let started = Instant::now();
        let pause = match self {
            Self::Scrub => Box::pin(super::scrubber::run(schedule)).await?,
            Self::Settings => schedule.or_stopped(Box::pin(keep_settings(schedule))).await?,
            Self::Prune => schedule.pruner.run(schedule).await,
        };
        Ok(started.elapsed() + pause)
    }
}
