//! Lets local clients read a device's slot file, and counts their reads.

use std::{os::unix::ffi::OsStrExt as _, time::Duration};

use tidewater_proto::{ids::ReplicaId, rpc};

use super::{Device, DeviceSpec, DiskFile, slot_file::header};
use crate::sharing::{Applicant, Terms};

/// The name by which a client opens and recognises a slot file.
pub(super) fn file_name(file: &dyn DiskFile, spec: &DeviceSpec<'_>) -> Option<rpc::SlotFileName> {
    let directory = file.directory()?.as_os_str().as_bytes().to_vec().into();
    Some(rpc::SlotFileName { directory, header: header(spec.store, spec.id).into() })
}

impl Device {
    /// Whether clients may bypass the server. Rate limits, read prediction and the diagnosis of a sick disk must see
    /// every read, and an open file would keep a drained disk mounted.
    pub(crate) fn allows_direct_reads(&self) -> bool {
        self.is_quick() && self.is_usable() && !self.needs_test()
    }

    /// Promises that a slot which is released after this call stays unused until the lease ends. The client knows of the
    /// first `known` releases.
    pub(crate) fn lease(
        &self,
        applicant: Applicant,
        known: Option<u64>,
    ) -> Option<rpc::DeviceLease> {
        if !self.allows_direct_reads() {
            return None;
        }
        let (is_shared, share) = match self.scheduler.direct_terms(applicant) {
            Terms::Unlimited => (false, None),
            Terms::Few => (true, None),
            Terms::Share(share) => (true, Some(share)),
            Terms::Refused => return None,
        };
        let file = self.file_name.clone()?;
        let renewal = self.slots().quarantine.renew(self.time.now(), known)?;
        Some(rpc::DeviceLease {
            device: self.id.into(),
            file: Some(file),
            releases: renewal.releases,
            is_complete: renewal.released.is_some(),
            released: renewal.released.unwrap_or_default(),
            is_shared,
            share,
        })
    }

    /// Must follow a restart, because a client may still have a lease on a slot that the previous process released.
    pub(crate) fn assume_lease(&self) {
        self.slots().quarantine.assume_lease(self.time.now());
    }

    /// Protects a slot from overwrites for a snapshot's reader. Returns false if the reader must not get its location.
    pub(crate) fn pin(&self, slot: u32, replica: ReplicaId) -> bool {
        self.slots().quarantine.pin(slot, replica)
    }

    /// Blocks until no snapshot's reader has a lease on any of the slots (INV-LOCATION).
    pub(super) fn await_readers(&self, written: impl IntoIterator<Item = u32>) {
        let now = self.time.now();
        let mut slots = self.slots();
        let wait =
            written.into_iter().filter_map(|slot| slots.quarantine.overwrite(slot, now)).max();
        drop(slots);
        if let Some(wait) = wait {
            self.time.sleep(wait);
        }
    }

    /// Counts a read that a client has made directly.
    pub(crate) fn count_direct_read(&self, bytes: u64, took: Duration) {
        self.note_client_read(bytes as usize);
        self.busy.count_reported(bytes, took);
    }
}
