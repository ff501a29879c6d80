//! Distinguishes a file system's metadata from file contents.
//!
//! On a full cluster, a write of file contents must fail: if it waited, so would the deletion of its file. A write of
//! metadata must not fail, or the file system would shut down. Neither driver passes on the kernel's own distinction.
//!
//! ext4 lists every metadata block in a descriptor block of its journal before writing it in place. XFS puts its UUID
//! into the header of every metadata block.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use tidewater_client::{BlockDevice, BlockDeviceExt as _, Volume};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};

use crate::{
    file_system::{EXT4_64_BIT, FileSystem, Superblock},
    partition::Partition,
};

const EXT4_METADATA_CHECKSUMS: u64 = 0x400;
const EXT4_EXTENT_MAGIC: u64 = 0xf30a;
/// The journal's magic number, and the type of a descriptor block.
const DESCRIPTOR: [u8; 8] = [0xc0, 0x3b, 0x39, 0x98, 0, 0, 0, 1];
const TAG_SAME_UUID: u64 = 2;
const TAG_LAST: u64 = 8;
/// Bounds the memory for journalled chunks to about 20 MiB.
const CHUNKS_MAX: usize = 1 << 20;

/// The metadata of one mounted file system.
#[derive(Default)]
pub(crate) struct Metadata {
    /// The file system's offset in the volume. The layout and the chunks are relative to it.
    origin: u64,
    /// Holds `None` for an unknown file system.
    layout: OnceLock<Option<Layout>>,
    /// The chunks with blocks that ext4 has journalled.
    chunks: Mutex<BTreeSet<u64>>,
}

struct Layout {
    /// Byte ranges of the file system.
    journal: Vec<Range<u64>>,
    marks: Marks,
}

/// How to recognise metadata outside the journal.
enum Marks {
    Descriptors { block_bytes: u64, tag_bytes: usize, is_64_bit: bool },
    Uuid([u8; 16]),
}

impl Metadata {
    /// Lets the metadata of `volume` use the cluster's reserve. The caller must then [`load`](Self::load) it.
    pub(crate) async fn protect(volume: &Volume, partition: Option<Partition>) -> Arc<Self> {
        let origin = partition.map_or(0, |partition| partition.offset);
        let this = Arc::new(Self { origin, ..Self::default() });
        let shared = Arc::clone(&this);
        volume.use_reserve_for(move |offset, data| shared.includes(offset, data)).await;
        this
    }

    pub(crate) async fn load(self: Arc<Self>, volume: Volume) {
        let layout = Layout::read(&volume, self.origin).await;
        self.layout.get_or_init(|| layout);
    }

    fn chunks(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.chunks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the blocks that the journal lists. Reads count too, because a replay reads the journal.
    pub(crate) fn observe(&self, offset: u64, data: &[u8]) {
        let Some(Some(layout)) = self.layout.get() else { return };
        let Marks::Descriptors { block_bytes, tag_bytes, is_64_bit } = layout.marks else { return };
        let offset = offset.saturating_sub(self.origin);
        if !layout.is_journal(offset, data) {
            return;
        }
        let mut chunks = self.chunks();
        for block in data.chunks_exact(block_bytes as usize).filter(|b| b.starts_with(&DESCRIPTOR))
        {
            let mut at = 12;
            while let Some(tag) =
                block.get(at..at + tag_bytes).filter(|_| chunks.len() < CHUNKS_MAX)
            {
                let high = if is_64_bit { big(&tag[8..12]) } else { 0 };
                chunks.insert((high << 32 | big(&tag[..4])) / (CHUNK_BYTES / block_bytes));
                let flags = big(&tag[6..8]);
                if flags & TAG_LAST != 0 {
                    break;
                }
                at += tag_bytes + if flags & TAG_SAME_UUID == 0 { 16 } else { 0 };
            }
        }
    }

    /// Whether a write touches metadata. Until the layout is loaded, any write might.
    fn includes(&self, offset: u64, data: &[u8]) -> bool {
        let Some(layout) = self.layout.get() else { return true };
        let Some(layout) = layout else { return false };
        let offset = offset.saturating_sub(self.origin);
        let is_marked = match &layout.marks {
            Marks::Descriptors { .. } => {
                let end = (offset + data.len() as u64).div_ceil(CHUNK_BYTES);
                self.chunks().range(offset / CHUNK_BYTES..end).next().is_some()
            }
            Marks::Uuid(uuid) => data
                .chunks(BLOCK_BYTES as usize)
                .any(|block| block.windows(uuid.len()).take(512).step_by(4).any(|id| id == uuid)),
        };
        is_marked || offset == 0 || layout.is_journal(offset, data)
    }
}

impl Layout {
    async fn read(volume: &impl BlockDevice, origin: u64) -> Option<Self> {
        let head = volume.read_at(origin, BLOCK_BYTES as u32).await.ok()?;
        match Superblock::parse(&head)?.kind {
            FileSystem::Ext4 => Self::of_ext4(volume, origin, &head[1024..]).await,
            FileSystem::Xfs => Self::of_xfs(&head),
        }
    }

