//! Drives a store as replicas would, and tracks the expected content.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{
        BaseId, Epoch, OpId, Position, ReplicaId, SegmentId, Sequence, ServerId, SessionId, Token,
        VolumeId,
    },
    peer::{AppliedSession, Past},
};

use crate::store::{
    Backends, Completion, DeviceConfig, Execution, Freeze, Identity, LimitsConfig, OpenError,
    Record, Recovered, ShardStore, Store, StoreConfig, Ticket,
    catalog::{
        Batch, Catalog, CatalogError, Indexed, SimCatalog, index,
        rows::{CHUNK_PREFIX, MARKER_KEY, Marker},
    },
    device::Tier,
    disk::{Disk, Keep, SimClock, SimDisk},
    journal::Shape,
};

pub(super) const SEGMENT: u64 = 2 * CHUNK_BYTES;
/// Ranges that workloads write: small enough to compare cheaply, and crossing a chunk boundary.
pub(super) const HOT: [(u64, u64); 2] = [(0, 24 << 10), (CHUNK_BYTES - (8 << 10), 24 << 10)];

/// Slots that the workloads have reserved at a time: fewer than an eighth of the device's.
const SLOTS_MAX: usize = 16;

/// The simulated disks and catalog of one server.
#[derive(Debug)]
pub(in crate::store) struct World {
    pub(in crate::store) clock: Arc<SimClock>,
    pub(in crate::store) journal: SimDisk,
    pub(in crate::store) device: SimDisk,
    /// An optional second device in a slower tier.
    pub(in crate::store) second: Option<SimDisk>,
    pub(in crate::store) catalog: Arc<SimCatalog>,
    pub(in crate::store) shape: Shape,
    pub(in crate::store) capacity_bytes: u64,
    pub(in crate::store) overlay_bytes: u64,
    /// Devices configured as permanently lost.
    pub(in crate::store) given_up: Vec<String>,
}

impl World {
    pub(in crate::store) fn new() -> Self {
        let clock = SimClock::new(1);
        Self {
            journal: SimDisk::new(&clock, "journal"),
            device: SimDisk::new(&clock, "device"),
            second: None,
            catalog: Arc::new(SimCatalog::new(&clock)),
            clock,
            shape: Shape { files: 4, file_bytes: 64 << 10 },
            capacity_bytes: 256 << 20,
            overlay_bytes: 1 << 20,
            given_up: Vec::new(),
        }
    }

    pub(super) fn after_crash(&self, keep: Keep, seed: u64) -> Self {
        let clock = SimClock::new(seed);
        Self {
            journal: self.journal.after_crash(keep, &clock),
            device: self.device.after_crash(keep, &clock),
            second: self.second.as_ref().map(|second| second.after_crash(keep, &clock)),
            catalog: Arc::new(self.catalog.after_crash(keep, &clock)),
            clock,
            shape: self.shape,
            capacity_bytes: self.capacity_bytes,
            overlay_bytes: self.overlay_bytes,
            given_up: self.given_up.clone(),
        }
    }

    pub(super) fn identity() -> Identity {
        Identity { cluster: "test".to_string(), server: ServerId(1) }
    }

    pub(in crate::store) fn store(&self) -> Result<Arc<Store>, OpenError> {
        let (config, backends) = self.backends();
        Store::open_on(config, &Self::identity(), backends)
    }

