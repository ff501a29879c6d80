//! Keeps the destination of a handover from applying a copy of the volume onto itself.
//!
//! A migration that copies storage writes to the destination while the guest still runs on the source. Most of these
//! writes change nothing. The others would erase the volume, or undo a write that the guest has made since the copy read
//! that range. NBD does not tell them from a guest's writes, so [`Signs`] goes by their pattern. `lock` has the source's
//! part, which is to keep the lock while its client sends requests.

use std::time::Duration;

use futures::FutureExt as _;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc::HandoverStage};
use tokio::time::timeout;

use super::{dial::Dial, ownership::Input, volume::LocalVolume};
use crate::{
    device::{Io, IoDone, LocalBlockDevice as _},
    error::Kind,
};

/// A client that rewrites this much data unchanged is taken to be copying the volume. A guest changes data sooner.
const COPIED_BYTES: u64 = 16 << 20;
/// Time for the source's QEMU to exit after a migration that has copied the volume.
const SOURCE_EXIT_TIME: Duration = Duration::from_secs(10);

/// What a destination's writes so far reveal about its client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Signs {
    unchanged_bytes: u64,
    /// Whether the client has zeroed the start of the volume, as QEMU does to clear the target of a copy.
    is_erasing: bool,
}

/// The treatment of a write that would change the volume while the source is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteTreatment {
    Claim,
    /// Wait for the source to detach. The write is either outdated copy data, or the guest's first write after a complete copy.
    AwaitSource,
    /// Fail the write at once. If it waited and the source died meanwhile, it would erase the volume.
    Refuse,
}

impl Signs {
    /// Detects an erasure of the volume. Zeroing the first chunk suffices, because a gateway splits some zeroings into chunks.
    fn note_zeroing(&mut self, offset: u64, len: u64, size_bytes: u64) {
        self.is_erasing |= offset == 0 && len >= CHUNK_BYTES.min(size_bytes);
    }

    fn verdict(self, is_zeroing: bool, size_bytes: u64) -> WriteTreatment {
        if is_zeroing && self.is_erasing {
            WriteTreatment::Refuse
        } else if self.unchanged_bytes >= COPIED_BYTES.min(size_bytes / 2) {
            WriteTreatment::AwaitSource
        } else {
            WriteTreatment::Claim
        }
    }
}

/// Whether a destination must still carry out a write.
pub(super) enum Prepared {
    HasLock,
    Unchanged,
}

impl<D: Dial> LocalVolume<D> {
    /// Takes the lock for the write `io`, unless the volume already has its data.
    pub(super) async fn prepare_write(&self, io: &Io) -> Result<Prepared, Kind> {
        let Some(signs) = self.session.copy_signs.as_ref().filter(|_| self.has_source()) else {
            return self.take_lock(false).await.map(|()| Prepared::HasLock);
        };
        let (offset, len) = io.range().unwrap_or_default();
        let is_zeroing = match io {
            Io::Write { data, .. } => data.iter().all(|&byte| byte == 0),
            _ => matches!(io, Io::WriteZeroes { .. }),
        };
        if is_zeroing {
            signs.borrow_mut().note_zeroing(offset, len, self.info().size_bytes);
        }
        if self.is_unchanged(io).await {
            let mut signs = signs.borrow_mut();
            signs.unchanged_bytes = signs.unchanged_bytes.saturating_add(len);
            return Ok(Prepared::Unchanged);
        }
        self.take_lock(is_zeroing).await.map(|()| Prepared::HasLock)
    }

    /// Returns once the session may change the volume.
    pub(super) async fn take_lock(&self, is_zeroing: bool) -> Result<(), Kind> {
        let lock = &self.session.lock;
        let signs = self.session.copy_signs.as_ref().map(|signs| *signs.borrow());
        let verdict = signs.unwrap_or_default().verdict(is_zeroing, self.info().size_bytes);
        if verdict != WriteTreatment::Claim && self.has_source() {
            // The next write then claims the lock even if the source has left, so that the leader takes its snapshot.
            lock.step(Input::Write);
            let wait =
                if verdict == WriteTreatment::Refuse { Duration::ZERO } else { SOURCE_EXIT_TIME };
            let mut stage = lock.stage.subscribe();
            let has_left = stage.wait_for(|&stage| stage != HandoverStage::Incoming);
            if timeout(wait, has_left).await.is_err() && !lock.is_fenced() {
                return Err(Kind::SourceActive);
            }
        }
        timeout(self.io_timeout(), lock.claim()).await.unwrap_or(Err(Kind::TimedOut))
    }

    fn has_source(&self) -> bool {
        self.session.lock.ownership().stage == HandoverStage::Incoming
    }

    /// Whether the volume already holds the data that `io` would write. Returns false if the volume cannot be read.
    async fn is_unchanged(&self, io: &Io) -> bool {
        match *io {
            Io::Write { offset, ref data, .. } => {
                let read = Io::Read { offset, len: data.len() as u32 };
                matches!(self.submit(read).boxed_local().await, Ok(IoDone::Data(old)) if old == *data)
            }
            Io::WriteZeroes { offset, len, .. } => self.is_hole(offset, offset + len).await,
            _ => false,
        }
    }

    async fn is_hole(&self, mut offset: u64, end: u64) -> bool {
        while offset < end {
            let query = Io::Extents { offset, len: end - offset };
            let Ok(IoDone::Extents(runs)) = self.submit(query).boxed_local().await else {
                return false;
            };
            let Some(hole) = runs.first().filter(|run| !run.data && run.len > 0) else {
                return false;
            };
            offset += hole.len;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_a_zeroing_from_the_start_counts_as_erasing() {
        for (offset, len, size_bytes, expected) in [
            (0, MIB, 1024 * MIB, WriteTreatment::Refuse),
            (0, 4096, 4096, WriteTreatment::Refuse),
            (0, 4096, 1024 * MIB, WriteTreatment::Claim),
            (MIB, 32 * MIB, 1024 * MIB, WriteTreatment::Claim),
        ] {
            let mut signs = Signs::default();
            signs.note_zeroing(offset, len, size_bytes);
            assert_eq!(signs.verdict(true, size_bytes), expected, "{offset}+{len}");
            assert_eq!(signs.verdict(false, size_bytes), WriteTreatment::Claim, "{offset}+{len}");
        }
    }

    #[test]
    fn much_unchanged_data_makes_a_change_wait_for_the_source() {
        for (unchanged_bytes, size_bytes, expected) in [
            (15 * MIB, 1024 * MIB, WriteTreatment::Claim),
            (16 * MIB, 1024 * MIB, WriteTreatment::AwaitSource),
            (MIB, 4 * MIB, WriteTreatment::Claim),
            (2 * MIB, 4 * MIB, WriteTreatment::AwaitSource),
        ] {
            let signs = Signs { unchanged_bytes, is_erasing: false };
            assert_eq!(signs.verdict(false, size_bytes), expected, "{unchanged_bytes}");
        }
    }
}