    async fn of_ext4(volume: &impl BlockDevice, origin: u64, superblock: &[u8]) -> Option<Self> {
        let word = |at: usize| little(&superblock[at..at + 4]);
        let block_bytes = 1024_u64 << Some(word(0x18)).filter(|&shift| shift <= 6)?;
        // The superblock has a copy of the root of the journal's extent tree. One leaf holds the largest journal.
        let mut node = superblock[0x10c..0x148].to_vec();
        if little(&node[6..8]) == 1 {
            let leaf = little(&node[16..22]) * block_bytes;
            node =
                volume.read_at(origin.checked_add(leaf)?, block_bytes as u32).await.ok()?.to_vec();
        }
        if little(&node[..2]) != EXT4_EXTENT_MAGIC || little(&node[6..8]) != 0 {
            return None;
        }
        let extents = node.as_chunks::<12>().0.iter().skip(1).take(little(&node[2..4]) as usize);
        let journal = extents.map(|extent| {
            let start = (little(&extent[6..8]) << 32 | little(&extent[8..])) * block_bytes;
            start..start.saturating_add(little(&extent[4..6]) * block_bytes)
        });
        let is_64_bit = word(0x60) & u64::from(EXT4_64_BIT) != 0;
        let tag_bytes = match (word(0x64) & EXT4_METADATA_CHECKSUMS != 0, is_64_bit) {
            (true, _) => 16,
            (false, true) => 12,
            (false, false) => 8,
        };
        Some(Self {
            journal: journal.collect(),
            marks: Marks::Descriptors { block_bytes, tag_bytes, is_64_bit },
        })
    }

    fn of_xfs(superblock: &[u8]) -> Option<Self> {
        let word = |at: usize| big(&superblock[at..at + 4]);
        let block_bytes = word(4);
        let group_blocks = word(84);
        let log_blocks = word(96);
        // A block's address has its allocation group in the upper bits.
        let address = big(&superblock[48..56]);
        let span = 1_u64.checked_shl(superblock[124].into())?;
        let block = (address / span).checked_mul(group_blocks)?.checked_add(address % span)?;
        let start = block.checked_mul(block_bytes)?;
        let log = start..start.checked_add(log_blocks * block_bytes)?;
        // After a change of the UUID, metadata keeps the original one.
        let uuid = if word(216) & 0x4 == 0 { 32 } else { 248 };
        Some(Self { journal: vec![log], marks: Marks::Uuid(*superblock[uuid..].first_chunk()?) })
    }

    fn is_journal(&self, offset: u64, data: &[u8]) -> bool {
        self.journal.iter().any(|part| part.start < offset + data.len() as u64 && offset < part.end)
    }
}

fn big(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

fn little(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, &byte| number << 8 | u64::from(byte))
}
