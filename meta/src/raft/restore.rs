//! Restores a backup (a backup file or a copied snapshot directory) into the data directory of a new single-node cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use openraft::{BasicNode, Membership};
use rocksdb::WriteBatch;
use tidewater_proto::ids::Revision;

use super::{
    LogId, StoredMembership, Vote, backup, log, machine, snapshot,
    store::{Store, StoreError, read_checkpoint},
};
use crate::{
    config::{ConfigError, MetaConfig},
    environment::{Environment as _, System},
    state::{
        ClusterState,
        apply::{
            raise_offline,
            restore::{begin, beyond},
        },
    },
};

/// Log indices to skip, more than the cluster can have used since the backup. Chunkservers ignore records
/// with a lower revision than they already have.
const ENTRIES_SKIPPED: u64 = 1 << 40;
/// Log2 of the ids reserved per second. Ids start from the restore time, so two restores of one backup never
/// issue the same id.
const NUMBERS_PER_SECOND: u32 = 21;

/// Why a backup was not restored. The backup is never changed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The path is not a backup file or snapshot directory, or the snapshot is from an uninitialised node.
    #[error("backup {}: {source}", path.display())]
    Backup {
        /// The backup path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The data directory already contains a database.
    #[error("data directory {} is in use", dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
    /// The node id was used in the old cluster, whose nodes would mistake the new node for the old one.
    #[error("meta node {node} was part of the cluster; choose an id that was never used before")]
    KnownNode {
        /// The configured node id.
        node: u64,
    },
    /// Reading the backup's database or writing the new one failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Summary of a restored backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Identity of the cluster.
    pub cluster: String,
    /// Number of volumes, including those in the trash.
    pub volumes: u64,
    /// Placed segments.
    pub segments: u64,
    /// Number of chunkservers registered when the backup was taken.
    pub servers: u64,
}

/// Restores `backup`, a backup file or a copied `snapshots/<n>` directory, into `config.dir` as a single-node
/// cluster. Once started, the node waits for `servers` chunkservers to report their replicas, raises every epoch and
/// token above the reported values, and then serves requests. A backup below feature level 5 is raised to that level.
///
/// # Errors
///
/// Returns a [`RestoreError`]. If writing the new data directory failed, remove it before retrying.
pub fn restore(config: &MetaConfig, backup: &Path, servers: u32) -> Result<Restored, RestoreError> {
    config.validate()?;
    let damaged = |source| RestoreError::Backup { path: backup.to_owned(), source };
    let (meta, rows) = if backup.is_dir() {
        (snapshot::read_meta(backup).map_err(damaged)?, read_checkpoint(backup)?)
    } else {
        fs::read(backup).and_then(|file| backup::decode(&file)).map_err(damaged)?
    };
    let nothing = || damaged(io::Error::other("the snapshot is from an uninitialised node"));
    let last = meta.last_log_id.ok_or_else(nothing)?;
    if meta.last_membership.membership().get_node(&config.node).is_some() {
        return Err(RestoreError::KnownNode { node: config.node });
    }
    let loaded = ClusterState::load(rows.iter().map(|(key, row)| (key, row)));
    let mut state = loaded.map_err(|bad| StoreError::Malformed { key: bad.key })?;
    let restored = describe(&state).ok_or_else(nothing)?;
    if let Some(configured) = config.cluster.clone().filter(|c| *c != restored.cluster) {
        let found = restored.cluster;
        return Err(StoreError::OtherCluster { found, configured }.into());
    }
    if config.dir.join("db").exists() {
        return Err(RestoreError::Exists { dir: config.dir.clone() });
    }
    let now_ms = System::new().wall_ms();
    let from = numbers_from(now_ms);
    raise_offline(&mut state, Revision(last.index), now_ms);
    begin(&mut state, servers, from);
    let store = Store::open(&config.dir, config.node)?;
    let mut batch = WriteBatch::default();
    for (key, row) in &rows {
        batch.put_cf(store.state(), key, row);
    }
    store.put_changes(&mut batch, state.drain_changes());
    put_raft(&store, &mut batch, config, last, from);
    store.write_synced(batch)?;
    Ok(restored)
}

/// The first id to issue in a cluster restored at Unix time `now_ms`.
pub(super) fn numbers_from(now_ms: u64) -> u64 {
    (now_ms / 1_000) << NUMBERS_PER_SECOND
}

fn describe(state: &ClusterState) -> Option<Restored> {
    Some(Restored {
        cluster: state.cluster()?.uuid.clone(),
        volumes: state.volumes.len() as u64,
        segments: state.segment_count() as u64,
        servers: state.servers.len() as u64,
    })
}

/// The log index at which a restored cluster starts, given the backup's index and the [clock's](numbers_from).
///
/// Chunkservers refuse metadata that is far behind an index that they have seen. A later restore must therefore never
/// start lower, so the index runs ahead of the clock only if the clock has been set back.
fn restored_index(last: u64, from: u64) -> u64 {
    let is_of_this_second = last >> NUMBERS_PER_SECOND == from >> NUMBERS_PER_SECOND;
    let from = if is_of_this_second { from + (1 << NUMBERS_PER_SECOND) } else { from };
    beyond(last, ENTRIES_SKIPPED, from)
}

/// Writes the Raft metadata for a single-node group with a fully purged log.
fn put_raft(store: &Store, batch: &mut WriteBatch, config: &MetaConfig, last: LogId, from: u64) {
    let term = last.committed_leader_id().term;
    let index = restored_index(last.index, from);
    let applied = LogId::new(*last.committed_leader_id(), index);
    let address = config.advertise.clone().unwrap_or_else(|| config.listen.to_string());
    let nodes = BTreeMap::from([(config.node, BasicNode { addr: address })]);
    let group = Membership::new(vec![BTreeSet::from([config.node])], nodes);
    let group = group.expect("the one voter has an address");
    store.put_meta(batch, machine::KEY_APPLIED, &applied);
    store.put_meta(batch, machine::KEY_MEMBERSHIP, &StoredMembership::new(Some(applied), group));
    store.put_meta(batch, log::KEY_PURGED, &applied);
    store.put_meta(batch, log::KEY_VOTE, &Vote::new(term, config.node));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_of_a_fresh_backup_never_starts_lower() {
        let written_ms = 1_800_000_000_100;
        let last = numbers_from(written_ms) + 7;
        let indices = [0, 500, 1_000, 2_000, 86_400_000]
            .map(|delay_ms| restored_index(last, numbers_from(written_ms + delay_ms)));
        assert!(indices[0] > last && indices.is_sorted(), "{indices:?}");
    }
}
