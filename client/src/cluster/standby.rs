//! Standby volumes, which follow the backups of other volumes. See docs/internals/standby.md.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
};

use futures::future::join_all;
use tidewater_proto::{meta_client::MetaError, rpc};

use super::{
    Cluster,
    jobs::{Reporter, call, refused_finish, session_of},
    snapshot::{CREATE_TIMEOUTS_MAX, SnapshotError, conflict},
};
use crate::{BlockDeviceExt as _, Volume, open::Intent};

super::service_calls! {
    standbys_client::StandbysClient:
    /// Returns one page of the volumes under a prefix, with the status of their backups or as standbys.
    list_protection(ListProtectionRequest) -> ListProtectionReply;
    /// Sets or clears the interval at which a standby is expected to receive backups.
    expect_standby(ExpectStandbyRequest) -> Empty;
    /// Makes standbys and the other members of their groups writable, with the backups that they hold. A standby with
    /// an unfinished update is replaced by a clone of its backup, which has a new id.
    promote_standbys(PromoteStandbysRequest) -> ListStandbysReply;
}

/// The exclusive attachment through which a standby is updated, or a volume is demoted.
///
/// Readers see no change until it is passed to [`Cluster::commit_standbys`].
pub struct StandbyWriter {
    cluster: Cluster,
    name: String,
    volume: Volume,
    session: u64,
    standby: Option<rpc::Standby>,
    /// An update has begun, and has not succeeded.
    is_partial: AtomicBool,
}

impl StandbyWriter {
    /// The live volume's stored bytes, which are ciphertext if it is encrypted. Write to it only within [`update`](Self::update).
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// The standby's record, as read just after this writer attached. `None` for a volume that has never been a standby.
    pub fn standby(&self) -> Option<&rpc::Standby> {
        self.standby.as_ref()
    }

    /// The ranges in which the live volume may differ from one of its snapshots.
    ///
    /// # Errors
    ///
    /// As for [`Cluster::snapshot_diff`].
    pub async fn changed_since(&self, snapshot: &str) -> Result<Vec<Range<u64>>, SnapshotError> {
        let since = self.cluster.readable(&self.name, snapshot).await?;
        self.cluster.changed_ranges(&self.volume, None, Some(&since)).await
    }

    /// The ranges that interrupted updates have changed. The next update must correct them.
    ///
    /// # Errors
    ///
    /// Fails if a segment is unavailable.
    pub async fn leftovers(&self) -> Result<Vec<Range<u64>>, SnapshotError> {
        match self.standby.as_ref().filter(|standby| !standby.snapshot.is_empty()) {
            Some(standby) => self.changed_since(&standby.snapshot).await,
            None => self.cluster.changed_ranges(&self.volume, None, None).await,
        }
    }

    /// Runs `fill` as a `standby` job that reserves space for `data_bytes`, and flushes its writes. `fill` receives
    /// the volume and a function to call with the bytes written so far.
    ///
    /// # Errors
    ///
    /// Fails if space is short or `fill` fails, and with [`SnapshotError::Cancelled`] if the job is cancelled or the
    /// standby is promoted. The standby keeps its earlier backup.
    pub async fn update<E: From<SnapshotError>>(
        &self,
        data_bytes: u64,
        fill: impl AsyncFnOnce(&Volume, &dyn Fn(u64)) -> Result<(), E>,
    ) -> Result<(), E> {
        self.is_partial.store(true, Ordering::Relaxed);
        let request = rpc::BeginStandbyUpdateRequest { session: self.session, data_bytes };
        call!(self.cluster, standbys_client::StandbysClient, begin_standby_update, request)
            .await
            .map_err(refused_finish)?;
        let job = Reporter::new(&self.cluster, self.session);
        job.run(async {
            fill(&self.volume, &|done| job.set(done)).await?;
            self.volume.flush().await.map_err(|error| E::from(error.into()))
        })
        .await?;
        // Reporting full progress releases the job's reserved space, so that the other members of the group can use it.
        job.set(data_bytes);
        job.send().await.map_err(refused_finish)?;
        self.is_partial.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Detaches without a commit. If that fails, the attachment expires.
    pub async fn close(self) {
        if let Err(error) = self.volume.close().await {
            tracing::debug!(%error, volume = self.name, "cannot detach a standby");
        }
    }
}

#[doc(hidden)]
impl Cluster {
    /// Creates an empty standby, or grows an existing standby of the same source.
    ///
    /// # Errors
    ///
    /// Fails if the leader rejects the request or does not answer in time. An unanswered request may still have taken
    /// effect.
    pub async fn prepare_standby(
        &self,
        request: rpc::PrepareStandbyRequest,
    ) -> Result<rpc::Standby, MetaError> {
        call!(self, standbys_client::StandbysClient, prepare_standby, request).await
    }

