//! Keeps earlier releases from pruning a repository, because they ignore the retention of policies or schedules.
//!
//! Those releases take over any lock file that is 30 minutes old, and a new format would also stop their restores and
//! standbys. But none of them prunes while a remaining backup has an unreadable index. The fence is therefore a manifest
//! whose index does not exist. Their rules never remove it, because it is the newest backup of its volume.

use std::collections::BTreeMap;

use blake3::Hash;

use crate::{
    Error, Manifest, Repository, Source,
    format::{CHUNK_BYTES, IndexRef, VERSION},
    repository::manifest_path,
};

/// Stands in the place of a cluster's id.
const CLUSTER: &str = "fence";
/// Earlier releases list this as the volume's name.
const NOTICE: &str = "(pruning needs Tidewater 0.5.0)";

impl Manifest {
    pub(crate) fn is_fence(&self) -> bool {
        self.source.cluster == CLUSTER
    }
}

impl Repository {
    /// Makes the prunes of releases before 0.5.0 fail before they remove anything.
    pub async fn fence_older_pruners(&self) -> Result<(), Error> {
        let missing = IndexRef { hash: Hash::from_bytes([0xff; 32]), data_bytes: 0 };
        let fence = Manifest {
            format: VERSION,
            source: Source { cluster: CLUSTER.into(), volume: NOTICE.into(), ..Source::default() },
            generation: 0,
            sequence: 0,
            created_ms: 0,
            size_bytes: CHUNK_BYTES,
            verified_ms: None,
            read_bytes: 0,
            added_bytes: 0,
            indexes: BTreeMap::from([(0, missing)]),
            hints: None,
        };
        let (id, stored) = fence.encode(&self.cipher);
        let path = manifest_path(&id);
        if self.store.exists(&path).await? {
            return Ok(());
        }
        self.put_record(&path, stored).await
    }
}
