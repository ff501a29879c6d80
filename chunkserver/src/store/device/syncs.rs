//! Tells each writer of a slot file whether a full file system may have dropped its unsynced writes (INV-FULL).
//!
//! The kernel reports lost writes only to the first sync, which may be that of another thread.

use std::sync::{
    RwLock,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use super::InFlight;
use crate::store::disk::{DiskError, DiskFile};

/// A file system with this much free space refuses no sync.
const AMPLE_BYTES: u64 = 256 << 20;

/// The syncs of one slot file.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    /// The number of syncs that have failed for lack of space.
    refusals: AtomicU64,
    /// Read-locked by each sync until its refusal is counted.
    running: RwLock<()>,
}

/// Guard that a writer holds from before its first write until its sync.
#[derive(Debug)]
pub(crate) struct Writing {
    pub(super) _in_flight: InFlight,
    /// The value of [`Syncs::refusals`] before the first write.
    pub(super) refusals: u64,
}

impl Syncs {
    pub(super) fn refusals(&self) -> u64 {
        self.refusals.load(SeqCst)
    }

    /// Syncs `file`. Fails with [`DiskError::Full`] if any sync has been refused since the count was `refusals`.
    pub(super) fn sync(&self, file: &dyn DiskFile, refusals: u64) -> Result<(), DiskError> {
        let running = self.running.read().expect("lock is not poisoned");
        file.sync().inspect_err(|error| {
            self.refusals.fetch_add(u64::from(error.lacks_space()), SeqCst);
        })?;
        drop(running);
        // A concurrent sync may have taken the error without having returned yet. Waiting for such syncs adds latency, so
        // it is left out on a file system with ample space.
        let is_concurrent = self.running.try_write().is_err();
        if is_concurrent
            && (self.refusals() > 0 || file.free_bytes().is_some_and(|free| free < AMPLE_BYTES))
        {
            drop(self.running.write().expect("lock is not poisoned"));
        }
        if self.refusals() == refusals {
            Ok(())
        } else {
            Err(DiskError::Full { path: super::SLOTS_FILE.into() })
        }
    }
}