    pub(super) fn backends(&self) -> (StoreConfig, Backends) {
        let mut config = StoreConfig::new("unused", 1);
        config.overlay_bytes = self.overlay_bytes;
        config.given_up.clone_from(&self.given_up);
        config.devices.push(DeviceConfig {
            name: "d1".to_string(),
            path: "unused".into(),
            tier: Tier::Nvme,
            capacity_bytes: self.capacity_bytes,
            limits: LimitsConfig::default(),
        });
        let mut devices: Vec<Arc<dyn Disk>> = vec![Arc::new(self.device.clone())];
        if let Some(second) = &self.second {
            config.devices.push(DeviceConfig {
                name: "d2".to_string(),
                path: "unused".into(),
                tier: Tier::Hdd,
                capacity_bytes: 16 * CHUNK_BYTES,
                limits: LimitsConfig::default(),
            });
            devices.push(Arc::new(second.clone()));
        }
        let backends = Backends {
            journal: Arc::new(self.journal.clone()),
            devices,
            catalog: self.catalog.clone(),
            crew: Execution::Inline,
            time: self.clock.clone(),
            new_store: [7; 16],
            shape: self.shape,
        };
        (config, backends)
    }

    pub(super) fn open(&self) -> Result<(ShardStore, Vec<Recovered>), OpenError> {
        ShardStore::open(&self.store()?, 0)
    }

    /// The catalog with complete chunk rows.
    pub(super) fn rows(&self) -> Indexed {
        Indexed(self.catalog.clone())
    }

    /// The directory's format version. Opens no store.
    pub(super) fn version(&self) -> u32 {
        self.marker().version
    }

    /// Rewrites the catalog as a release left it whose format `version` had no split rows.
    pub(super) fn downgrade(&self, version: u32) {
        unsplit_rows(&self.rows()).expect("written");
        let marker = Marker { version, ..self.marker() };
        self.catalog.write(vec![(MARKER_KEY.to_vec(), Some(marker.encode()))]).expect("written");
    }

    fn marker(&self) -> Marker {
        let row = self.catalog.get(MARKER_KEY).expect("readable").expect("created");
        Marker::decode(&row).expect("well formed")
    }
}

/// Stores every chunk row in one piece, as directories below version 8 do.
fn unsplit_rows(catalog: &Indexed) -> Result<(), CatalogError> {
    let mut rows = Batch::new();
    catalog.scan(CHUNK_PREFIX, &mut |key, row| {
        rows.push((key.to_vec(), Some(row.to_vec())));
        Ok(())
    })?;
    catalog.0.write(rows)?;
    index::rebuild(&*catalog.0).map(drop)
}

pub(super) fn segment(replica: ReplicaId) -> SegmentId {
    SegmentId { volume: VolumeId(1), index: replica.0 as u32 }
}

/// A workload step.
#[derive(Clone, Debug)]
pub(super) enum Op {
    /// Appends a write of `byte` at a sector of the hot ranges.
    Write {
        replica: u64,
        sector: u64,
        sectors: u64,
        byte: u8,
    },
    /// Appends an entry that zeroes sectors of the hot ranges.
    Zero {
        replica: u64,
        sector: u64,
        sectors: u64,
    },
    /// Appends a `Code` entry for a chunk.
    Code {
        replica: u64,
        chunk: u64,
        base: u64,
    },
    /// Appends zeroes for a whole chunk.
    Discard {
        replica: u64,
        chunk: u64,
    },
    /// Appends a write of a whole chunk, whose bytes go to a slot.
    Fill {
        replica: u64,
        chunk: u64,
        byte: u8,
    },
    /// Raises the epoch and replaces the last entry, if it is not committed.
    Replace {
        replica: u64,
    },
    /// Commits and applies all but the last `lag` durable entries.
    Commit {
        replica: u64,
        lag: u64,
    },
    Freeze,
    Poll,
    /// Probes the journal if it is idle.
    Probe,
    /// Empties a mixed slot.
    Tidy,
    /// Stores the chunk rows as a newly converted directory has them. Each chunk's next change splits its row.
    Unsplit,
    /// Starts moving a chunk to another tier.
    Move {
        replica: u64,
        chunk: u32,
        to: Tier,
    },
}

/// The expected state of one replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    /// Its creation was reported durable.
    pub(super) created: bool,
    pub(super) log: Vec<Entry<Payload>>,
    pub(super) epoch: Epoch,
    pub(super) commit: u64,
    /// Log and promise after each record, with the record's ticket.
    pub(super) history: Vec<(Ticket, Vec<Position>, Epoch)>,
    /// Content of the hot ranges after each committed entry.
    pub(super) contents: Vec<Vec<u8>>,
    content: Vec<u8>,
}

