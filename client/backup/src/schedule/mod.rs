//! The backup service: one loop that backs up volumes, updates standbys and maintains the repository.
//!
//! The service stores no progress of its own. The snapshots that it keeps, and their attachments, show a restarted or a
//! second process what is due.

mod chores;
mod policies;
mod prefixes;
mod pruner;
mod queue;
mod repository;
mod scrubber;
mod second_disk;
mod standbys;
mod worker;

use std::{cell::RefCell, time::Duration};

use tidewater_client::{Cluster, rpc};
use tokio::time::timeout;

use self::{pruner::Pruner, queue::Pace, repository::Cache};
use crate::{
    Backup, Error, ErrorKind, Lock, Mode, Opener, VolumeSet, Watcher, copy::copy_all,
    destination::Destination,
};

/// Stands for the interval of policies, where it limits the backoff and decides which tasks are slow.
const NOMINAL_INTERVAL: Duration = Duration::from_mins(1);
/// Limits the wait for a cluster that may be the cause of the failure.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a [`Schedule`] does.
#[derive(Debug)]
pub struct Settings {
    /// The repository as the operator wrote it.
    pub repo: String,
    /// The repository as [`Location::address`](crate::Location::address) returns it.
    pub address: String,
    /// Whether to back up and prune for every policy that has this repository.
    pub policies: bool,
    /// The time between the backups under `prefixes` and `groups`, and between the updates of standbys.
    pub every: Option<Duration>,
    /// Prefixes of volumes that are backed up separately.
    pub prefixes: Vec<String>,
    /// Prefixes of volumes that are backed up at one instant.
    pub groups: Vec<String>,
    /// Prefixes of other clusters' volumes that get a standby.
    pub standbys: Vec<String>,
    /// Overrides the source's replication factor in new standbys.
    pub replicas: Option<u32>,
    /// How many backups of each volume under the prefixes are kept.
    pub keep_last: Option<u32>,
    /// The age up to which those backups are kept.
    pub keep_within: Option<Duration>,
    /// The time between prunes.
    pub prune_every: Option<Duration>,
    /// The number of tasks that run at a time, not counting slow ones.
    pub parallel: usize,
    /// Whether the process has been asked to stop.
    pub is_stopping: fn() -> bool,
}

/// The backup service of one repository.
pub struct Schedule<'a> {
    cluster: &'a Cluster,
    settings: Settings,
    pace: Pace,
    open: Opener<'a>,
    /// The repository as the cluster knew it at the last search.
    destination: RefCell<Destination>,
    cache: Cache,
    pruner: Pruner,
    keeper: tokio::sync::Mutex<crate::settings::Keeper>,
}

impl<'a> Schedule<'a> {
    /// Does no I/O.
    pub fn new(cluster: &'a Cluster, settings: Settings, open: Opener<'a>) -> Self {
        let every = settings.every.unwrap_or(NOMINAL_INTERVAL);
        let pace = Pace { every, parallel: settings.parallel };
        let destination = RefCell::new(Destination::new(settings.address.clone()));
        Self {
            cluster,
            settings,
            pace,
            open,
            destination,
            cache: Cache::default(),
            keeper: tokio::sync::Mutex::default(),
            pruner: Pruner::default(),
        }
    }

    /// Checks the key, and that the repository is the one that has received the earlier backups.
    pub async fn check(&self) -> Result<(), Error> {
        self.repository().await?;
        prefixes::covered(self).await?;
        if self.destination.borrow().is_known() {
            self.own_repository().await?;
        }
        Ok(())
    }

    /// Tells the cluster why the service cannot start, so that the findings about its volumes quote the cause.
    pub async fn report_refusal(&self, error: &Error) {
        let report = async {
            let mut volumes: Vec<_> =
                prefixes::covered(self).await?.0.iter().map(|volume| volume.id).collect();
            for policy in policies::served(self).await? {
                volumes.extend(
                    self.cluster.policy_volumes(&policy).await?.iter().map(|volume| volume.id),
                );
            }
            self.report_failure(&self.settings.address, volumes, error).await;
            Ok::<_, Error>(())
        };
        timeout(REPORT_TIMEOUT, Box::pin(report)).await.ok();
    }

    /// Runs until the process is asked to stop, and the running tasks have cleaned up.
    pub async fn serve(&self) {
        Box::pin(worker::serve(self)).await;
    }

    /// States that the schedule backs up `prefix`.
    fn report(&self, prefix: &str, replaces_interval: bool) -> rpc::ScheduleReport {
        rpc::ScheduleReport {
            location: self.destination.borrow().address.clone(),
            prefix: prefix.to_owned(),
            every_ms: self.pace.every.as_millis() as u64,
            replaces_interval,
            ..rpc::ScheduleReport::default()
        }
    }

    /// The prefixes of the volumes that are backed up, alone or in groups.
    fn backup_prefixes(&self) -> impl Iterator<Item = &String> {
        self.settings.prefixes.iter().chain(&self.settings.groups)
    }

    /// Backs up the snapshots of either kind of source. See [`copy_all`] for `record`.
    async fn copy(
        &self,
        lock: &Lock<'_>,
        sources: &VolumeSet,
        mode: Mode<'_>,
        record: impl AsyncFn(&Backup) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let copy = async |watch: Watcher<'_>| {
            copy_all(self.cluster, lock, sources, mode, watch, record).await
        };
        for Backup { id, manifest, .. } in self.or_stopped(Box::pin(worker::watched(copy))).await? {
            tracing::info!(
                volume = manifest.source.volume,
                backup = id,
                policy = manifest.source.policy.as_ref().map(|policy| &policy.name),
                read_bytes = manifest.read_bytes,
                added_bytes = manifest.added_bytes,
                "created a backup"
            );
        }
        Ok(())
    }

    /// Passes the cause of a failed backup to the cluster, for `health`.
    async fn report_failure(&self, location: &str, volumes: Vec<u64>, error: &Error) {
        let report = rpc::BackupFailure {
            volumes,
            location: location.to_owned(),
            message: error.message.clone(),
        };
        if !self.is_stopping() {
            // The report may be lost, because the log has the error too.
            timeout(REPORT_TIMEOUT, Box::pin(self.cluster.report_backup_failure(report)))
                .await
                .ok();
        }
    }

    fn is_stopping(&self) -> bool {
        (self.settings.is_stopping)()
    }

    /// Abandons `work` when the process is asked to stop.
    async fn or_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let stopped = async {
            while !self.is_stopping() {
                tokio::time::sleep(STOP_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = stopped => Err(Error::new(ErrorKind::Interrupted, "interrupted")),
        }
    }

    /// Logs a failure, unless the stop has caused it.
    fn warn(&self, action: &str, error: &Error) {
        if !self.is_stopping() {
            tracing::warn!(hint = error.hint, "cannot {action}: {error}");
        }
    }
}
