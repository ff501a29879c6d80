//! Lists and cancels long operations, and keeps the leader informed of those that run in this process.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};

use super::{Cluster, snapshot::SnapshotError};
use crate::{BlockError, Kind, Mode, Open, OpenError, Volume};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

super::service_calls! {
    jobs_client::JobsClient:
    /// Lists the unfinished rollbacks, flattens, restores, encodes, thaws, migrations, drains and rebuilds.
    list_jobs(ListJobsRequest) -> ListJobsReply;
}

/// Calls a gRPC method that the public API does not expose as it is, such as a step of a job.
macro_rules! call {
    ($cluster:expr, $module:ident::$client:ident, $method:ident, $request:expr) => {{
        let request = $request;
        $cluster.meta.call_service($cluster.timeouts, move |channel| {
            let (mut client, request) = (rpc::$module::$client::new(channel), request.to_owned());
            async move { client.$method(request).await }
        })
    }};
    ($cluster:expr, $method:ident, $request:expr) => {
        call!($cluster, jobs_client::JobsClient, $method, $request)
    };
}
pub(super) use call;

pub(super) async fn session_of(volume: &Volume) -> Result<u64, BlockError> {
    volume.in_session(|local| async move { Ok(local.session_id().0) }).await
}

/// Reports the loss of a job's attachment as a cancellation.
pub(super) fn or_cancelled(error: SnapshotError) -> SnapshotError {
    match error {
        SnapshotError::Io(BlockError { kind: Kind::Fenced, .. }) => SnapshotError::Cancelled,
        other => other,
    }
}

/// Converts the error of a job's last step. `NotFound` means that a cancellation has ended the job's session.
pub(super) fn refused_finish(error: MetaError) -> SnapshotError {
    if error.code == MetaCode::NotFound { SnapshotError::Cancelled } else { error.into() }
}

/// A job that runs in this process.
pub(super) struct Reporter<'a> {
    cluster: &'a Cluster,
    session: u64,
    done_bytes: AtomicU64,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(cluster: &'a Cluster, session: u64) -> Self {
        Self { cluster, session, done_bytes: AtomicU64::new(0) }
    }

    pub(super) fn set(&self, done_bytes: u64) {
        self.done_bytes.store(done_bytes, Ordering::Relaxed);
    }

    pub(super) async fn send(&self) -> Result<(), MetaError> {
        let session = self.session;
        let done_bytes = self.done_bytes.load(Ordering::Relaxed);
        call!(self.cluster, report_job, rpc::JobProgress { session, done_bytes }).await.map(drop)
    }

    /// Whether the leader says that the job is gone. The work continues while the leader is unreachable.
    async fn is_cancelled(&self) -> bool {
        self.send().await.is_err_and(|error| error.code == MetaCode::NotFound)
    }

    /// Runs `work` and reports its progress, until it ends or the job is cancelled.
    pub(super) async fn run<E: From<SnapshotError>>(
        &self,
        work: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let cancelled = async {
            tokio::time::sleep(REPORT_INTERVAL).await;
            while !self.is_cancelled().await {
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = work => result,
            () = cancelled => return Err(SnapshotError::Cancelled.into()),
        };
        // A cancellation also makes the work fail, with a less useful error.
        if result.is_err() && self.is_cancelled().await {
            return Err(SnapshotError::Cancelled.into());
        }
        result
    }
}

#[doc(hidden)]
impl Cluster {
    /// Ends a job and leaves its volume usable. `id` comes from [`list_jobs`](Self::list_jobs).
    ///
    /// A rollback that has begun to write is undone by this call, and `progress` then receives the bytes restored so
    /// far and the total. Call the method again if that is interrupted.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](crate::MetaCode::NotFound) if the job has ended, and with
    /// [`Conflict`](crate::MetaCode::Conflict) and the reason if it cannot be cancelled.
    pub async fn cancel_job(
        &self,
        id: &str,
        progress: impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let request = rpc::CancelJobRequest { id: id.to_owned(), force: false };
        let refusal = match call!(self, cancel_job, request).await {
            Ok(_) => return Ok(()),
            Err(error) if error.code == MetaCode::Conflict => error,
            Err(error) => return Err(error.into()),
        };
        let ended = || {
            let message = format!("job {id} ended before it could be cancelled");
            SnapshotError::Meta(MetaError::new(MetaCode::NotFound, message))
        };
        let jobs = self.list_jobs(rpc::ListJobsRequest::default()).await?.jobs;
        match jobs.iter().find(|job| job.id.eq_ignore_ascii_case(id.trim())) {
            Some(job) if !job.undo_snapshot.is_empty() => {
                self.undo_rollback(job, progress).await.map_err(|error| match error {
                    // The undo snapshot is deleted when the rollback finishes.
                    SnapshotError::Meta(cause)
                    | SnapshotError::Open(OpenError::Meta { source: cause, .. })
                        if cause.code == MetaCode::NotFound =>
                    {
                        ended()
                    }
                    other => other,
                })
            }
            None => Err(ended()),
            Some(_) => Err(refusal.into()),
        }
    }

    /// Like [`cancel_job`](Self::cancel_job), but unlocks the volume of a rollback as it is, partly overwritten. The
    /// undo snapshot remains as an ordinary snapshot.
    ///
    /// # Errors
    ///
    /// As for [`cancel_job`](Self::cancel_job).
    pub async fn force_cancel_job(&self, id: &str) -> Result<(), MetaError> {
        let request = rpc::CancelJobRequest { id: id.to_owned(), force: true };
        call!(self, cancel_job, request).await.map(drop)
    }

    /// The job that has locked `volume`, if there is one.
    pub(super) async fn locking_job(&self, volume: &str) -> Result<Option<rpc::Job>, MetaError> {
        let listed = self.list_jobs(rpc::ListJobsRequest { volume: volume.to_owned() }).await?;
        Ok(listed.jobs.into_iter().find(|job| job.locks_volume))
    }

    /// Options for the attachment through which a job writes.
    pub(super) fn job_writer(&self, name: &str) -> Open {
        let timeout = Open::exclusive().io.timeout.max(self.timeouts.total);
        let mut options = self.tool(name).io_timeout(timeout);
        options.mode = Mode::Exclusive;
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn jobs_can_be_spawned_and_fail_without_a_cluster() {
        let builder = Cluster::builder().endpoints(["127.0.0.1:1"]);
        let cluster = builder.timeout(Duration::from_millis(10)).build().expect("valid");
        let task = tokio::spawn(async move {
            let volume = cluster.volume("v");
            [
                volume.roll_back("s").await,
                volume.roll_back_group("s").await,
                volume.clone_group("s", &[("v", "clone")]).await.map(drop),
                volume.changed_ranges("s", None).await.map(drop),
                volume.flatten().await,
                cluster.cancel_job("rollback-v1", |_, _| {}).await.map_err(Into::into),
            ]
        });
        for result in task.await.expect("no panic") {
            assert!(matches!(result, Err(crate::Error::Meta(_))), "{result:?}");
        }
    }
}
