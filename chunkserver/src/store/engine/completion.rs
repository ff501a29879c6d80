//! The results that the storage engine returns to its shard, and the signal that announces them.

use std::{os::fd::OwnedFd, sync::Arc};

use tidewater_proto::{
    entry::Payload,
    ids::{Position, ReplicaId},
};
use tokio::{io::unix::AsyncFd, sync::Notify};

use super::Ticket;
use crate::store::{
    catalog::CatalogError,
    destage::{Fault, RepairOutcome},
    device::DeviceError,
    disk::DiskError,
};

/// An event returned by [`ShardStore::poll`](super::ShardStore::poll).
#[derive(Debug)]
pub enum Completion {
    /// All records up to this ticket are durable.
    Durable(Ticket),
    /// The empty batch requested by `probe_journal` is durable.
    Probed,
    /// A device read finished.
    Read {
        /// The tag passed with the request.
        tag: u64,
        /// The verified data, or the reason the read failed.
        result: Result<Payload, ReadError>,
    },
    /// A chunk received in a replica transfer has been written and synced.
    ChunkPut {
        /// The tag passed with the request.
        tag: u64,
    },
    /// A block repair finished.
    Mended {
        /// The tag passed with the request.
        tag: u64,
        /// Which blocks were repaired.
        outcome: RepairOutcome,
    },
    /// The end of a transfer is durable.
    CopyEnded {
        /// The tag passed with the request.
        tag: u64,
    },
    /// A replica's deletion is durable.
    Deleted {
        /// Replica id.
        replica: ReplicaId,
    },
    /// A replica's chunks are on a device that is out of service, or cannot be located. The replica has been removed from
    /// memory.
    Lost {
        /// Replica id.
        replica: ReplicaId,
    },
    /// All entries up to these positions have been destaged.
    Destaged(Vec<(ReplicaId, Position)>),
    /// A device, the catalog or the journal is out of service; nothing more becomes durable.
    DeviceFailed(Failure),
}

/// The failure that took the store out of service.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A journal write failed.
    #[error("journal failed")]
    Journal(#[source] DiskError),
    /// A catalog lookup failed during a read.
    #[error("catalog failed")]
    Catalog(#[source] CatalogError),
    /// A device or the catalog failed during destaging.
    #[error("destaging failed")]
    Destage(#[source] Fault),
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The bytes do not match their checksums.
    #[error("stored bytes do not match their checksums")]
    Corrupt,
    /// The device or the catalog failed.
    #[error(transparent)]
    Failed(Fault),
    /// The replica was deleted, or began a transfer, during the read.
    #[error("the replica was deleted")]
    Gone,
    /// An earlier failure took the store out of service.
    #[error("storage is out of service")]
    OutOfService,
}

impl ReadError {
    /// Whether the error is confined to the blocks read, so that they can be repaired from another replica.
    pub(crate) fn is_of_these_bytes(&self) -> bool {
        matches!(self, Self::Corrupt | Self::Failed(Fault::Device(DeviceError::Unreadable { .. })))
    }
}

/// Signals when a store should be polled.
#[derive(Debug)]
pub struct Ready {
    pub(super) reports: Arc<Notify>,
    /// The `io_uring` eventfd. It is edge-triggered and never read.
    pub(super) fetched: Option<AsyncFd<OwnedFd>>,
}

impl Ready {
    /// Waits until there is work to poll. Wake-ups may be coalesced.
    pub async fn wait(&self) {
        let Some(fetched) = &self.fetched else { return self.reports.notified().await };
        tokio::select! {
            () = self.reports.notified() => {}
            ready = fetched.readable() => match ready {
                Ok(mut ready) => ready.clear_ready(),
                Err(error) => unreachable!("the runtime is shut down: {error}"),
            },
        }
    }
}
