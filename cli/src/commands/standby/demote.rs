//! `standby demote`: makes volumes follow the other site, unless that would lose writes.
//!
//! A volume has nothing to lose if the other site has had the same contents. The check compares fingerprints, so it
//! depends on no clock, and works after the common backup and its snapshot have been deleted.

use std::collections::BTreeMap;

use tidewater_backup::{
    Backup, Repository, Watcher,
    records::cluster_id,
    standby::{
        Contents, Known, Position, Scope, SourceKey, Sources, close, plan, source_key, source_of,
    },
};
use tidewater_client::{
    Cluster, StandbyWriter,
    rpc::{self, StandbyState},
};
use tidewater_proto::{ids::VolumeId, template::former_name};

use super::update;
use crate::{
    commands::{
        Context, attach,
        backup::{Location, watcher},
    },
    failure::{Code, Failure},
    output::time,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volumes to demote, which must not be attached
    #[arg(required_unless_present = "prefix")]
    volume: Vec<String>,
    /// Demote the volumes whose names start with this; may be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Name or backup id of the volume to follow [default: the volume's promoted standby, or its former source]
    #[arg(long, value_name = "SOURCE", conflicts_with = "prefix")]
    from: Option<String>,
    /// Choose the other site's data. Contents that only this site has are kept in a snapshot, `diverged-TIME`
    #[arg(long)]
    discard_local: bool,
    #[command(flatten)]
    location: Location,
}

/// A local volume, and the newest backup of the volume that it will follow.
struct Pair<'a> {
    volume: &'a rpc::Volume,
    peer: &'a Backup,
}

struct Demotion<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    args: &'a Args,
    /// This cluster's id.
    local: &'a str,
    sources: Sources<'a>,
    /// By volume id, including the promoted ones.
    standbys: BTreeMap<u64, &'a rpc::Standby>,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    if args.from.is_some() && args.volume.len() > 1 {
        return Err(Failure::new(Code::Usage, "--from names the source of only one volume")
            .hint("demote the volumes one at a time"));
    }
    let cluster = &context.cluster;
    for name in &args.volume {
        cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await?;
    }
    let mut volumes = cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes;
    // A promotion during an update leaves a retired template under the same prefix.
    volumes.retain(|v| {
        former_name(&v.name, VolumeId(v.id)).is_none() || args.volume.contains(&v.name)
    });
    let local = cluster_id(cluster).await?;
    let standbys = cluster.list_standbys("").await?;
    let repository = &args.location.open(false).await?;
    let mut catalog = repository.catalog().await?;
    let demotion = Demotion {
        cluster,
        repository,
        args: &args,
        local: &local,
        sources: Sources::new(&catalog, &local),
        standbys: standbys.iter().map(|standby| (standby.volume_id, standby)).collect(),
    };
    if !volumes.iter().any(|volume| demotion.is_chosen(volume)) {
        let message = format!("no volume's name starts with {}", args.prefix.join(" or "));
        return Err(
            Failure::new(Code::NotFound, message).hint("`tidewater volume list` shows the volumes")
        );
    }

    let mut scope = Scope::default();
    let mut failures = Vec::new();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for volume in &volumes {
        let is_chosen = demotion.is_chosen(volume);
        match demotion.peer(volume) {
            Ok(peer) if demotion.follows(volume, peer) => {
                scope.volumes.extend(is_chosen.then(|| volume.name.clone()));
            }
            Ok(peer) if is_chosen || args.from.is_none() => {
                groups.entry(group_key(peer)).or_default().push(Pair { volume, peer });
            }
            Err(failure) if is_chosen => failures.push(failure),
            Ok(_) | Err(_) => {}
        }
    }
    groups.retain(|_, group| group.iter().any(|pair| demotion.is_chosen(pair.volume)));

    let mut demoted = BTreeMap::new();
    let watch = watcher("comparing");
    for (index, group) in groups.values().enumerate() {
        let watch = |done: f64| watch((index as f64 + done) / groups.len() as f64);
        watch(0.0)?;
        match Box::pin(demotion.demote(group, &watch)).await {
            Ok(contents) => demoted.extend(contents),
            Err(failure) => failures.push(failure),
        }
    }
    drop(watch);
    scope.volumes.extend(demoted.keys().cloned());
    let mut plan = plan(cluster, repository, &mut catalog, &scope).await?;
    for member in plan.updates.iter_mut().flat_map(|update| &mut update.members) {
        member.contents = demoted.remove(&member.name);
    }
    update::execute(context, repository, plan, failures).await
}

