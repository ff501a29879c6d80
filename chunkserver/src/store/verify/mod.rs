//! Read-only inspection and verification of a stopped server's data directory.
//!
//! `survey` lists the replicas from the catalog and journals, `slot_table` checks slot references,
//! `blocks` verifies checksums in disk order, `versions` looks for leaked snapshot data, and `coded` checks the coded maps.
//! Each problem becomes a [`Finding`].
//!
//! Memory use is 32 bytes per slot, one journal file, and the metadata of entries not yet destaged.

mod blocks;
mod coded;
mod finding;
mod fragments;
mod slot_table;
mod survey;
mod versions;

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidewater_proto::ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, SessionId, Token};

use super::{
    catalog::{
        Catalog as _, Indexed, RocksCatalog, index,
        rows::{self, FORMAT_VERSION, FORMAT_VERSION_MIN, Marker},
    },
    directory::{self, Identity, OpenError},
    disk::{Disk, RealDisk},
};
use crate::store::identity::{DataDirectory, IdentityError};
pub use finding::{ChunkName, FINDINGS_MAX, Finding, Findings};
use slot_table::SlotTable;
use survey::Survey;

/// Why a directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// No chunkserver has ever registered with this directory.
    #[error("{} is not a chunkserver data directory", .0.display())]
    NotAStore(PathBuf),
    /// A server is using the directory, or its identity file is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store is in use, has an unsupported version or belongs to another server.
    #[error(transparent)]
    Store(#[from] OpenError),
}

/// A data directory, locked against servers until this value is dropped.
#[derive(Debug)]
pub struct Offline {
    identity: Identity,
    store: String,
    segment_bytes: u64,
    view: Result<StoreView, Finding>,
    _locks: (DataDirectory, Option<File>),
}

/// Read-only handles to a store's catalog, journal and devices. Tests supply simulated ones.
#[derive(Debug)]
pub(crate) struct StoreView {
    pub(crate) marker: Marker,
    pub(crate) catalog: Indexed,
    pub(crate) journal: Arc<dyn Disk>,
    /// By name of the device.
    pub(crate) devices: BTreeMap<String, Arc<dyn Disk>>,
}

/// The contents of a data directory and the problems found.
#[derive(Debug, Default)]
pub struct Report {
    /// Devices that the catalog names.
    pub devices: Vec<DeviceSeen>,
    /// Each shard's journal.
    pub journals: Vec<JournalSeen>,
    /// Replicas and [fragments](CopySeen::is_fragment), by id.
    pub copies: Vec<CopySeen>,
    /// Blocks that match their checksums.
    pub blocks: u64,
    /// Mismatching blocks that journal replay will rewrite at the next start.
    pub blocks_pending: u64,
    /// The problems found.
    pub findings: Findings,
}

/// A device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceSeen {
    /// Name of the device.
    pub name: String,
    /// Slots that its file has room for.
    pub slots: u32,
    /// Slots that rows refer to.
    pub used: u32,
}

/// The journal of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalSeen {
    /// The shard.
    pub shard: usize,
    /// Valid batches.
    pub batches: u64,
    /// Number of the last batch.
    pub last: u64,
    /// File and byte offset of a torn final batch. This is normal after a crash.
    pub torn: Option<(String, u64)>,
}

/// The condition of a replica on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The replica has every entry up to its last.
    Whole,
    /// A transfer is unfinished. The replica is complete up to the transfer's start.
    Filling,
    /// Entries may be missing.
    Incomplete,
    /// Data was lost to a device failure or corruption.
    Lost,
}

/// A replica found on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopySeen {
    /// Replica id.
    pub replica: ReplicaId,
    /// The replica's segment.
    pub segment: SegmentId,
    /// Highest epoch promised.
    pub epoch: Epoch,
    /// Fencing token promised with `epoch`.
    pub token: Token,
    /// The checkpoint: the position up to which all entries have been destaged to slots.
    pub base: Position,
    /// Position of the last log entry.
    pub last: Position,
    /// Highest commit point found.
    pub commit: Sequence,
    /// The replica's condition.
    pub state: CopyState,
    /// Highest session that has written to it.
    pub session: SessionId,
    /// Chunks that have data in a slot.
    pub chunks: u64,
    /// Blocks with a finding.
    pub bad_blocks: u64,
}

impl CopySeen {
    /// Whether this is a fragment of erasure-coded data. A fragment has no log, so its epoch means nothing.
    pub fn is_fragment(&self) -> bool {
        self.epoch == rows::FRAGMENT_EPOCH
    }
}

