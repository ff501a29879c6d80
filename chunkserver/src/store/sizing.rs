//! Divides a server's memory among its overlays and caches, and finds the shard count of a data directory.

use std::path::Path;

use super::{
    CACHE_BYTES, OVERLAY_BYTES, StoreConfig, catalog::Tuning, directory::read_marker,
    journal::file_name,
};

/// The memory per shard that corresponds to the defaults of [`StoreConfig::new`].
pub const SHARD_MEMORY_BYTES: u64 = WRITE_PATH_BYTES + 4 * CACHE_BYTES;
/// Least memory per shard. Below this, buffers of fixed size would take most of it.
pub const SHARD_MEMORY_BYTES_MIN: u64 = SHARD_MEMORY_BYTES / 2;
/// Total cache size needed per cached chunk row. A row takes 2.5 KiB, and rows get five eighths of the total.
pub const CACHE_BYTES_PER_ROW: u64 = 4 << 10;

/// Memory for two overlay generations, plus the size of one more generation for buffers, queues and memtables.
const WRITE_PATH_BYTES: u64 = 3 * OVERLAY_BYTES;
const ROWS_MIN: u64 = 4;
/// RocksDB's block cache also holds the index and filter partitions.
const CATALOG_CACHE_BYTES_MIN: u64 = 8 << 20;
/// The catalog's cache is 1/N of the capacity, which is 256 MiB per TiB. It then holds the indexes, filters and heads, so
/// that an uncached row costs one disk read.
const CATALOG_CACHE_SHARE: u64 = 4 << 10;
/// Memory of a cached row, with its share of the hash tables and a few blocks in mixed slots.
const ROW_BYTES: u64 = CACHE_BYTES_PER_ROW / 8 * 5;
/// A TiB of data takes about 40 tables.
const OPEN_FILES_PER_TIB: u64 = 64;
const OPEN_FILES_MAX: u64 = 4_096;
const BACKGROUND_JOBS_MAX: u64 = 8;

/// The memory that the store and the policy need for a slot full of pieces.
const PIECE_SLOT_BYTES: u64 = 5 << 10;
const PIECE_SLOTS_MIN: u64 = 256;

/// Maximum slots that a shard may fill with pieces. The index of the pieces may use half of the block cache's memory.
pub(crate) fn piece_slots_for(cache_bytes: u64) -> u64 {
    (cache_bytes / 2 / PIECE_SLOT_BYTES).max(PIECE_SLOTS_MIN)
}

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

    /// Sets the total size of the caches: a quarter for blocks, and the rest for chunk rows and the catalog.
    pub fn set_cache(&mut self, bytes: u64) {
        self.cache_bytes = bytes / self.shard_count() / 4;
    }

    /// Capacity of each shard's chunk-row cache.
    pub fn cached_rows(&self) -> usize {
        let extra = self.catalog_cache_bytes() - self.least_catalog_cache_bytes();
        let bytes = (self.cache_bytes / 2).saturating_mul(5) - extra / self.shard_count();
        (bytes / ROW_BYTES).max(ROWS_MIN) as usize
    }

    /// The scrub rate per shard at which a pass over full devices takes half of the interval, in bytes per second.
    pub fn scrub_rate_for_capacity(&self) -> u64 {
        let seconds = (self.scrub_interval.as_secs() / 2).max(1);
        self.capacity_bytes() / self.shard_count() / seconds
    }

    /// Size of the catalog's block cache, which the shards share. It grows with the capacity from an eighth to half of
    /// all caches, at the expense of the chunk rows.
    fn catalog_cache_bytes(&self) -> u64 {
        let half = self.cache_bytes.saturating_mul(2 * self.shard_count());
        (self.capacity_bytes() / CATALOG_CACHE_SHARE)
            .min(half)
            .max(self.least_catalog_cache_bytes())
    }

    fn least_catalog_cache_bytes(&self) -> u64 {
        (self.cache_bytes / 2).saturating_mul(self.shard_count()).max(CATALOG_CACHE_BYTES_MIN)
    }

    pub(super) fn catalog_tuning(&self) -> Tuning {
        let small = Tuning::SMALL;
        let tib = self.capacity_bytes() >> 40;
        let scale = self.shard_count().min(1 + tib);
        Tuning {
            cache_bytes: self.catalog_cache_bytes() as usize,
            open_files: small.open_files + (tib * OPEN_FILES_PER_TIB).min(OPEN_FILES_MAX) as i32,
            background_jobs: (1 + scale).min(BACKGROUND_JOBS_MAX) as i32,
        }
    }

    fn capacity_bytes(&self) -> u64 {
        self.devices.iter().map(|device| device.capacity_bytes).fold(0, u64::saturating_add)
    }

    fn shard_count(&self) -> u64 {
        self.shards.max(1) as u64
    }
}

/// The number of shards with which the data directory was created, or `None` for a new directory. Changes nothing.
pub fn existing_shards(dir: &Path) -> Option<usize> {
    // Prefer the marker to counting journals, because a crash during the first start may have left only some journals.
    read_marker(dir).map(|marker| marker.shards as usize).or_else(|| {
        // A damaged catalog is unreadable until the server has repaired it, so count the journals instead.
        let has_journal = |&shard: &usize| dir.join("journal").join(file_name(shard, 0)).exists();
        Some((0..usize::MAX).take_while(has_journal).count()).filter(|&shards| shards > 0)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::store::{DeviceConfig, Identity, LimitsConfig, Store, Tier};

    const MIB: u64 = 1 << 20;

    /// Overlay and block cache in MiB, cached rows, and catalog cache in MiB.
    fn sizes(shards: usize, memory: u64) -> (u64, u64, usize, u64) {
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
        assert_eq!(sizes(1, 512 * MIB), (128, 32, 32_768, 16));
    }

    #[test]
    fn the_replay_has_as_many_pieces_as_a_default_shard() {
        assert_eq!(piece_slots_for(CACHE_BYTES), crate::tiering::PIECE_SLOTS_DEFAULT);
    }

    #[test]
    fn more_memory_grows_the_caches_and_less_shrinks_everything() {
        assert_eq!(sizes(2, 2 * (384 + 1024) * MIB), (128, 256, 262_144, 256));
        assert_eq!(sizes(2, 512 * MIB), (64, 16, 16_384, 16));
        assert_eq!(sizes(2, 0), sizes(2, 512 * MIB));
    }

    #[test]
    fn the_catalog_and_the_scrub_grow_with_the_capacity() {
        let of = |capacity_bytes: u64| {
            let mut config = StoreConfig::new("unused", 4);
            config.set_cache(4_096 * MIB);
            let name = "d".into();
            let path = "d".into();
            let limits = LimitsConfig::default();
            config.devices =
                vec![DeviceConfig { name, path, tier: Tier::Nvme, capacity_bytes, limits }];
            config
        };
        assert_eq!(
            of(1 << 30).catalog_tuning(),
            Tuning { cache_bytes: 512 << 20, ..Tuning::SMALL }
        );
        let larger = Tuning { cache_bytes: 1 << 30, open_files: 512, background_jobs: 5 };
        assert_eq!(of(4 << 40).catalog_tuning(), larger);
        assert_eq!(
            [1 << 30, 4 << 40, u64::MAX].map(|c| of(c).cached_rows()),
            [262_144, 209_715, 104_857]
        );
        assert_eq!(of(60 << 40).scrub_rate_for_capacity() / MIB, 26);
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
