//! Applies the retention of a schedule and of its policies between backups.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use tidewater_client::{Cluster, rpc};
use tidewater_proto::{feature_level, units::Span};
use tokio::{
    sync::{RwLock, RwLockReadGuard},
    time::{sleep, timeout},
};

use super::{Schedule, policies};
use crate::{Access, Catalog, Claim, Error, ErrorKind, Lock, Repository, Selection, records};

const DEFAULT_INTERVAL: Duration = Duration::from_hours(1);
const CLAIM_INTERVAL: Duration = Duration::from_hours(1);
/// Search periods before the first prune, and between retries. Six periods can equal the backup interval, so every retry would
/// collide with the same backups.
const RETRY_PERIODS: u32 = 7;
/// A postponed prune doubles its wait for running backups up to this, or else a search period that is shorter than every backup
/// would postpone it for ever.
const WAIT_MAX: Duration = Duration::from_secs(16);

#[derive(Default)]
pub(super) struct Pruner {
    /// Makes this process's backups and prunes wait for each other. The repository's own lock fails instead of waiting.
    turns: RwLock<()>,
    /// Whether a backup has started since the last prune.
    has_work: Cell<bool>,
    /// How long the last prune waited in vain for running backups, or zero.
    waited_in_vain: Cell<Duration>,
    /// When this process started its first backup.
    first_backup: Cell<Option<Instant>>,
    claimed: RefCell<Option<Claimed>>,
    /// When this schedule withdrew claims that appeared to hold its own earlier retention rules.
    withdrawn_at: Cell<Option<Instant>>,
}

/// The claim that this schedule last stored in the repository. A claim tells other pruners the schedule's retention rules.
#[derive(Clone)]
struct Claimed {
    claim: Claim,
    at: Instant,
    repository_id: String,
}

