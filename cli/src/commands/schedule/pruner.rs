//! Applies a schedule's retention between its backups.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use futures::FutureExt as _;
use tidewater_backup::{self as backup, Access, Error, ErrorKind, Lock, Retention};
use tidewater_client::rpc;
use tokio::{
    sync::{RwLock, RwLockReadGuard},
    time::{sleep, timeout},
};

use super::{settings::Schedule, worker::warn};
use crate::{
    failure::{Code, Failure},
    interrupt::{self, or_interrupted},
};

const DEFAULT_INTERVAL: Duration = Duration::from_hours(1);
/// Periods before the first attempt, and between retries. Six would always meet the same backups.
const RETRY_PERIODS: u32 = 7;

#[derive(Default)]
pub(super) struct Pruner {
    /// The repository's lock refuses instead of waiting, so this process's backups and prunes take turns here.
    turns: RwLock<()>,
    /// Whether a backup has started since the last prune. A site with only standbys must not write to the repository.
    has_work: Cell<bool>,
}

impl Pruner {
    /// Waits for a running prune, and keeps the next one from starting.
    pub(super) async fn admit_backup(&self) -> RwLockReadGuard<'_, ()> {
        let turn = self.turns.read().await;
        self.has_work.set(true);
        turn
    }

    pub(super) async fn serve(&self, schedule: &Schedule) {
        let Schedule { args, pace, .. } = schedule;
        let mut retention = Retention::default();
        retention.keep_last = args.keep_last;
        retention.keep_within = args.keep_within.map(|span| span.0);
        let interval = args.prune_every.unwrap_or(pace.every.max(DEFAULT_INTERVAL));
        let retry = RETRY_PERIODS * pace.period();
        let mut delay = retry.min(interval);
        while retention.can_remove() && or_interrupted(sleep(delay).map(Ok)).await.is_ok() {
            if self.has_work.get() {
                let result = self.prune(schedule, &retention).await;
                match &result {
                    Err(failure) if failure.code == Code::Conflict => {
                        tracing::info!("postponed a prune: {failure}");
                    }
                    Err(failure) => warn("prune", failure),
                    Ok(()) => {}
                }
                delay = if result.is_ok() { interval } else { retry };
            }
        }
    }

    async fn prune(&self, schedule: &Schedule, retention: &Retention) -> Result<(), Failure> {
        let cluster = schedule.cluster.status(rpc::StatusRequest::default()).await?.cluster;
        let repository = &*schedule.own_repository().await?.0;
        // New backups queue behind this request, so it must not wait for a slow one.
        let _turn = timeout(schedule.pace.period(), self.turns.write())
            .await
            .map_err(|_| Failure::new(Code::Conflict, "a backup is still running"))?;
        // Dropping a prune would withdraw the intent of a deletion that is still in flight.
        let watch = |_| {
            if interrupt::is_requested() {
                return Err(Error::new(ErrorKind::Interrupted, "interrupted while pruning"));
            }
            Ok(())
        };
        let work = async |lock: &Lock<'_>| {
            let catalog = repository.catalog().await?;
            let own = catalog.backups.iter().filter(|backup| {
                let source = &backup.manifest.source;
                source.cluster == cluster
                    && schedule.backup_prefixes().any(|prefix| source.volume.starts_with(prefix))
            });
            let own: BTreeSet<_> = own.map(|backup| backup.id.clone()).collect();
            let mut removed = retention.select(repository, &catalog)?;
            removed.retain(|id| own.contains(id));
            backup::prune(repository, Some(lock), catalog, removed, &watch).await
        };
        let pruned = Box::pin(Lock::hold(repository, Access::Prune, false, work)).await?;
        self.has_work.set(false);
        let removed = pruned.removed_backups.len();
        let refused = pruned.retained_backups.len();
        let spared = pruned.spared_backups.len();
        tracing::info!(
            removed,
            refused,
            spared,
            freed_bytes = pruned.freed_bytes,
            "pruned backups"
        );
        Ok(())
    }
}
