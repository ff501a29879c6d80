//! Divides a server's memory among its overlays and caches, and finds the shard count of a data directory.

use std::path::Path;

use super::{
    CACHE_BYTES, OVERLAY_BYTES, StoreConfig,
    catalog::{
        Catalog as _, RocksCatalog,
        rows::{MARKER_KEY, Marker},
    },
    journal::file_name,
};

/// The memory per shard that corresponds to the defaults of [`StoreConfig::new`].
pub const SHARD_MEMORY_BYTES: u64 = WRITE_PATH_BYTES + 2 * CACHE_BYTES;
/// Least memory per shard. Below this, buffers of fixed size would take most of it.
pub const SHARD_MEMORY_BYTES_MIN: u64 = SHARD_MEMORY_BYTES / 2;
/// Total cache size that provides one cached chunk row. A row takes up to 4 KiB, and rows get a quarter.
pub const CACHE_BYTES_PER_ROW: u64 = 16 << 10;

/// Two overlay generations, and the size of a third for buffers, queues and memtables.
const WRITE_PATH_BYTES: u64 = 3 * OVERLAY_BYTES;
const ROWS_MIN: u64 = 4;
/// RocksDB's block cache also holds the index and filter partitions.
const CATALOG_CACHE_BYTES_MIN: u64 = 8 << 20;

impl StoreConfig {
    /// Sizes the overlays and caches for a server that may use `bytes` in all.
    ///
    /// Memory beyond [`SHARD_MEMORY_BYTES`] per shard goes to the caches, because the journal's size limits the
    /// use of a larger overlay. With less, everything shrinks in proportion.
    pub fn set_memory(&mut self, bytes: u64) {
        let shard = (bytes / self.shard_count()).max(SHARD_MEMORY_BYTES_MIN);
        self.overlay_bytes = OVERLAY_BYTES.min(shard / (SHARD_MEMORY_BYTES / OVERLAY_BYTES));
        self.set_cache((shard - 3 * self.overlay_bytes) * self.shard_count());
    }

    /// Sets the total size of the caches: half for blocks, and a quarter each for chunk rows and the catalog.
    pub fn set_cache(&mut self, bytes: u64) {
        self.cache_bytes = bytes / self.shard_count() / 2;
    }

    /// Capacity of each shard's chunk-row cache.
    pub fn cached_rows(&self) -> usize {
        (self.cache_bytes / (CACHE_BYTES_PER_ROW / 2)).max(ROWS_MIN) as usize
    }

    /// Size of the catalog's block cache, which the shards share.
    pub(super) fn catalog_cache_bytes(&self) -> usize {
        let bytes = (self.cache_bytes / 2).saturating_mul(self.shard_count());
        bytes.max(CATALOG_CACHE_BYTES_MIN) as usize
    }

    fn shard_count(&self) -> u64 {
        self.shards.max(1) as u64
    }
}

/// The number of shards with which the data directory was created, or `None` for a new directory. Changes nothing.
pub fn existing_shards(dir: &Path) -> Option<usize> {
    // The marker comes first, because a crash during the first start may have left only some journals.
    marked_shards(&dir.join("catalog")).or_else(|| {
        // The catalog is unreadable until the server has repaired it.
        let has_journal = |&shard: &usize| dir.join("journal").join(file_name(shard, 0)).exists();
        Some((0..usize::MAX).take_while(has_journal).count()).filter(|&shards| shards > 0)
    })
}

fn marked_shards(catalog: &Path) -> Option<usize> {
    let catalog = catalog.is_dir().then(|| RocksCatalog::open_read_only(catalog))?.ok()?;
    Some(Marker::decode(&catalog.get(MARKER_KEY).ok()??).ok()?.shards as usize)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::store::{Identity, Store};

    const MIB: u64 = 1 << 20;

    /// Overlay and block cache in MiB, cached rows, and catalog cache in MiB.
    fn sizes(shards: usize, memory: u64) -> (u64, u64, usize, usize) {
        let mut config = StoreConfig::new("unused", shards);
        config.set_memory(memory);
        let catalog = config.catalog_cache_bytes() >> 20;
        (config.overlay_bytes / MIB, config.cache_bytes / MIB, config.cached_rows(), catalog)
    }

    #[test]
    fn the_default_memory_gives_the_default_sizes() {
        let mut config = StoreConfig::new("unused", 3);
        config.set_memory(3 * SHARD_MEMORY_BYTES);
        assert_eq!(config, StoreConfig::new("unused", 3));
        assert_eq!(sizes(1, 512 * MIB), (128, 64, 8_192, 32));
    }

    #[test]
    fn more_memory_grows_the_caches_and_less_shrinks_everything() {
        assert_eq!(sizes(2, 2 * (384 + 1024) * MIB), (128, 512, 65_536, 512));
        assert_eq!(sizes(2, 512 * MIB), (64, 32, 4_096, 32));
        assert_eq!(sizes(2, 0), sizes(2, 512 * MIB));
    }

    #[test]
    fn the_shard_count_comes_from_the_marker_or_else_from_the_journals() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(existing_shards(dir.path()), None);
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 0);
        let identity = Identity { cluster: "c".to_owned(), server: ServerId(1) };
        drop(Store::open(StoreConfig::new(dir.path(), 3), &identity).expect("created"));
        for shard in 0..2 {
            fs::write(dir.path().join("journal").join(file_name(shard, 0)), "").expect("written");
        }
        assert_eq!(existing_shards(dir.path()), Some(3));
        fs::write(dir.path().join("catalog/CURRENT"), "corrupt").expect("written");
        assert_eq!(existing_shards(dir.path()), Some(2));
    }
}