    /// Lists the standbys and the promoted volumes whose names start with `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if the leader does not answer in time.
    pub async fn list_standbys(&self, prefix: &str) -> Result<Vec<rpc::Standby>, MetaError> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            let volume = String::new();
            let prefix = prefix.to_owned();
            let page =
                self.standby_page(rpc::ListStandbysRequest { volume, prefix, after }).await?;
            all.extend(page.standbys);
            if page.next.is_empty() {
                return Ok(all);
            }
            after = page.next;
        }
    }

    /// Returns a standby or a promoted volume, and `None` for any other name.
    ///
    /// # Errors
    ///
    /// Fails if the leader does not answer in time.
    pub async fn get_standby(&self, volume: &str) -> Result<Option<rpc::Standby>, MetaError> {
        let request = rpc::ListStandbysRequest { volume: volume.to_owned(), ..Default::default() };
        Ok(self.standby_page(request).await?.standbys.pop().filter(|row| row.volume == volume))
    }

    async fn standby_page(
        &self,
        request: rpc::ListStandbysRequest,
    ) -> Result<rpc::ListStandbysReply, MetaError> {
        call!(self, standbys_client::StandbysClient, list_standbys, request).await
    }

    /// Attaches a standby as its only follower (the process that applies backups to it). Replaces a follower that has died.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not a standby, or another follower is running.
    pub async fn open_standby(&self, volume: &str) -> Result<StandbyWriter, SnapshotError> {
        self.open_writer(volume, rpc::StandbyRole::Follow).await
    }

    /// Locks a volume, so that its contents can be examined. Committing the writer makes the volume a standby that
    /// holds these contents.
    ///
    /// # Errors
    ///
    /// Fails if the volume is in use, or is a standby with an unfinished update.
    pub async fn open_for_demotion(&self, volume: &str) -> Result<StandbyWriter, SnapshotError> {
        self.open_writer(volume, rpc::StandbyRole::Demote).await
    }

    async fn open_writer(
        &self,
        name: &str,
        role: rpc::StandbyRole,
    ) -> Result<StandbyWriter, SnapshotError> {
        let options = self.job_writer("standby").take_over_own().intending(Intent::Standby(role));
        let volume = self.volume(name).open(options).await?;
        let session = session_of(&volume).await?;
        let standby = self.get_standby(name).await?;
        let is_same = standby.as_ref().map(|row| row.volume_id == volume.id());
        let cluster = self.clone();
        let is_partial = AtomicBool::new(false);
        let writer =
            StandbyWriter { cluster, name: name.to_owned(), volume, session, standby, is_partial };
        if is_same.unwrap_or(role == rpc::StandbyRole::Demote) {
            return Ok(writer);
        }
        writer.close().await;
        Err(conflict(format!("volume {name:?} is not a standby, or has just been renamed")))
    }

    /// Makes the present contents of up to 64 volumes their complete backups, all at once, and closes the writers. The
    /// volumes become a group, which is promoted together.
    ///
    /// # Errors
    ///
    /// Fails if an update has failed, a member of the group is missing, or no snapshot can be taken, and with
    /// [`SnapshotError::Cancelled`] if a writer has been fenced. An unanswered request may still have taken effect.
    pub async fn commit_standbys(
        &self,
        members: Vec<(StandbyWriter, rpc::StandbySource, rpc::StandbyBackup)>,
    ) -> Result<Vec<rpc::Standby>, SnapshotError> {
        let mut writers = Vec::new();
        let mut commits = Vec::new();
        for (writer, source, backup) in members {
            let volume_id = writer.volume.id();
            let session = writer.session;
            let source = Some(source);
            let backup = Some(backup);
            commits.push(rpc::StandbyCommit { volume_id, session, source, backup });
            writers.push(writer);
        }
        let result = self.commit(&writers, &rpc::CommitStandbysRequest { commits }).await;
        join_all(writers.into_iter().map(StandbyWriter::close)).await;
        result
    }

    /// The snapshot of a large volume can outlast a call's timeout, so this waits while the leader answers.
    async fn commit(
        &self,
        writers: &[StandbyWriter],
        request: &rpc::CommitStandbysRequest,
    ) -> Result<Vec<rpc::Standby>, SnapshotError> {
        let Some(first) = writers.first() else { return Ok(Vec::new()) };
        if let Some(writer) = writers.iter().find(|w| w.is_partial.load(Ordering::Relaxed)) {
            return Err(conflict(format!("the update of standby {:?} has failed", writer.name)));
        }
        let mut timeouts = 1;
        loop {
            match call!(self, standbys_client::StandbysClient, commit_standbys, request).await {
                Err(error)
                    if error.is_transient()
                        && timeouts < CREATE_TIMEOUTS_MAX
                        && self.get_standby(&first.name).await.is_ok() =>
                {
                    timeouts += 1;
                }
                result => return Ok(result.map_err(refused_finish)?.standbys),
            }
        }
    }
}