impl Known {
    /// The expected state of a newly created replica.
    pub(super) fn fresh(&self) -> Self {
        let content = vec![0; self.content.len()];
        let contents = vec![self.contents[0].clone()];
        Self { created: true, content, contents, ..Self::default() }
    }
}

#[derive(Debug)]
pub(super) struct Driver {
    pub(super) store: ShardStore,
    pub(super) known: BTreeMap<ReplicaId, Known>,
    pub(super) durable: Ticket,
    pub(super) failed: bool,
    pub(super) destaged: usize,
    pub(super) primaries: BTreeSet<ReplicaId>,
}

impl Driver {
    pub(super) fn new(store: ShardStore) -> Self {
        let durable = Ticket(0);
        let primaries = BTreeSet::new();
        Self { store, known: BTreeMap::new(), durable, failed: false, destaged: 0, primaries }
    }

    /// Starts to move a chunk to the tier `to`. Returns false if the store refuses.
    pub(super) fn start_move(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        to: Tier,
        tag: u64,
    ) -> bool {
        let ShardStore { moves, contents, destaging, .. } = &mut self.store;
        moves.move_chunk(contents, destaging, replica, chunk, to, tag)
    }

    /// Creates replicas 1 to `count`. Returns false on power loss.
    pub(super) fn create(&mut self, count: u64) -> bool {
        for id in (1..=count).map(ReplicaId) {
            let content = vec![0; SEGMENT as usize];
            let contents = vec![hot(&content)];
            let created = self.store.create(id, segment(id)).is_ok();
            self.known.insert(id, Known { created, contents, content, ..Known::default() });
            if !created {
                return false;
            }
        }
        true
    }

    pub(super) fn step(&mut self, op: &Op) {
        match *op {
            Op::Write { replica, sector, sectors, byte } => {
                let extent = hot_extent(sector, sectors);
                let bytes = Bytes::from(vec![byte; extent.len() as usize]);
                let data = Payload::new(extent, bytes);
                self.append(ReplicaId(replica), Change::Write { extent, data });
            }
            Op::Zero { replica, sector, sectors } => {
                let extent = hot_extent(sector, sectors);
                self.append(ReplicaId(replica), Change::Zero { extent, discard: false });
            }
            Op::Discard { replica, chunk } => {
                let extent = Extent::new(chunk * CHUNK_BYTES, CHUNK_BYTES, SEGMENT).expect("valid");
                self.append(ReplicaId(replica), Change::Zero { extent, discard: true });
            }
            Op::Code { replica, chunk, base } => {
                let extent = Extent::new(chunk * CHUNK_BYTES, CHUNK_BYTES, SEGMENT).expect("valid");
                self.append(ReplicaId(replica), Change::Code { extent, base: BaseId(base) });
            }
            Op::Fill { replica, chunk, byte } => self.fill(ReplicaId(replica), chunk, byte),
            Op::Replace { replica } => self.replace(ReplicaId(replica)),
            Op::Commit { replica, lag } => self.commit(ReplicaId(replica), lag),
            Op::Freeze => self.freeze(),
            Op::Poll => self.poll(),
            Op::Probe => {
                self.store.journal.probe(&self.store.contents, &mut self.store.destaging);
            }
            Op::Move { replica, chunk, to } => {
                self.start_move(ReplicaId(replica), chunk, to, replica << 32 | u64::from(chunk));
            }
            Op::Tidy => self.store.destaging.tidy(&self.store.contents),
            Op::Unsplit => {
                self.failed |= unsplit_rows(&self.store.contents.store.chunk_rows).is_err();
            }
        }
    }