/// The first volume of the backup's group.
fn group_key(backup: &Backup) -> SourceKey<'_> {
    let (cluster, own) = backup.source_key();
    (cluster, backup.manifest.source.group.keys().next().copied().unwrap_or(own))
}

impl<'a> Demotion<'a> {
    fn is_chosen(&self, rpc::Volume { name, .. }: &rpc::Volume) -> bool {
        self.args.volume.contains(name) || self.args.prefix.iter().any(|p| name.starts_with(p))
    }

    fn peer(&self, volume: &rpc::Volume) -> Result<&'a Backup, Failure> {
        if let Some(wanted) = self.args.from.as_ref().filter(|_| self.is_chosen(volume)) {
            return Ok(self.sources.find(wanted)?);
        }
        let former = self.standbys.get(&volume.id).and_then(|s| self.sources.newest(source_key(s)));
        let peer = match self.sources.successor(volume.id)?.or(former) {
            Some(peer) => Some(peer),
            None => self.sources.named(&volume.name)?,
        };
        peer.ok_or_else(|| {
            let message =
                format!("cannot demote {:?}: no other cluster has backed it up", volume.name);
            Failure::new(Code::NotFound, message)
                .hint("at the other site, back up the promoted volume to this repository")
        })
    }

    /// Whether the volume needs only an update, as when the command is repeated.
    fn follows(&self, volume: &rpc::Volume, peer: &Backup) -> bool {
        self.standbys.get(&volume.id).is_some_and(|standby| {
            !matches!(standby.state(), StandbyState::Promoted | StandbyState::Unverified)
                && source_key(standby) == peer.source_key()
                && Position::of(standby).is_none_or(|held| held.admits(peer))
        })
    }

    /// Demotes all the volumes of a group or none, and returns their contents by name.
    async fn demote(
        &self,
        group: &[Pair<'a>],
        watch: Watcher<'_>,
    ) -> Result<BTreeMap<String, Contents>, Failure> {
        let (group, others): (Vec<_>, Vec<_>) =
            group.iter().partition(|p| self.is_chosen(p.volume));
        if let Some(omitted) =
            others.iter().find(|other| group.iter().all(|p| p.peer.id != other.peer.id))
        {
            let message = format!(
                "cannot demote {:?} without {:?}: the other site backs them up as a group",
                group[0].volume.name, omitted.volume.name
            );
            return Err(
                Failure::new(Code::Conflict, message).hint("name all the volumes of the group")
            );
        }
        let mut followers = BTreeMap::new();
        for Pair { volume, peer } in &group {
            check_same_master(volume, peer)?;
            if let Some(other) = followers.insert(&peer.id, &volume.name) {
                let message =
                    format!("{other:?} and {:?} would follow the same volume", volume.name);
                return Err(Failure::new(Code::Conflict, message).hint("demote only one of them"));
            }
        }
        let mut writers = Vec::new();
        let mut positions = Vec::new();
        let mut scanned = BTreeMap::new();
        // The attachments keep writers out from the comparison until the commit.
        let checked = async {
            for pair in &group {
                attach::await_release(self.cluster, &pair.volume.name, |a| a.snapshot == 0).await;
                writers.push(self.cluster.open_for_demotion(&pair.volume.name).await?);
            }
            let mut has_diverged = false;
            for (index, (pair, writer)) in group.iter().zip(&writers).enumerate() {
                let watch = |done: f64| watch((index as f64 + done) / group.len() as f64);
                let known = self.known(pair.volume, writer).await?;
                let contents =
                    Contents::scan(self.repository, writer.volume(), &known, &watch).await?;
                let mut position = Position::default();
                position.generation = Position::at(pair.peer).generation;
                position.keys.clone_from(&pair.peer.manifest.source.keys);
                position.fingerprint = contents.fingerprint();
                match self.common_backup(pair.peer, writer, &position.fingerprint) {
                    Some(common) => (position.backup, position.snapshot_ms) = common,
                    None if self.args.from.is_none() && is_outdated(pair.peer, writer) => {
                        let message = format!(
                            "cannot demote {:?}: it has been written since its promotion, and the other site has made no backup since",
                            pair.volume.name
                        );
                        return Err(Failure::new(Code::Conflict, message)
                            .hint("back up the volume at the other site, and try again"));
                    }
                    None if self.args.discard_local => {
                        has_diverged = true;
                        // Until the update, the standby lacks all that the other site wrote after this time.
                        position.snapshot_ms =
                            self.fork(pair, writer).map_or(pair.volume.created_ms, |(ms, _)| ms);
                    }
                    None => return Err(self.refusal(&group, &writers, index)),
                }
                positions.push((source_of(pair.peer), position));
                scanned.insert(pair.volume.name.clone(), contents);
            }
            if has_diverged {
                self.preserve(scanned.keys().cloned().collect()).await?;
            }
            Ok::<_, Failure>(())
        };
        if let Err(failure) = Box::pin(checked).await {
            close(writers).await;
            return Err(failure);
        }
        let commits = writers.into_iter().zip(positions);
        let commits = commits.map(|(writer, (source, position))| (writer, source, position.into()));
        self.cluster.commit_standbys(commits.collect()).await?;
        Ok(scanned)
    }

    /// Limits the comparison to what has changed since a backed-up snapshot, if the volume still has one.
    async fn known(&self, volume: &rpc::Volume, writer: &StandbyWriter) -> Result<Known, Failure> {
        let name = &volume.name;
        if writer.volume().id() != volume.id {
            return Err(Failure::new(
                Code::Conflict,
                format!("volume {name:?} was replaced meanwhile"),
            ));
        }
        let request = rpc::ListSnapshotsRequest { volume: name.clone() };
        let snapshots = self.cluster.list_snapshots(request).await?.snapshots;
        for backup in self.sources.backups((self.local, volume.id)).iter().rev() {
            let source = &backup.manifest.source;
            let wanted = (source.snapshot_id, source.snapshot_ms, volume.size_bytes);
            // Reading everything is always correct, so a snapshot that is deleted meanwhile is no failure.
            if let Some(snapshot) =
                snapshots.iter().find(|s| (s.id, s.created_ms, s.size_bytes) == wanted)
                && let Ok(changed) = writer.changed_since(&snapshot.name).await
            {
                return Ok(Known::new(Contents::of(backup), &changed));
            }
        }
        Ok(Known::default())
    }

    /// The id and snapshot time of a backup with these contents, which `peer`'s volume has had too.
    fn common_backup(
        &self,
        peer: &'a Backup,
        writer: &StandbyWriter,
        fingerprint: &str,
    ) -> Option<(String, u64)> {
        let backups = self.sources.backups(peer.source_key()).iter().rev().copied();
        let own = received(peer, writer).into_iter().chain(backups.map(Position::at));
        let mut own =
            own.filter(|position| position.admits(peer) && position.fingerprint == fingerprint);
        own.next().map(|position| (position.backup, position.snapshot_ms)).or_else(|| {
            let origin = peer.manifest.source.origin.as_ref()?;
            (origin.fingerprint == fingerprint).then(|| (origin.backup.clone(), origin.snapshot_ms))
        })
    }

    /// The snapshot time and the fingerprint of the backup at which either volume was last promoted from the other.
    fn fork(
        &self,
        Pair { volume, peer }: &Pair<'a>,
        writer: &StandbyWriter,
    ) -> Option<(u64, String)> {
        let origin = peer.manifest.source.origin.clone();
        let sent = origin.filter(|_| peer.origin_key() == Some((self.local, volume.id)));
        let sent = sent.map(|origin| (origin.snapshot_ms, origin.fingerprint));
        let received = received(peer, writer).filter(|held| held.admits(peer));
        sent.max(received.map(|held| (held.snapshot_ms, held.fingerprint)))
    }

    /// Explains that the member at `index` has diverged. The other site may have written a different member.
    fn refusal(&self, group: &[&Pair<'a>], writers: &[StandbyWriter], index: usize) -> Failure {
        let is_peer_unchanged = group.iter().zip(writers).all(|(pair, writer)| {
            let fingerprint = Contents::of(pair.peer).fingerprint();
            self.fork(pair, writer).is_some_and(|(_, common)| common == fingerprint)
        });
        let Pair { volume, peer } = group[index];
        let reason = match self.fork(group[index], &writers[index]).map(|(ms, _)| time(ms)) {
            None => format!("its contents are not in the history of backup {peer}"),
            Some(since) if is_peer_unchanged => format!(
                "it has been written since {since}; the other site had no changes at its last backup, of {}",
                time(peer.manifest.source.snapshot_ms)
            ),
            Some(since) if group.len() > 1 => {
                format!("both sites have written its group since {since}")
            }
            Some(since) => format!("both sites have written it since {since}"),
        };
        Failure::new(Code::Conflict, format!("cannot demote {:?}: {reason}", volume.name)).hint(
            "--discard-local chooses the other site's data; to choose this site's, back it up and demote the other",
        )
    }

    /// Snapshots an entire group, so that the losing side stays consistent.
    async fn preserve(&self, volumes: Vec<String>) -> Result<(), Failure> {
        let name = format!("diverged-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ"));
        let request = rpc::CreateSnapshotRequest { volumes, name, request: 0 };
        for rpc::Snapshot { volume, name, .. } in
            self.cluster.create_snapshot(request).await?.snapshots
        {
            eprintln!("note: snapshot {volume}@{name} keeps this site's data");
        }
        Ok(())
    }
}

