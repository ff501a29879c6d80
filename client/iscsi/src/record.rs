//! A small document in one of a target's helper volumes.
//!
//! Versions alternate between two slots, so that a torn write or a concurrent read leaves the previous version intact.
//! A slot has the version (8 bytes), the length of the text (4), a checksum of both and the text (32), and JSON text.

use bytes::{Buf as _, BufMut as _};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, BlockError};
use tidewater_proto::geometry::BLOCK_BYTES;

use crate::RESERVATION_BYTES;

/// The size of each helper volume.
pub const HELPER_BYTES: u64 = 1 << 20;
const SLOT_BYTES: u64 = 384 << 10;
const HEADER_BYTES: usize = 8 + 4 + blake3::OUT_LEN;
const _: () = assert!(RESERVATION_BYTES + 2 * SLOT_BYTES <= HELPER_BYTES);

/// Ties a helper volume to its target's disk. A copy from another cluster or target has another stamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The id of the volume that is LUN 0.
    pub volume_id: u64,
}

/// Why a helper volume cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The volume's I/O failed.
    #[error(transparent)]
    Io(#[from] BlockError),
    /// The document has another [`Stamp`].
    #[error(
        "it belongs to volume {} of cluster {}; delete the target and create it again",
        .0.volume_id,
        .0.cluster_id
    )]
    Foreign(Stamp),
    /// The document is intact, but this release cannot parse it.
    #[error("its format is unknown at line {line}, column {column}")]
    Format {
        /// The position of the error. The parser's message is dropped, because it may quote a secret.
        line: usize,
        /// See `line`.
        column: usize,
    },
    /// The document does not fit a slot.
    #[error("it is full")]
    Full,
}

#[derive(Serialize, Deserialize)]
struct Document<T> {
    stamp: Stamp,
    content: T,
}

/// The latest known version of a document.
pub struct Record<D, T> {
    device: D,
    stamp: Stamp,
    /// 0 for a blank volume, whose content is the default.
    version: u64,
    content: T,
}

impl<D: BlockDevice, T: Default + Serialize + DeserializeOwned> Record<D, T> {
    /// Reads the latest version.
    ///
    /// # Errors
    ///
    /// Fails if the device cannot be read, or holds a document with another stamp.
    pub async fn open(device: D, stamp: Stamp) -> Result<Self, RecordError> {
        let mut record = Self { device, stamp, version: 0, content: T::default() };
        record.adopt(0).await?;
        record.adopt(1).await?;
        Ok(record)
    }

    /// Increases with each [`store`](Self::store).
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The document's content.
    pub fn content(&self) -> &T {
        &self.content
    }

    /// Reads another writer's changes. Takes one small read if there are none.
    pub(crate) async fn refresh(&mut self) -> Result<(), RecordError> {
        while self.adopt(self.version + 1).await? {}
        Ok(())
    }

    /// Durably replaces the content. The caller must be the only writer, and must not drop the future.
    ///
    /// # Errors
    ///
    /// Fails if the content is too large, or the write fails. The write may then have taken effect.
    pub async fn store(&mut self, content: T) -> Result<(), RecordError> {
        let version = self.version + 1;
        let document = Document { stamp: self.stamp.clone(), content };
        let text = serde_json::to_vec(&document).expect("documents have only string keys");
        if (HEADER_BYTES + text.len()) as u64 > SLOT_BYTES {
            return Err(RecordError::Full);
        }
        let mut slot = Vec::new();
        slot.put_u64_le(version);
        slot.put_u32_le(text.len() as u32);
        slot.put_slice(checksum(version, &text).as_bytes());
        slot.put_slice(&text);
        slot.resize(slot.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        self.device.write_at_fua(offset_of(version), slot).await?;
        self.version = version;
        self.content = document.content;
        Ok(())
    }

    /// Adopts the document in the slot of version `like`, if it is intact and newer. Returns whether it was.
    async fn adopt(&mut self, like: u64) -> Result<bool, RecordError> {
        let offset = offset_of(like);
        let mut header = self.device.read_at(offset, BLOCK_BYTES as u32).await?;
        let version = header.get_u64_le();
        let end = HEADER_BYTES as u64 + u64::from(header.get_u32_le());
        if version <= self.version || end > SLOT_BYTES {
            return Ok(false);
        }
        let slot = self.device.read_at(offset, end.next_multiple_of(BLOCK_BYTES) as u32).await?;
        let text = &slot[HEADER_BYTES..end as usize];
        if checksum(version, text) != header[..blake3::OUT_LEN] {
            return Ok(false);
        }
        let document: Document<T> = serde_json::from_slice(text)
            .map_err(|error| RecordError::Format { line: error.line(), column: error.column() })?;
        if document.stamp != self.stamp {
            return Err(RecordError::Foreign(document.stamp));
        }
        self.version = version;
        self.content = document.content;
        Ok(true)
    }
}

/// The slots follow the reservations of the state volume. The access volume has the same layout.
fn offset_of(version: u64) -> u64 {
    RESERVATION_BYTES + version % 2 * SLOT_BYTES
}

fn checksum(version: u64, text: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(&version.to_le_bytes()).update(text).finalize()
}

#[cfg(test)]
mod tests {
    use tidewater_client::device::MemDevice;

    use super::*;

    fn stamp(volume_id: u64) -> Stamp {
        Stamp { cluster_id: "c".to_owned(), volume_id }
    }

    async fn open(device: &MemDevice) -> Record<MemDevice, String> {
        Record::open(device.clone(), stamp(1)).await.expect("opens")
    }

    #[tokio::test]
    async fn a_reader_catches_up_with_any_number_of_versions() {
        let device = MemDevice::new(HELPER_BYTES);
        let mut writer = open(&device).await;
        let mut reader = open(&device).await;
        for missed in 0..5 {
            for _ in 0..missed {
                writer.store("x".repeat(3_000 * writer.version() as usize)).await.expect("stored");
            }
            reader.refresh().await.expect("read");
            assert_eq!((reader.version(), reader.content()), (writer.version(), writer.content()));
            assert_eq!(open(&device).await.version(), writer.version());
        }
        let stored = writer.store("x".repeat(SLOT_BYTES as usize)).await;
        assert!(matches!(stored, Err(RecordError::Full)));
    }

    #[tokio::test]
    async fn a_torn_write_leaves_the_previous_version() {
        let device = MemDevice::new(HELPER_BYTES);
        let mut writer = open(&device).await;
        writer.store("first".to_owned()).await.expect("stored");
        writer.store("x".repeat(10_000)).await.expect("stored");
        device.write_at(offset_of(2) + BLOCK_BYTES, vec![0; 512]).await.expect("written");
        let mut next = open(&device).await;
        assert_eq!(next.content(), "first");
        next.store("second".to_owned()).await.expect("stored");
        assert_eq!(open(&device).await.content(), "second");
    }

    #[tokio::test]
    async fn a_copy_from_another_cluster_or_volume_is_refused() {
        let device = MemDevice::new(HELPER_BYTES);
        open(&device).await.store("secret".to_owned()).await.expect("stored");
        for other in [stamp(2), Stamp { cluster_id: "d".to_owned(), ..stamp(1) }] {
            let opened = Record::<_, String>::open(device.clone(), other).await;
            assert!(matches!(opened, Err(RecordError::Foreign(found)) if found == stamp(1)));
        }
    }
}