    /// The journal of these tests cannot take a chunk, so the slots must not run out.
    fn fill(&mut self, replica: ReplicaId, chunk: u64, byte: u8) {
        if self.store.accounts.reserved_slots() < SLOTS_MAX {
            let extent = Extent::new(chunk * CHUNK_BYTES, CHUNK_BYTES, SEGMENT).expect("valid");
            let data = Payload::new(extent, Bytes::from(vec![byte; CHUNK_BYTES as usize]));
            self.append(replica, Change::Write { extent, data });
        }
    }

    pub(super) fn append(&mut self, replica: ReplicaId, change: Change<Payload>) {
        if self.store.backpressure().room() {
            self.append_anyway(replica, change);
        }
    }

    /// Appends an entry from a remote primary if the store admits it.
    pub(super) fn follow(&mut self, replica: ReplicaId, byte: u8) -> bool {
        let takes = self.store.backpressure().takes_entry(replica);
        if takes {
            self.write_anyway(replica, 16, byte);
        }
        takes
    }

    /// Appends a write, bypassing admission control.
    pub(super) fn write_anyway(&mut self, replica: ReplicaId, sectors: u64, byte: u8) {
        let extent = hot_extent(0, sectors);
        let data = Payload::new(extent, Bytes::from(vec![byte; extent.len() as usize]));
        self.append_anyway(replica, Change::Write { extent, data });
    }

    fn append_anyway(&mut self, replica: ReplicaId, change: Change<Payload>) {
        let known = self.known.get_mut(&replica).expect("made before");
        let sequence = Sequence(known.log.len() as u64 + 1);
        let entry = Entry {
            position: Position { epoch: known.epoch, sequence },
            token: Token(known.epoch.0),
            op: Some(OpId { session: SessionId(9), number: sequence.0 }),
            lowest_open: 1,
            change,
        };
        known.log.push(entry.clone());
        let commit = Sequence(known.commit);
        let segment = segment(replica);
        let ticket = self.store.append(Record::Entry {
            replica,
            segment,
            entry,
            commit,
            slot: None,
            block: 0,
        });
        self.remember(replica, ticket);
        if ticket.0.is_multiple_of(3) {
            self.store.submit();
        }
    }

    fn remember(&mut self, replica: ReplicaId, ticket: Ticket) {
        let known = self.known.get_mut(&replica).expect("made before");
        let log = known.log.iter().map(|entry| entry.position).collect();
        known.history.push((ticket, log, known.epoch));
    }

    fn replace(&mut self, replica: ReplicaId) {
        let known = self.known.get_mut(&replica).expect("made before");
        known.epoch = known.epoch.next();
        let epoch = known.epoch;
        let token = Token(known.epoch.0);
        let segment = segment(replica);
        let ticket = self.store.append(Record::Promise { replica, segment, epoch, token });
        self.remember(replica, ticket);
        let known = self.known.get_mut(&replica).expect("made before");
        if known.log.len() as u64 > known.commit {
            // Replace two entries with one, so that the log shrinks.
            known.log.truncate((known.commit as usize).max(known.log.len().saturating_sub(2)));
        }
        self.append(replica, Change::Activate);
    }

    fn commit(&mut self, replica: ReplicaId, lag: u64) {
        let known = self.known.get_mut(&replica).expect("made before");
        // Find the durable prefix of the current log.
        let durable = known.history.iter().rev().find(|(ticket, ..)| *ticket <= self.durable);
        let positions = durable.map_or(&[][..], |(_, log, _)| log);
        let stands = known.log.iter().zip(positions).take_while(|(e, p)| e.position == **p).count();
        let to = (stands as u64).saturating_sub(lag);
        while known.commit < to {
            let entry = known.log[known.commit as usize].clone();
            known.commit += 1;
            change(&mut known.content, &entry);
            known.contents.push(hot(&known.content));
            self.store.apply(replica, &entry);
        }
    }