impl Offline {
    /// Locks `dir` for inspection. `devices` gives the path of each device that is not at `dir/NAME`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is not a chunkserver's, is in use, has an unsupported version, or has a catalog
    /// that disagrees with its identity file.
    pub fn open(dir: &Path, devices: &BTreeMap<String, PathBuf>) -> Result<Self, VerifyError> {
        let not_a_store = || VerifyError::NotAStore(dir.to_path_buf());
        let directory = DataDirectory::inspect(dir)?.ok_or_else(not_a_store)?;
        let lock = directory::inspect(dir)?;
        let member = directory.identity.member.clone().ok_or_else(not_a_store)?;
        let identity = Identity { cluster: member.cluster, server: member.server };
        let view = match RocksCatalog::open_read_only(&dir.join("catalog")) {
            Ok(catalog) => StoreView::open(dir, Indexed(Arc::new(catalog)), devices, &identity)?,
            Err(error) => Err(Finding::Catalog(error)),
        };
        let store = directory.identity.store.clone();
        let segment_bytes = member.segment_bytes;
        Ok(Self { identity, store, segment_bytes, view, _locks: (directory, lock) })
    }

    /// The cluster and server that own the directory.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Id that the directory has registered with.
    pub fn store(&self) -> &str {
        &self.store
    }

    /// Size of the cluster's segments, bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Reads catalog and journals, but no slots.
    pub fn survey(self) -> Report {
        self.look(|view, report| drop(Survey::take(view, report)))
    }

    /// Checks the catalog, the journals and every stored block.
    pub fn verify(self) -> Report {
        self.look(StoreView::verify)
    }

    fn look(self, how: impl FnOnce(&StoreView, &mut Report)) -> Report {
        let mut report = Report::default();
        let Self { view, _locks: held, .. } = self;
        match view {
            Ok(view) => how(&view, &mut report),
            Err(finding) => report.findings.add(finding),
        }
        drop(held);
        report
    }
}

impl StoreView {
    pub(crate) fn verify(&self, report: &mut Report) {
        let survey = Survey::take(self, report);
        let slots = SlotTable::take(self, &survey, report);
        blocks::verify(self, &survey, &slots, report);
        versions::verify(self, &survey, &slots, report);
        coded::verify(self, &survey, report);
        self.find_missing_bodies(&mut report.findings);
    }

    /// A scan of the chunk rows cannot find a chunk of which only the head is left.
    fn find_missing_bodies(&self, findings: &mut Findings) {
        self.scan(rows::INDEX_PREFIX, findings, &mut |key, row, findings| {
            // The scan of the chunk rows has reported any unreadable row.
            if let Ok(Some(key)) = index::missing_body(&*self.catalog.0, key, row) {
                findings.add(Finding::Row { key });
            }
        });
    }

    /// Opens the store. The outer error rejects the directory; the inner one is damage that prevents
    /// inspection.
    fn open(
        dir: &Path,
        catalog: Indexed,
        elsewhere: &BTreeMap<String, PathBuf>,
        identity: &Identity,
    ) -> Result<Result<Self, Finding>, OpenError> {
        let row = match catalog.get(rows::MARKER_KEY) {
            Ok(Some(row)) => row,
            Ok(None) => return Ok(Err(Finding::NoMarker)),
            Err(error) => return Ok(Err(Finding::Catalog(error))),
        };
        let Ok(marker) = Marker::decode(&row) else {
            return Ok(Err(Finding::Row { key: rows::MARKER_KEY.to_vec() }));
        };
        if !(FORMAT_VERSION_MIN..=FORMAT_VERSION).contains(&marker.version) {
            return Err(OpenError::Version { found: marker.version });
        }
        let found = Identity { cluster: marker.cluster.clone(), server: marker.server };
        if found != *identity {
            return Err(OpenError::Foreign { found, wanted: identity.clone() });
        }
        let journal = Arc::new(RealDisk::read_only(dir.join("journal")));
        let mut view = Self { marker, catalog, journal, devices: BTreeMap::new() };
        // Discard findings here: the survey reads the names again and reports them.
        for name in view.device_names(&mut Findings::default()).into_values() {
            let path = elsewhere.get(&name).cloned().unwrap_or_else(|| dir.join(&name));
            view.devices.insert(name, Arc::new(RealDisk::read_only(path)));
        }
        Ok(Ok(view))
    }
}
