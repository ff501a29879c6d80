//! Applies the backups of one snapshot to their standbys, and commits them together.

use serde::Serialize;
use tidewater_client::{Cluster, StandbyWriter, Volume, rpc};

use super::{Contents, Delta, Known, Position, SourceKey};
use crate::{Backup, Error, Repository, Watcher};

/// The part of a member's progress that stands for the comparison.
const COMPARISON_SHARE: f64 = 0.1;

/// The next backup of one standby, or of each standby in a group.
#[derive(Debug)]
pub struct Update {
    /// The standbys that are committed together.
    pub members: Vec<Member>,
}

/// One standby of an [`Update`].
#[derive(Debug)]
pub struct Member {
    /// The standby's name.
    pub name: String,
    /// The backup to apply.
    pub backup: Backup,
    /// What the cluster records once the backup is applied.
    pub(super) position: Position,
    /// The standby does not exist yet.
    pub is_new: bool,
    /// Set if the standby must first be created or grown.
    pub(super) volume: Option<rpc::CreateVolumeRequest>,
    /// The standby's contents, if a demotion has just read them.
    pub contents: Option<Contents>,
}

/// A standby that has received a backup.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Updated {
    /// The standby's name.
    pub volume: String,
    /// The backup's id.
    pub backup: String,
    /// When the backup's snapshot was taken, in RFC 3339 format.
    pub snapshot_time: String,
    /// The uncompressed size of the downloaded chunks.
    pub fetched_bytes: u64,
}

impl Update {
    /// The names of all members.
    pub fn names(&self) -> Vec<String> {
        self.members.iter().map(|member| member.name.clone()).collect()
    }

    /// The standbys that do not exist yet.
    pub fn new_names(&self) -> impl Iterator<Item = &str> {
        self.members.iter().filter(|member| member.is_new).map(|member| member.name.as_str())
    }

    /// Creates the missing standbys. Returns those that were refused, without which the rest of the group continues.
    pub async fn create_standbys(&mut self, cluster: &Cluster) -> Vec<(String, Error)> {
        let mut refused = Vec::new();
        for member in self.members.iter_mut().filter(|member| member.is_new) {
            let request = preparation(member.volume.take(), &member.backup);
            match cluster.prepare_standby(request).await {
                Ok(_) => member.is_new = false,
                Err(error) => {
                    let message = format!("cannot create standby {:?}: {error}", member.name);
                    refused.push((member.name.clone(), Error { message, ..error.into() }));
                }
            }
        }
        self.members.retain(|member| !member.is_new);
        refused
    }
}

fn preparation(
    volume: Option<rpc::CreateVolumeRequest>,
    backup: &Backup,
) -> rpc::PrepareStandbyRequest {
    let keys = backup.manifest.source.keys.clone();
    rpc::PrepareStandbyRequest { volume, source: Some(source_of(backup)), keys }
}

/// The volume that `backup` was taken of.
pub fn source_of(backup: &Backup) -> rpc::StandbySource {
    let source = &backup.manifest.source;
    rpc::StandbySource {
        cluster: source.cluster.clone(),
        volume_id: source.volume_id,
        volume: source.volume.clone(),
    }
}

/// The volume that `standby` follows.
pub fn source_key(standby: &rpc::Standby) -> SourceKey<'_> {
    standby.source.as_ref().map_or(("", 0), |source| (&source.cluster, source.volume_id))
}

/// Detaches the standbys without committing them.
pub async fn close(writers: Vec<StandbyWriter>) {
    futures::future::join_all(writers.into_iter().map(StandbyWriter::close)).await;
}

/// After a failure, every standby still holds its previous backup. An update that another process has overtaken does
/// nothing.
pub async fn apply(
    cluster: &Cluster,
    repository: &Repository,
    Update { members }: Update,
    watch: Watcher<'_>,
) -> Result<Vec<Updated>, Error> {
    let mut writers = Vec::new();
    let mut updated = Vec::new();
    let written = Box::pin(async {
        for member in &members {
            if member.volume.is_some() {
                cluster.prepare_standby(preparation(member.volume.clone(), &member.backup)).await?;
            }
            writers.push(cluster.open_standby(&member.name).await?);
        }
        if !is_due(&members, &writers) {
            return Ok(());
        }
        for (index, (member, writer)) in members.iter().zip(&writers).enumerate() {
            let watch = |done: f64| watch((index as f64 + done) / members.len() as f64);
            updated.push(Updated {
                fetched_bytes: write(repository, member, writer, &watch).await?,
                volume: member.name.clone(),
                backup: member.backup.id.clone(),
                snapshot_time: jiff::Timestamp::from_millisecond(
                    member.position.snapshot_ms.cast_signed(),
                )
                .unwrap_or_default()
                .to_string(),
            });
        }
        Ok::<_, Error>(())
    })
    .await;
    if written.is_err() || updated.is_empty() {
        close(writers).await;
        return written.map(|()| Vec::new());
    }
    let commits = writers.into_iter().zip(members);
    let commits = commits.map(|(writer, m)| (writer, source_of(&m.backup), m.position.into()));
    cluster.commit_standbys(commits.collect()).await?;
    Ok(updated)
}

/// Checks the plan against the records, which cannot change while the standbys are attached.
fn is_due(members: &[Member], writers: &[StandbyWriter]) -> bool {
    let mut advances = false;
    for (Member { backup, position, .. }, writer) in members.iter().zip(writers) {
        let held = writer.standby().and_then(Position::of);
        if writer.standby().map(source_key) != Some(backup.source_key())
            || held.as_ref().is_some_and(|held| !held.admits(backup))
        {
            return false;
        }
        advances |= held.is_none_or(|held| held.snapshot_id < position.snapshot_id);
    }
    advances
}

/// Makes the standby's head equal to the backup, and returns the downloaded bytes.
async fn write(
    repository: &Repository,
    member: &Member,
    writer: &StandbyWriter,
    watch: Watcher<'_>,
) -> Result<u64, Error> {
    let base = match writer.standby().and_then(Position::of) {
        None => Some(Contents::default()),
        Some(held) => {
            let base = match &member.contents {
                Some(contents) => Some(contents.clone()),
                None => Contents::load(repository, &held.backup).await?,
            };
            base.filter(|base| base.fingerprint() == held.fingerprint)
        }
    };
    let leftovers = writer.leftovers().await?;
    let known = base.map(|base| Known::new(base, &leftovers)).unwrap_or_default();
    let comparing = |done: f64| watch(done * COMPARISON_SHARE);
    let delta =
        Delta::between_stored(repository, &member.backup, writer.volume(), &known, &comparing)
            .await?;
    let data_bytes = delta.data_bytes();
    if !(delta.is_empty() && leftovers.is_empty()) {
        let fill = async |volume: &Volume, report: &dyn Fn(u64)| {
            let writing = |done: f64| {
                report((done * data_bytes as f64) as u64);
                watch(COMPARISON_SHARE + done * (1.0 - COMPARISON_SHARE))
            };
            delta.apply(volume, &writing).await
        };
        Box::pin(writer.update(data_bytes, fill)).await?;
    }
    Ok(data_bytes)
}
