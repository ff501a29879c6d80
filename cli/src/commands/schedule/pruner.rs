//! Applies the retention of a schedule and of its policies between backups.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use tidewater_backup::{
    self as backup, Access, Catalog, Claim, Error, ErrorKind, Lock, Repository, Selection,
};
use tidewater_client::{Cluster, rpc};
use tidewater_proto::feature_level;
use tokio::{
    sync::{RwLock, RwLockReadGuard},
    time::{sleep, timeout},
};

use super::{policies, settings::Schedule, worker::warn};
use crate::{
    commands::backup::policy,
    failure::{Code, Failure},
    interrupt::{self, or_interrupted},
    units::Span,
};

const DEFAULT_INTERVAL: Duration = Duration::from_hours(1);
const CLAIM_INTERVAL: Duration = Duration::from_hours(1);
/// Search periods before the first prune, and between retries. Six periods can equal the backup interval, so every retry would
/// collide with the same backups.
const RETRY_PERIODS: u32 = 7;

#[derive(Default)]
pub(super) struct Pruner {
    /// Makes this process's backups and prunes wait for each other. The repository's own lock fails instead of waiting.
    turns: RwLock<()>,
    /// Whether a backup has started since the last prune. A site with only standbys must not write to the repository.
    has_work: Cell<bool>,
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
        turn
    }

    /// Protects the backups that this schedule keeps from other prunes.
    pub(super) async fn renew_claim(
        &self,
        schedule: &Schedule,
        repository: &Repository,
        id: &str,
    ) -> Result<(), Failure> {
        let previous = self.claimed.borrow().clone().filter(|own| own.repository_id == id);
        if previous.as_ref().is_some_and(|own| own.at.elapsed() < CLAIM_INTERVAL) {
            return Ok(());
        }
        let claim = schedule.claim().await?;
        claim.renew(repository).await?;
        fence_older_pruners(&schedule.cluster, repository).await?;
        if previous.is_none() && claim.withdraw_former(repository).await? {
            self.withdrawn_at.set(Some(Instant::now()));
        }
        let repository_id = id.to_owned();
        self.claimed.replace(Some(Claimed { claim, at: Instant::now(), repository_id }));
        Ok(())
    }

    pub(super) async fn serve(&self, schedule: &Schedule) {
        let defend = async {
            while or_interrupted(sleep(schedule.pace.period()).map(Ok)).await.is_ok() {
                // Log only at debug level, because the backups already report an unavailable repository.
                if let Err(failure) = or_interrupted(Box::pin(self.restore_claim(schedule))).await {
                    tracing::debug!("cannot check the schedule's claim: {failure}");
                }
            }
        };
        futures::future::join(defend, self.prune_periodically(schedule)).await;
    }

    /// Stores the claim again if another schedule has mistaken it for its own earlier claim, and withdrawn it.
    async fn restore_claim(&self, schedule: &Schedule) -> Result<(), Failure> {
        let Some(Claimed { claim, .. }) = self.claimed.borrow().clone() else { return Ok(()) };
        if !claim.is_stored(&*schedule.repository().await?).await? {
            claim.renew(&schedule.own_repository().await?.0).await?;
        }
        Ok(())
    }

    async fn prune_periodically(&self, schedule: &Schedule) {
        let Schedule { args, pace, .. } = schedule;
        let has_rules = args.policies || args.keep_last.is_some() || args.keep_within.is_some();
        let interval = args.prune_every.unwrap_or(pace.every.max(DEFAULT_INTERVAL));
        let retry = RETRY_PERIODS * pace.period();
        let mut delay = retry.min(interval);
        while has_rules && or_interrupted(sleep(delay).map(Ok)).await.is_ok() {
            if self.has_work.get() {
                let result = self.prune(schedule).await;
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

    async fn prune(&self, schedule: &Schedule) -> Result<(), Failure> {
        // A prune must not create a repository in place of a vanished one.
        let repository = &*if schedule.destination.borrow().is_known() {
            schedule.own_repository().await?.0
        } else {
            schedule.close().await;
            schedule.repository().await?
        };
        // New backups queue behind this lock request, so give up if a slow backup holds the lock.
        let _turn = timeout(schedule.pace.period(), self.turns.write())
            .await
            .map_err(|_| Failure::new(Code::Conflict, "a backup is still running"))?;
        let objection_time = RETRY_PERIODS * schedule.pace.period();
        if self.withdrawn_at.get().is_some_and(|at| at.elapsed() < objection_time) {
            let message =
                "a running schedule may still restore the rules that this one has replaced";
            return Err(Failure::new(Code::Conflict, message));
        }
        // Dropping a prune would withdraw the intent of a deletion that is still in flight.
        let watch = |_| {
            if interrupt::is_requested() {
                return Err(Error::new(ErrorKind::Interrupted, "interrupted while pruning"));
            }
            Ok(())
        };
        let work = async |lock: &Lock<'_>| {
            let catalog = repository.catalog().await?;
            let removed = or_interrupted(Box::pin(expired(schedule, lock, &catalog))).await?;
            backup::prune(repository, Some(lock), catalog, removed, &watch)
                .await
                .map_err(Failure::from)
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

/// The ids to remove. The policies are read after the catalog, which can take long, so that their latest changes apply.
async fn expired(
    schedule: &Schedule,
    lock: &Lock<'_>,
    catalog: &Catalog,
) -> Result<Vec<String>, Failure> {
    let Selection { mut removed, binding, .. } =
        schedule.claim().await?.select(lock, catalog).await?;
    for (other, file) in binding {
        tracing::warn!(
            prefixes = ?other.prefixes,
            every = %Span(Duration::from_millis(other.every_ms)),
            "kept backups for another schedule; if it has been retired, delete {file} from the repository"
        );
    }
    for policy in policies::served(schedule).await? {
        removed.extend(policy::retention(&schedule.cluster, &policy).await?.select(catalog));
    }
    Ok(removed)
}

/// Locks out the prunes of earlier releases, which would delete the backups that a schedule keeps. It waits for feature
/// level 6, because 0.4.0 may have to prune until the upgrade is finalized.
pub(super) async fn fence_older_pruners(
    cluster: &Cluster,
    repository: &Repository,
) -> Result<(), Failure> {
    let status = cluster.status(rpc::StatusRequest::default()).await?;
    if status.feature_level >= feature_level::RELEASE_0_5 {
        repository.fence_older_pruners().await?;
    }
    Ok(())
}
