//! Rewrites damaged objects from the volumes and snapshots that still have their data.
//!
//! Data is used only if it has the object's hash. A source may therefore be any volume, even one that is being written.

use std::collections::{BTreeMap, HashSet};

use blake3::Hash;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, Cluster, Open, SnapshotError, rpc};

use super::damage::{self, Damaged};
use crate::{
    Backup, CONCURRENCY, Catalog, Error, ErrorKind, Repository, Watcher,
    create::ChunksToRead,
    format::{self, INDEX_SPAN, Index},
    records,
    repository::{new_spare_path, object_path},
    suspects,
};

/// Repairs what it can, and removes the repaired objects from `suspects`.
pub(super) async fn run(
    cluster: &Cluster,
    repository: &Repository,
    catalog: &Catalog,
    suspects: &mut HashSet<Hash>,
    watch: Watcher<'_>,
) -> Result<(), Error> {
    let watch = &|_| watch(1.0);
    let damaged = &Damaged::find(repository, &catalog.backups, suspects, watch).await?;
    if damaged.0.is_empty() {
        return Ok(());
    }
    let cluster_id = records::cluster_id(cluster).await?;
    let (volumes, _) = records::protection(cluster, "").await?;
    let mut by_volume = BTreeMap::<&str, Vec<&Backup>>::new();
    for backup in catalog.backups.iter().rev().filter(|backup| damaged.affects(backup)) {
        let source = &backup.manifest.source;
        let original =
            volumes.iter().find(|one| source.cluster == cluster_id && one.id == source.volume_id);
        // A volume with the same name may have been restored from these backups.
        if let Some(volume) =
            original.or_else(|| volumes.iter().find(|one| one.name == source.volume))
        {
            by_volume.entry(&volume.name).or_default().push(backup);
        }
    }

    let mut repair = Repair { repository, damaged, suspects, repaired: HashSet::new(), watch };
    for (volume, backups) in by_volume {
        let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
        let snapshots = cluster.list_snapshots(request).await?.snapshots;
        let of_snapshots = backups.iter().filter_map(|&backup| {
            let snapshot =
                snapshots.iter().find(|one| one.id == backup.manifest.source.snapshot_id)?;
            Some((Open::read_only().snapshot(&snapshot.name), vec![backup]))
        });
        for (options, backups) in of_snapshots.chain([(Open::read_only(), backups.clone())]) {
            if repair.needs(&backups).is_empty() {
                continue;
            }
            let options =
                options.ciphertext().tool("tidewater", "repair").expiring().ignoring_limits();
            let repaired = async {
                let device =
                    cluster.volume(volume).open(options).await.map_err(SnapshotError::Open)?;
                repair.copy_from(&device, &backups).await
            };
            match Box::pin(repaired).await {
                Err(error) if matches!(error.kind, ErrorKind::Cluster | ErrorKind::Device) => {
                    tracing::warn!(volume, "cannot read the data for a repair: {error}");
                }
                repaired => repaired?,
            }
        }
    }
    Ok(())
}

/// A damaged object, and where a backup needs it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Need {
    hash: Hash,
    volume_bytes: u64,
    index_number: u64,
    /// The chunk's position in the index, or `None` for the index itself.
    position: Option<u64>,
}

struct Repair<'a> {
    repository: &'a Repository,
    damaged: &'a Damaged,
    suspects: &'a mut HashSet<Hash>,
    repaired: HashSet<Hash>,
    watch: Watcher<'a>,
}

