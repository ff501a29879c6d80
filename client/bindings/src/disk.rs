//! An open volume for callers that may leave futures unpolled for a long time.

use std::io::IoSlice;

use tidewater_client::{
    BlockDevice, BlockDeviceExt as _, BlockError, DeviceInfo, Io, IoDone, Kind, Outcome, Volume,
};

const SECTOR_BYTES: u64 = 512;

/// A volume whose operations never wait for a place in its queue on the caller's side.
///
/// Such a waiter would hold its place until it is polled again. A program that makes a blocking call before it has
/// reaped many asynchronous operations would then wait forever.
#[derive(Clone, Debug)]
pub struct Disk(pub Volume);

impl BlockDevice for Disk {
    fn info(&self) -> DeviceInfo {
        self.0.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let queued = self.0.submit_now(io);
        async move { queued?.await }
    }
}

impl Disk {
    /// Writes whole sectors, and copies `parts` at the first poll. A partial sector is refused, because it would be read
    /// first, and the write could then undo a concurrent one.
    pub async fn write_sectors(
        &self,
        offset: u64,
        parts: &[IoSlice<'_>],
    ) -> Result<(), BlockError> {
        let len: u64 = parts.iter().map(|part| part.len() as u64).sum();
        if !offset.is_multiple_of(SECTOR_BYTES) || !len.is_multiple_of(SECTOR_BYTES) {
            let kind = Kind::Unaligned;
            let outcome = Outcome::NotApplied;
            return Err(BlockError { kind, outcome, offset, len, tries: 0 });
        }
        self.write_vectored_at(offset, parts).await
    }
}
