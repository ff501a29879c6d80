//! Live restores: a volume serves I/O while a job copies its data from a [`Source`].
//!
//! [`Cluster::begin_live_restore`] creates the volume, and [`Cluster::run_live_restore`] runs its job. Requests for
//! missing data wait while no job runs. docs/internals/live-restore.md has the protocol.

mod job;
mod queue;
mod source;

use std::{ops::Range, time::Duration};

use tidewater_proto::{meta_client::MetaError, rpc};
use tokio::time::sleep;

use self::job::{Job, Stop};
pub use self::source::{Source, SourceError};
use super::{
    Cluster,
    jobs::{call, session_of},
    snapshot::{SnapshotError, conflict},
};
use crate::{BlockDevice as _, Mode, Open, OpenError};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

super::service_calls! {
    jobs_client::JobsClient:
    /// Creates a volume whose data is yet to come from a source, and reserves its space. The volume has its final name
    /// at once, and is never purged automatically. The request's id makes a repetition harmless.
    begin_live_restore(BeginLiveRestoreRequest) -> Volume;
    /// Lists the sources that unfinished live restores need, including those of volumes in the trash.
    list_live_sources(Empty) -> LiveSources;
}

/// News of a running job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The job answers demands, so the volume is usable. Occurs once.
    Usable,
    /// Occurs once per second, as soon as the job knows what the volume lacks.
    Progress {
        /// The source's data that the volume no longer lacks.
        done_bytes: u64,
        /// All of the source's data.
        total_bytes: u64,
    },
    /// The source or the cluster has begun to fail with this error. The job keeps trying.
    Retrying(String),
    /// The volume lacks only these byte ranges, which are damaged in the source. The job finishes once they have been
    /// repaired or overwritten.
    Damaged(Vec<Range<u64>>),
}

/// How a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The volume has all its data, and no longer needs the source.
    Finished,
    /// The job was cancelled. The restore can be resumed.
    Paused,
    /// A later job continues the restore.
    Replaced,
    /// The volume was deleted.
    Deleted,
}

/// Why a job stopped. The volume keeps its data, and the restore can be resumed.
#[derive(Debug, thiserror::Error)]
pub enum LiveError {
    /// The cluster refused the job, or did not answer at its start.
    #[error(transparent)]
    Cluster(#[from] SnapshotError),
    /// See [`SourceError::Changed`].
    #[error("{0}")]
    SourceChanged(String),
}

impl From<MetaError> for LiveError {
    fn from(error: MetaError) -> Self {
        Self::Cluster(error.into())
    }
}

impl LiveError {
    fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Cluster(
                SnapshotError::Meta(error) | SnapshotError::Open(OpenError::Meta { source: error, .. })
            ) if error.is_transient()
        )
    }
}

#[doc(hidden)]
impl Cluster {
    /// Runs or resumes the job of a live restore, in place of any earlier job. It outlasts outages of the cluster and of
    /// the source. Dropping the future only interrupts the restore.
    ///
    /// # Errors
    ///
    /// Fails if the volume has no unfinished live restore, if that began with another source, or if the source changes.
    pub async fn run_live_restore(
        &self,
        volume: &str,
        source: &impl Source,
        on: impl Fn(Event),
    ) -> Result<Ended, LiveError> {
        let mut row = self.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?;
        if row.restore.is_none() {
            return Err(
                conflict(format!("volume {volume:?} has no unfinished live restore")).into()
            );
        }
        let mut has_claimed = false;
        let mut previous = None;
        loop {
            let claimed = || {
                if !std::mem::replace(&mut has_claimed, true) {
                    on(Event::Usable);
                }
            };
            match Box::pin(self.run_attached(&row, source, &on, &mut previous, claimed)).await {
                Ok(Stop::Ended(ended)) => return Ok(ended),
                Ok(Stop::Expired { name }) => row.name = name,
                Err(error) if has_claimed && error.is_transient() => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs the job for the lifetime of one attachment. `previous` is the session in which the job last ran.
    async fn run_attached(
        &self,
        row: &rpc::Volume,
        source: &impl Source,
        on: &dyn Fn(Event),
        previous: &mut Option<u64>,
        claimed: impl FnOnce(),
    ) -> Result<Stop, LiveError> {
        // One inactive segment must not keep the others from being served.
        let reader = Open {
            mode: Mode::ReadOnly,
            volume_id: row.id,
            needed_segments: Some(0),
            ..self.job_writer("restore")
        };
        let volume = self.volume(&row.name).open(reader).await.map_err(SnapshotError::from)?;
        let work = async {
            let session = session_of(&volume).await.map_err(SnapshotError::from)?;
            // The job may have been cancelled or replaced while it had no attachment.
            if let Some(session) = *previous {
                let report = rpc::LiveJobReport { volume: row.id, session, ..Default::default() };
                let status = call!(self, report_live_restore, report).await?;
                if let Some(stop @ Stop::Ended(_)) = Stop::of(status) {
                    return Ok(stop);
                }
            }
            // A claim without an answer may take effect, and would then look like another job's.
            *previous = None;
            let claim = rpc::ClaimLiveRestoreRequest { session, source: Some(source.describe()) };
            call!(self, claim_live_restore, claim).await?;
            *previous = Some(session);
            // The claim has grown a rebuilt volume. A session with the old size would find nothing missing beyond it.
            if volume.info().size_bytes < source.describe().size_bytes {
                return Ok(Stop::Expired { name: row.name.clone() });
            }
            claimed();
            Job::new(self, row, &volume, session, source, on).run().await
        };
        let result = work.await;
        if let Err(error) = volume.close().await {
            tracing::debug!(%error, "cannot detach the job of a live restore");
        }
        result
    }
}