impl Repair<'_> {
    fn needs(&self, backups: &[&Backup]) -> HashSet<Need> {
        let mut needs = HashSet::new();
        for Backup { manifest, .. } in backups {
            for (&index_number, index) in &manifest.indexes {
                let need = |hash, position| Need {
                    hash,
                    volume_bytes: manifest.size_bytes,
                    index_number,
                    position,
                };
                match self.damaged.0.get(&index.hash) {
                    None => {}
                    Some(None) => needs.extend([need(index.hash, None)]),
                    Some(Some(chunks)) => {
                        needs.extend(chunks.iter().map(|(&at, &hash)| need(hash, Some(at))));
                    }
                }
            }
        }
        needs.retain(|need| !self.repaired.contains(&need.hash));
        needs
    }

    async fn copy_from(
        &mut self,
        device: &impl BlockDevice,
        backups: &[&Backup],
    ) -> Result<(), Error> {
        let (mut chunks, indexes): (Vec<_>, Vec<_>) =
            self.needs(backups).into_iter().partition(|need| need.position.is_some());
        // Backups that differ in one GiB need it to be read only once.
        let mut rebuilt = BTreeMap::new();
        for need in indexes {
            let key = (need.index_number, need.volume_bytes);
            if !rebuilt.contains_key(&key) {
                rebuilt.extend([(key, self.rebuild_index(device, need).await?)]);
            }
            let index: &Index = &rebuilt[&key];
            let encoded = Bytes::from(format::encode_index(index));
            if self.repository.cipher.hash(&encoded) != need.hash {
                continue;
            }
            // No check could reach the chunks while their index was damaged.
            let listed = index.values().copied().collect();
            let damaged = damage::among(self.repository, &listed, self.watch).await?;
            self.suspects.extend(&damaged);
            let lost = index.iter().filter(|(_, hash)| damaged.contains(hash));
            chunks.extend(lost.map(|(&position, &hash)| Need {
                hash,
                position: Some(position),
                ..need
            }));
            suspects::mark(self.repository, damaged).await?;
            rewrite(self.repository, need.hash, encoded).await?;
            self.note_repair(need.hash).await;
        }

        let repository = self.repository;
        let copy = |need: Need| async move {
            let Some((hash, data)) = read_chunk(repository, device, need).await? else {
                return Ok(None);
            };
            if hash != need.hash {
                return Ok(None);
            }
            rewrite(repository, hash, data).await.map(|()| Some(hash))
        };
        let mut copied = stream::iter(chunks).map(copy).buffer_unordered(CONCURRENCY);
        while let Some(hash) = copied.try_next().await? {
            if let Some(hash) = hash {
                self.note_repair(hash).await;
            }
            (self.watch)(1.0)?;
        }
        Ok(())
    }

    /// The index that a backup of `device` would have in the place of `need`.
    async fn rebuild_index(&self, device: &impl BlockDevice, need: Need) -> Result<Index, Error> {
        let start = need.index_number * INDEX_SPAN;
        let end = need.volume_bytes.min(start + INDEX_SPAN);
        if end > device.info().size_bytes {
            return Ok(Index::new());
        }
        let mut plan = ChunksToRead::default();
        plan.add_data(start, &device.extents(start..end).await?);
        let read = |position: u16| async move {
            let need = Need { position: Some(position.into()), ..need };
            let chunk = read_chunk(self.repository, device, need).await?;
            (self.watch)(1.0)?;
            Ok::<_, Error>(chunk.map(|(hash, _)| (u64::from(position), hash)))
        };
        let positions = stream::iter(plan.0.into_values().flatten());
        let entries: Vec<_> =
            positions.map(read).buffer_unordered(CONCURRENCY).try_collect().await?;
        Ok(entries.into_iter().flatten().collect())
    }

    async fn note_repair(&mut self, hash: Hash) {
        tracing::info!(object = object_path(hash), "repaired an object of the repository");
        self.repaired.insert(hash);
        self.suspects.remove(&hash);
        suspects::clear(self.repository, [hash].into()).await;
    }
}

/// Returns what `device` has in the place of a chunk, with its hash, unless that is all zeroes or beyond its end.
async fn read_chunk(
    repository: &Repository,
    device: &impl BlockDevice,
    need: Need,
) -> Result<Option<(Hash, Bytes)>, Error> {
    let position = need.position.expect("the need is a chunk");
    let (offset, len) = format::chunk_range(need.volume_bytes, need.index_number, position);
    if len == 0 || offset + len > device.info().size_bytes {
        return Ok(None);
    }
    let data = device.read_at(offset, len as u32).await?;
    Ok(repository.hash_of(data.clone()).await.map(|hash| (hash, data)))
}

async fn rewrite(repository: &Repository, hash: Hash, data: Bytes) -> Result<(), Error> {
    match repository.put_object(&object_path(hash), data.clone()).await {
        // Some servers forbid overwriting a retained object.
        Err(error) if error.kind == ErrorKind::Refused => {
            repository.put_object(&new_spare_path(hash), data).await.map(drop)
        }
        written => written.map(drop),
    }
}