impl Pruner {
    /// Waits for a running prune, and keeps the next one from starting.
    pub(super) async fn admit_backup(&self) -> RwLockReadGuard<'_, ()> {
        let turn = self.turns.read().await;
        self.has_work.set(true);
        self.first_backup.set(self.first_backup.get().or(Some(Instant::now())));
        turn
    }

    pub(super) fn has_admitted_backup(&self) -> bool {
        self.first_backup.get().is_some()
    }

    /// Protects the backups that this schedule keeps from other prunes.
    pub(super) async fn renew_claim(
        &self,
        schedule: &Schedule<'_>,
        repository: &Repository,
        id: &str,
    ) -> Result<(), Error> {
        let previous = self.claimed.borrow().clone().filter(|own| own.repository_id == id);
        if previous.as_ref().is_some_and(|own| own.at.elapsed() < CLAIM_INTERVAL) {
            return Ok(());
        }
        let claim = claim(schedule).await?;
        claim.renew(repository).await?;
        fence_older_pruners(schedule.cluster, repository).await?;
        if previous.is_none() && claim.withdraw_former(repository).await? {
            self.withdrawn_at.set(Some(Instant::now()));
        }
        let repository_id = id.to_owned();
        self.claimed.replace(Some(Claimed { claim, at: Instant::now(), repository_id }));
        Ok(())
    }

    /// Never returns. It bypasses the queue, because another schedule prunes unless the claim is restored in time.
    pub(super) async fn defend_claim(&self, schedule: &Schedule<'_>) {
        loop {
            sleep(schedule.pace.period()).await;
            // Log only at debug level, because the backups already report an unavailable repository.
            if let Err(error) = self.restore_claim(schedule).await {
                tracing::debug!("cannot check the schedule's claim: {error}");
            }
        }
    }

    /// Stores the claim again if another schedule has mistaken it for its own earlier claim, and withdrawn it.
    async fn restore_claim(&self, schedule: &Schedule<'_>) -> Result<(), Error> {
        let Some(Claimed { claim, .. }) = self.claimed.borrow().clone() else { return Ok(()) };
        if !claim.is_stored(&*schedule.repository().await?).await? {
            claim.renew(&schedule.own_repository().await?.0).await?;
        }
        Ok(())
    }

    /// Prunes if a backup has started since the last prune. Returns the pause until the next attempt.
    pub(super) async fn run(&self, schedule: &Schedule<'_>) -> Duration {
        let Schedule { settings, pace, .. } = schedule;
        let has_rules =
            settings.policies || settings.keep_last.is_some() || settings.keep_within.is_some();
        let interval = settings.prune_every.unwrap_or(pace.every.max(DEFAULT_INTERVAL));
        let retry = RETRY_PERIODS * pace.period();
        let waited = self.first_backup.get().map(|at| at.elapsed()).unwrap_or_default();
        if let Some(remaining) = retry.min(interval).checked_sub(waited) {
            return remaining;
        }
        if !has_rules || !self.has_work.get() {
            return retry.min(interval);
        }
        match self.prune(schedule).await {
            Ok(()) => return interval,
            Err(error) if error.kind == ErrorKind::Conflict => {
                tracing::info!("postponed a prune: {error}");
            }
            Err(error) => schedule.warn("prune", &error),
        }
        retry
    }

    async fn prune(&self, schedule: &Schedule<'_>) -> Result<(), Error> {
        let repository = &*schedule.existing_repository().await?;
        // New backups queue behind this lock request, so give up if a slow backup holds the lock.
        let wait = (2 * self.waited_in_vain.take()).min(WAIT_MAX).max(schedule.pace.period());
        let _turn = timeout(wait, self.turns.write())
            .await
            .inspect_err(|_| self.waited_in_vain.set(wait))
            .map_err(|_| Error::new(ErrorKind::Conflict, "a backup is still running"))?;
        let objection_time = RETRY_PERIODS * schedule.pace.period();
        if self.withdrawn_at.get().is_some_and(|at| at.elapsed() < objection_time) {
            let message =
                "a running schedule may still restore the rules that this one has replaced";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        // Dropping a prune would withdraw the intent of a deletion that is still in flight.
        let watch = |_| {
            if schedule.is_stopping() {
                return Err(Error::new(ErrorKind::Interrupted, "interrupted while pruning"));
            }
            Ok(())
        };
        let work = async |lock: &Lock<'_>| {
            Box::pin(lock.release_abandoned_pins(schedule.cluster)).await?;
            let catalog = repository.catalog().await?;
            let removed = schedule.or_stopped(Box::pin(expired(schedule, lock, &catalog))).await?;
            crate::prune(repository, Some(lock), catalog, removed, &watch).await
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

/// The backups under the prefixes that the schedule keeps.
async fn claim(schedule: &Schedule<'_>) -> Result<Claim, Error> {
    let Schedule { cluster, settings, pace, .. } = schedule;
    Ok(Claim {
        cluster: records::cluster_id(cluster).await?,
        prefixes: schedule.backup_prefixes().cloned().collect(),
        every_ms: pace.every.as_millis() as u64,
        keep_last: settings.keep_last,
        keep_within_ms: settings
            .keep_within
            .map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)),
    })
}

/// The ids to remove. The policies are read after the catalog, which can take long, so that their latest changes apply.
async fn expired(
    schedule: &Schedule<'_>,
    lock: &Lock<'_>,
    catalog: &Catalog,
) -> Result<Vec<String>, Error> {
    let Selection { mut removed, binding, .. } =
        claim(schedule).await?.select(lock, catalog).await?;
    for (other, file) in binding {
        tracing::warn!(
            prefixes = other.prefixes.iter().map(String::as_str).collect::<Vec<_>>().join(","),
            every = %Span(Duration::from_millis(other.every_ms)),
            "kept backups for another schedule; if it has been retired, delete {file} from the repository"
        );
    }
    for policy in policies::served(schedule).await? {
        removed.extend(records::retention(schedule.cluster, &policy).await?.select(catalog));
    }
    Ok(removed)
}

/// Locks out the prunes of earlier releases, which would delete the backups that a schedule keeps. It waits for feature
/// level 6, because 0.4.0 may have to prune until the upgrade is finalized.
pub(super) async fn fence_older_pruners(
    cluster: &Cluster,
    repository: &Repository,
) -> Result<(), Error> {
    let status = cluster.status(rpc::StatusRequest::default()).await?;
    if status.feature_level >= feature_level::RELEASE_0_5 {
        repository.fence_older_pruners().await?;
    }
    Ok(())
}
