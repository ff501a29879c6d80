#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The key slots of encrypted volumes. Table tags 180 to 184 are reserved for them.

use tidewater_proto::{ids::VolumeId, rpc};

use super::{
    ClusterState,
    table::{Single, tables},
};

tables! {
    /// After a restore, also has the volumes that the backup lacked: a rebuild may still recover their data.
    rows: VolumeId => rpc::VolumeKeys = 180,
    /// The log index of the last change of `rows`.
    version: Single => u64 = 181,
}

impl ClusterState {
    /// Returns `None` unless the volume is encrypted.
    pub(crate) fn key_slots(&self, volume: VolumeId) -> Option<&rpc::KeySlots> {
        self.security.keys.rows.get(&volume)?.keys.as_ref()
    }

    /// Returns an empty id unless the volume is encrypted.
    pub(crate) fn master_id(&self, volume: VolumeId) -> &str {
        self.key_slots(volume).map_or("", |keys| &keys.master_id)
    }

    /// Returns 0 unless the volume is encrypted.
    pub(crate) fn key_generation(&self, volume: VolumeId) -> u64 {
        self.security.keys.rows.get(&volume).map_or(0, |row| row.generation)
    }

    pub(crate) fn keys_version(&self) -> u64 {
        self.security.keys.version.get(&Single).copied().unwrap_or_default()
    }
}