/// The commit checks this too, but only after the comparison and the `diverged-` snapshot.
fn check_same_master(volume: &rpc::Volume, peer: &Backup) -> Result<(), Failure> {
    let other = peer.manifest.source.keys.as_ref().map_or("", |keys| keys.master_id.as_str());
    let problem = match (volume.master_id.as_str(), other) {
        (own, other) if own == other => return Ok(()),
        ("", _) => "is of an encrypted volume",
        (_, "") => "is of an unencrypted volume",
        _ => "has another master key",
    };
    let message = format!("cannot demote {:?}: backup {peer} {problem}", volume.name);
    Err(Failure::new(Code::Conflict, message).hint("create a new standby instead"))
}

/// Whether `peer` precedes the volume's promotion, and so says nothing about the other site's present data.
fn is_outdated(peer: &Backup, writer: &StandbyWriter) -> bool {
    let newest = Position::at(peer);
    let promoted = writer.standby().filter(|standby| standby.state() == StandbyState::Promoted);
    promoted.and_then(|_| received(peer, writer)).is_some_and(|held| {
        (newest.generation, newest.snapshot_id) <= (held.generation, held.snapshot_id)
    })
}

/// The last backup that the volume received as a standby of `peer`'s volume.
fn received(peer: &Backup, writer: &StandbyWriter) -> Option<Position> {
    let standby = writer.standby().filter(|standby| source_key(standby) == peer.source_key())?;
    Position::of(standby).filter(|held| !held.backup.is_empty())
}