    pub(super) fn freeze(&mut self) {
        let points = self
            .known
            .iter()
            .filter(|(_, known)| known.commit > 0)
            .map(|(&replica, known)| {
                let at = known.log[known.commit as usize - 1].position;
                let applied = table(&known.log[..known.commit as usize]);
                Freeze { replica, at, applied, committed: at.sequence }
            })
            .collect();
        self.store.freeze_with_primaries(points, self.primaries.clone());
    }

    pub(super) fn poll(&mut self) {
        let mut out = Vec::new();
        self.store.poll(&mut out);
        self.hear(out);
    }

    /// Advances the journal while the destager stays stalled.
    pub(super) fn poll_journal(&mut self) {
        let mut out = Vec::new();
        self.store.poll_journal(&mut out);
        self.hear(out);
    }

    fn hear(&mut self, out: Vec<Completion>) {
        for completion in out {
            match completion {
                Completion::Durable(ticket) => {
                    assert!(ticket > self.durable, "tickets grow");
                    self.durable = ticket;
                }
                Completion::DeviceFailed(_) => self.failed = true,
                Completion::Destaged(_) => self.destaged += 1,
                Completion::Probed
                | Completion::Read { .. }
                | Completion::ChunkPut { .. }
                | Completion::Mended { .. }
                | Completion::CopyEnded { .. }
                | Completion::Lost { .. }
                | Completion::Deleted { .. } => {}
            }
        }
    }

    /// Content of the hot ranges, read through the store.
    pub(super) fn read_hot(&mut self, replica: ReplicaId) -> Vec<u8> {
        HOT.map(|(at, len)| read(&mut self.store, replica, at, len)).concat()
    }
}

/// Reads, and checks the checksums that come with the bytes.
pub(super) fn read(store: &mut ShardStore, replica: ReplicaId, at: u64, len: u64) -> Vec<u8> {
    let extent = Extent::new(at, len, SEGMENT).expect("valid");
    let payload = store.reader().read(replica, extent, false, 77).unwrap_or_else(|| {
        let mut out = Vec::new();
        store.poll(&mut out);
        let read = out.into_iter().find_map(|completion| match completion {
            Completion::Read { tag: 77, result } => Some(result),
            _ => None,
        });
        read.expect("a read completes").unwrap_or_else(|e| panic!("{replica} {extent:?}: {e}"))
    });
    payload.verify(extent).expect("sums match");
    payload.data.to_vec()
}

/// The table of operations: a function of the log.
pub(super) fn table(log: &[Entry<Payload>]) -> Past {
    let applied: Vec<_> =
        log.iter().filter_map(|entry| Some((entry.op?.number, entry.position))).collect();
    let token = log.last().map_or(Token(0), |entry| entry.token);
    let session = AppliedSession { session: SessionId(9), token, lowest_open: 1, applied };
    let mut past = Past { sessions: vec![session], ..Past::default() };
    for entry in log {
        past.coded.apply(&entry.change);
    }
    past
}

/// Applies an entry to the live chunks.
pub(super) fn change(content: &mut [u8], entry: &Entry<Payload>) {
    let is_live = |extent: &Extent| extent.chunks().start < SNAPSHOT_AREA.start;
    let Some(extent) = entry.change.extent().filter(is_live) else { return };
    let range = &mut content[extent.offset() as usize..extent.end() as usize];
    match &entry.change {
        Change::Write { data, .. } => range.copy_from_slice(&data.data),
        _ => range.fill(0),
    }
}

pub(super) fn hot(content: &[u8]) -> Vec<u8> {
    HOT.map(|(at, len)| &content[at as usize..(at + len) as usize]).concat()
}

/// `sectors` sectors of a hot range; `sector` counts through both.
fn hot_extent(sector: u64, sectors: u64) -> Extent {
    let per_range = HOT[0].1 / 512;
    let (start, len) = HOT[(sector / per_range) as usize % HOT.len()];
    let at = start + sector % per_range * 512;
    Extent::new(at, (sectors * 512).min(start + len - at), SEGMENT).expect("valid")
}
