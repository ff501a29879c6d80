//! The data directory, lock, catalog and devices that all shards of a chunkserver share.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use rustix::fs::FlockOperation;
use serde::Deserialize;
use tidewater_proto::ids::ServerId;

use super::{
    catalog::{
        self, Batch, Catalog, CatalogError, Indexed, RocksCatalog, Timed,
        index::{self, SlotsInUse, Survey},
        rows::{self, ChunkRow, FORMAT_VERSION, FORMAT_VERSION_MIN, Marker, ReplicaRow},
    },
    destage::Staging,
    device::host_time::{HostTime, RealTime},
    device::limits::Limits,
    device::{Device, DeviceError, DeviceOpenError, DeviceSpec, Tier, is_dead, is_there},
    disk::{self, Disk, DiskError, RealDisk},
    executor::Execution,
    homes::Homes,
    host_space::HostSpace,
    journal::{Shape, file_name},
    pieces::PieceSlots,
    pool::Pool,
    watchdog::Watched,
};

/// Default size of a shard's journal, bytes.
pub const JOURNAL_BYTES: u64 = 512 << 20;
/// Default memory for one generation of a shard's overlay, bytes.
pub const OVERLAY_BYTES: u64 = 128 << 20;
/// Default number of reader threads per shard.
pub const READ_THREADS: usize = 4;
/// Default size of each shard's block cache, in bytes.
pub const CACHE_BYTES: u64 = 32 << 20;

/// One device of a chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct DeviceConfig {
    /// Name that identifies the device in the catalog. Unique within the server.
    pub name: String,
    /// Directory that holds the slot file.
    pub path: PathBuf,
    /// Speed class of the device.
    pub tier: Tier,
    /// Maximum space used for chunks.
    pub capacity_bytes: u64,
    /// Rate limits enforced in software.
    #[serde(default)]
    pub limits: LimitsConfig,
}

/// Configured rate limits of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Maximum operations per second.
    pub iops: Option<u64>,
    /// Maximum throughput.
    pub bytes_per_second: Option<u64>,
    /// Microseconds added to each operation.
    pub latency_us: u64,
    /// If positive, the device emulates a disk with one arm and this seek time, in microseconds.
    pub seek_us: u64,
}

impl From<LimitsConfig> for Limits {
    fn from(config: LimitsConfig) -> Self {
        Self {
            iops: config.iops,
            bytes_per_second: config.bytes_per_second,
            latency: Duration::from_micros(config.latency_us),
            seek: Duration::from_micros(config.seek_us),
        }
    }
}

/// Configuration of a chunkserver's storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// Data directory: lock, catalog, journals.
    pub dir: PathBuf,
    /// Devices; at least one.
    pub devices: Vec<DeviceConfig>,
    /// Bytes of each shard's journal.
    pub journal_bytes: u64,
    /// Memory of one generation of a shard's overlay, bytes. There are two.
    pub overlay_bytes: u64,
    /// Number of shards. Fixed when the directory is created.
    pub shards: usize,
    /// Reader threads per shard.
    pub read_threads: usize,
    /// Size of each shard's block cache. The row cache and the catalog's cache scale with it.
    pub cache_bytes: u64,
    /// Names of permanently lost devices. Replicas with chunks on them are marked as lost so that the store
    /// can open. Ignored for a device that is present.
    pub given_up: Vec<String>,
    /// Whether contending volumes are served by weight rather than in arrival order.
    pub fair_sharing: bool,
    /// Whether secondaries compete for the fastest tier as primaries do.
    pub warm_secondaries: bool,
    /// Time within which each shard should scrub all its chunks.
    pub scrub_interval: std::time::Duration,
    /// If set, a failed device returns to service once it has worked for this long. The time doubles if the device fails again.
    pub probation: Option<Duration>,
}

impl StoreConfig {
    /// Defaults, without devices.
    pub fn new(dir: impl Into<PathBuf>, shards: usize) -> Self {
        Self {
            dir: dir.into(),
            devices: Vec::new(),
            journal_bytes: JOURNAL_BYTES,
            overlay_bytes: OVERLAY_BYTES,
            shards,
            read_threads: READ_THREADS,
            cache_bytes: CACHE_BYTES,
            given_up: Vec::new(),
            fair_sharing: true,
            warm_secondaries: false,
            scrub_interval: crate::budget::SCRUB_INTERVAL,
            probation: None,
        }
    }
}

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Cluster id.
    pub cluster: String,
    /// Server id.
    pub server: ServerId,
}

/// The data directory cannot be used. Nothing was changed in it.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error("{dir} is in use by another server")]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory could not be created or locked.
    #[error("{dir}")]
    Folder {
        /// The directory.
        dir: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The directory has an unsupported format version.
    #[error(
        "data directory has format version {found}, but this build supports up to {FORMAT_VERSION}"
    )]
    Version {
        /// Version on disk.
        found: u32,
    },
    /// The directory belongs to another cluster or server.
    #[error("data directory belongs to server {} of cluster {}, not to {} of {}",
        .found.server, .found.cluster, .wanted.server, .wanted.cluster)]
    Foreign {
        /// Owner recorded on disk.
        found: Identity,
        /// Owner that the caller expected.
        wanted: Identity,
    },
    /// The number of shards cannot be changed.
    #[error("data directory was created with {found} shards, but the configuration has {wanted}")]
    Shards {
        /// Shard count recorded on disk.
        found: u32,
        /// Configured shard count.
        wanted: u32,
    },
    /// The journal size cannot be changed after creation.
    #[error(
        "the journal of shard {shard} was created with a different size than is now configured"
    )]
    JournalSize {
        /// The shard.
        shard: usize,
    },
    /// Two devices have the same name.
    #[error("two devices are named {device}")]
    SameName {
        /// The duplicate name.
        device: String,
    },
    /// The catalog names a device that the configuration lacks.
    #[error("device {device} holds chunks but is missing from the configuration")]
    DeviceMissing {
        /// Name of the device.
        device: String,
    },
    /// A device could not be opened.
    #[error(transparent)]
    Device(#[from] DeviceOpenError),
    /// The catalog could not be read or written.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// A journal file or device directory could not be accessed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// No thread could be started.
    #[error("failed to start a storage thread")]
    Thread(#[source] io::Error),
}

impl OpenError {
    /// Whether the store may open once its file systems have space.
    pub fn lacks_space(&self) -> bool {
        match self {
            Self::Folder { source, .. } => disk::lacks_space(source),
            Self::Device(DeviceOpenError::Disk(error)) | Self::Disk(error) => error.lacks_space(),
            Self::Catalog(error) => error.lacks_space(),
            _ => false,
        }
    }
}

/// The I/O backends of a store. Tests supply simulated ones.
#[derive(Debug)]
pub struct Backends {
    /// Disk that holds the journals.
    pub journal: Arc<dyn Disk>,
    /// One disk for each configured device.
    pub devices: Vec<Arc<dyn Disk>>,
    /// The catalog.
    pub catalog: Arc<dyn Catalog>,
    /// Whether blocking work runs on threads or inline.
    pub crew: Execution,
    /// Clock for device rate limits and busy time.
    pub time: Arc<dyn HostTime>,
    /// Id to assign if the store is new.
    pub new_store: [u8; 16],
    /// Size and number of journal files.
    pub shape: Shape,
}

/// The opened data directory of a chunkserver, shared by its shards.
#[derive(Debug)]
pub struct Store {
    pub(crate) config: StoreConfig,
    pub(crate) marker: Marker,
    pub(crate) catalog: Arc<dyn Catalog>,
    /// The same catalog, for reads of decoded chunk rows.
    pub(super) chunk_rows: Arc<Indexed>,
    /// Fastest tier first.
    pub(crate) devices: Vec<Device>,
    pub(crate) journal: Arc<dyn Disk>,
    pub(crate) shape: Shape,
    pub(crate) execution: Execution,
    pub(crate) time: Arc<dyn HostTime>,
    pub(super) homes: Mutex<Homes>,
    pub(crate) staging: Staging,
    pub(super) piece_slots: PieceSlots,
    pub(crate) pool: Pool,
    pub(crate) watched: Watched,
    pub(crate) host: Arc<HostSpace>,
    /// The cluster's feature level, or 0 until the meta leader has reported it.
    feature_level: AtomicU32,
    /// Held for as long as the store is open.
    _lock: Option<File>,
}

impl Store {
    /// Opens the data directory, creating it or converting it to the current format if necessary.
    ///
    /// Releases before 0.4.0 cannot open a converted directory. Unless the directory [is current](is_current_format), the
    /// caller must therefore first check that the cluster no longer needs those releases.
    pub fn open(config: StoreConfig, identity: &Identity) -> Result<Arc<Self>, OpenError> {
        let lock = lock(&config.dir)?;
        let devices = config
            .devices
            .iter()
            .map(|device| open_disk(&device.path))
            .collect::<Result<_, DiskError>>()?;
        let (catalog, survey) = catalog::open_or_salvage(
            &config.dir.join("catalog"),
            config.catalog_tuning(),
            index::survey_concurrently,
        )?;
        let host = HostSpace::new(&config);
        let catalog = catalog.waiting_for_space(&host);
        let backends = Backends {
            journal: Arc::new(RealDisk::open(config.dir.join("journal"))?),
            devices,
            catalog: Arc::new(catalog),
            crew: Execution::Threads,
            time: Arc::new(RealTime::default()),
            new_store: new_store_id(),
            shape: Shape::of(config.journal_bytes),
        };
        let store = Self::assemble(config, identity, backends, &survey, Some(lock), host)?;
        store.host.measure(&store);
        Ok(store)
    }

    /// Opens a store on the given backends.
    pub fn open_on(
        config: StoreConfig,
        identity: &Identity,
        backends: Backends,
    ) -> Result<Arc<Self>, OpenError> {
        let survey = index::survey(&*backends.catalog)?;
        Self::assemble(config, identity, backends, &survey, None, Arc::default())
    }

    fn assemble(
        config: StoreConfig,
        identity: &Identity,
        backends: Backends,
        survey: &Survey,
        lock: Option<File>,
        host: Arc<HostSpace>,
    ) -> Result<Arc<Self>, OpenError> {
        check_names(&config.devices)?;
        let watched = Watched::default();
        let timed = Arc::new(Timed(backends.catalog, Arc::clone(&watched.catalog)));
        let chunk_rows = Arc::new(Indexed(timed));
        let catalog: Arc<dyn Catalog> = chunk_rows.clone();
        let found = check_marker(&*catalog, &config, identity)?;
        let has_lost_chunks = survey.is_stale && index::rebuild(&*chunk_rows.0)?;
        let repeated = has_lost_chunks.then(|| index::survey(&*chunk_rows.0)).transpose()?;
        let survey = repeated.as_ref().unwrap_or(survey);
        catalog.set_suspect(false)?;
        // Write the marker only after rebuilding the index. Start-up trusts the index if the marker has the current
        // version, so with the opposite order a crash could leave a stale index in use, and live slots would be reused.
        let marker = Marker {
            version: FORMAT_VERSION,
            shards: config.shards as u32,
            store: found.as_ref().map_or(backends.new_store, |found| found.store),
            server: identity.server,
            cluster: identity.cluster.clone(),
        };
        if found.as_ref() != Some(&marker) {
            catalog.write(vec![(rows::MARKER_KEY.to_vec(), Some(marker.encode()))])?;
            if let Some(Marker { version, .. }) = found {
                tracing::info!(from = version, to = FORMAT_VERSION, "converted the data directory");
            }
        }
        let on = (&backends.devices[..], &backends.time, backends.crew);
        let devices = open_devices(&*catalog, &config, on, &marker, &survey.used)?;
        Ok(Arc::new(Self {
            pool: Pool::new(config.shards),
            config,
            marker,
            catalog,
            chunk_rows,
            devices,
            journal: backends.journal,
            shape: backends.shape,
            execution: backends.crew,
            time: backends.time,
            homes: Mutex::default(),
            staging: Staging::default(),
            piece_slots: PieceSlots::default(),
            watched,
            host,
            feature_level: AtomicU32::new(0),
            _lock: lock,
        }))
    }

    /// Allows the formats that belong to the cluster's feature `level`.
    pub fn set_feature_level(&self, level: u32) {
        self.feature_level.store(level, Relaxed);
    }

    pub(super) fn feature_level(&self) -> u32 {
        self.feature_level.load(Relaxed)
    }

    /// Devices, fastest tier first.
    pub fn devices(&self) -> &[Device] {
        &self.devices
    }

    /// Devices that have neither failed nor been paused.
    pub(crate) fn in_service(&self) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(|device| device.is_in_service())
    }

    pub(crate) fn is_in_service(&self, id: u16) -> bool {
        self.device(id).is_some_and(Device::is_in_service)
    }

    /// The working devices' capacity, in chunks, as far as their file systems can provide it.
    pub(crate) fn capacity_chunks(&self) -> u64 {
        let configured: u64 = self.in_service().map(|d| u64::from(d.room().1)).sum();
        configured.saturating_sub(self.host.shortfall())
    }

    /// Whether a file system has refused a device's last attempt to grow.
    pub(crate) fn is_host_full(&self) -> bool {
        self.in_service().any(Device::is_host_full)
    }

    /// Number of shards that share the devices.
    pub(crate) fn shards(&self) -> usize {
        self.config.shards.max(1)
    }

    /// The capacity divided by the number of shards.
    pub(crate) fn share_chunks(&self) -> u64 {
        self.capacity_chunks() / self.shards() as u64
    }

    /// Whether read latency reflects device health: no device is rate-limited or rotational.
    pub(crate) fn is_quick(&self) -> bool {
        self.devices.iter().all(Device::is_quick)
    }

    /// Whether reads may bypass the reader threads, which requires a device without rate limits.
    pub(crate) fn is_fast(&self) -> bool {
        self.execution == Execution::Threads && self.devices.iter().any(Device::is_unlimited)
    }

    pub(crate) fn device(&self, id: u16) -> Option<&Device> {
        self.devices.iter().find(|device| device.id == id)
    }

    /// Looks up a device by id. An unknown id is reported as a failed device.
    pub(crate) fn named_device(&self, id: u16) -> Result<&Device, DeviceError> {
        let missing = || DeviceError::Failed { device: format!("number {id}"), source: None };
        self.device(id).ok_or_else(missing)
    }

    /// Numbers of the devices that are out of service.
    pub(crate) fn out_of_service(&self) -> BTreeSet<u16> {
        self.devices.iter().filter(|d| !d.is_in_service()).map(|d| d.id).collect()
    }

    /// A counter that increases whenever a device leaves service or returns to it.
    pub(super) fn service_changes(&self) -> u64 {
        self.devices.iter().map(|device| device.service.changes()).sum()
    }

    pub(crate) fn release_mixed(&self, place: rows::Place) {
        if let Some(device) = self.device(place.device) {
            device.release(place.slot);
            device.uncount_mixed();
        }
    }

    pub(crate) fn release(&self, place: rows::Place) {
        if let Some(device) = self.device(place.device) {
            device.release(place.slot);
        }
    }
}

/// Rejects duplicate device names, because the catalog identifies devices by name.
pub(crate) fn check_names(devices: &[DeviceConfig]) -> Result<(), OpenError> {
    let mut names = BTreeSet::new();
    match devices.iter().find(|device| !names.insert(&device.name)) {
        Some(device) => Err(OpenError::SameName { device: device.name.clone() }),
        None => Ok(()),
    }
}

fn lock(dir: &PathBuf) -> Result<File, OpenError> {
    let directory = |source| OpenError::Folder { dir: dir.clone(), source };
    fs::create_dir_all(dir).map_err(directory)?;
    let file = File::create(dir.join("lock")).map_err(directory)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse { dir: dir.clone() }),
        Err(error) => Err(directory(error.into())),
    }
}

/// Takes a shared lock that keeps servers out during inspection. Returns `None` if there is no lock file.
pub(crate) fn inspect(dir: &Path) -> Result<Option<File>, OpenError> {
    let directory = |source| OpenError::Folder { dir: dir.to_path_buf(), source };
    let file = match File::open(dir.join("lock")) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(directory(e)),
    };
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::InUse { dir: dir.to_path_buf() }),
        Err(error) => Err(directory(error.into())),
    }
}

/// Generates a random id from the standard library's OS-seeded hasher.
fn new_store_id() -> [u8; 16] {
    use std::hash::{BuildHasher, RandomState};
    let mut id = [0; 16];
    for half in id.chunks_exact_mut(8) {
        half.copy_from_slice(&RandomState::new().hash_one(std::process::id()).to_le_bytes());
    }
    id
}

/// Whether the data directory has the current format, or a later one. False if the directory is new, or its catalog needs
/// a repair before it can be read. Changes nothing.
pub fn is_current_format(dir: &Path) -> bool {
    read_marker(dir).is_some_and(|marker| marker.version >= FORMAT_VERSION)
}

/// Whether every shard's journal exists, so that a server has been set up in the directory and may hold data.
pub(crate) fn is_set_up(config: &StoreConfig) -> bool {
    (0..config.shards).all(|shard| config.dir.join("journal").join(file_name(shard, 0)).exists())
}

/// Reads the marker of a data directory without changing it. Returns `None` if there is no readable marker.
pub(super) fn read_marker(dir: &Path) -> Option<Marker> {
    let path = dir.join("catalog");
    let catalog = path.is_dir().then(|| RocksCatalog::open_read_only(&path))?.ok()?;
    Marker::decode(&catalog.get(rows::MARKER_KEY).ok()??).ok()
}

/// Checks that this server may open the directory. Returns its marker, or `None` if the directory is new.
fn check_marker(
    catalog: &dyn Catalog,
    config: &StoreConfig,
    wanted: &Identity,
) -> Result<Option<Marker>, OpenError> {
    let shards = config.shards as u32;
    let Some(row) = catalog.get(rows::MARKER_KEY)? else { return Ok(None) };
    let marker = Marker::decode(&row).map_err(CatalogError::from)?;
    if !(FORMAT_VERSION_MIN..=FORMAT_VERSION).contains(&marker.version) {
        return Err(OpenError::Version { found: marker.version });
    }
    let found = Identity { cluster: marker.cluster.clone(), server: marker.server };
    if found != *wanted {
        return Err(OpenError::Foreign { found, wanted: wanted.clone() });
    }
    if marker.shards != shards {
        return Err(OpenError::Shards { found: marker.shards, wanted: shards });
    }
    Ok(Some(marker))
}

/// Marks every replica with chunks on `devices` as lost.
fn mark_replicas_lost(catalog: &dyn Catalog, devices: &BTreeSet<u16>) -> Result<(), CatalogError> {
    let mut lost = BTreeSet::new();
    let mut batch = Batch::new();
    catalog.scan(rows::CHUNK_PREFIX, &mut |key, row| {
        let place = ChunkRow::decode(row).ok().and_then(|row| row.place);
        if place.is_some_and(|place| devices.contains(&place.device)) {
            lost.insert(rows::parse_chunk_key(key)?.0);
        }
        Ok(())
    })?;
    catalog.scan(rows::REPLICA_PREFIX, &mut |key, row| {
        let row = ReplicaRow::decode(row).ok().and_then(ReplicaRow::all_lost);
        if let Some(row) =
            row.filter(|_| rows::parse_replica_key(key).is_ok_and(|id| lost.contains(&id)))
        {
            batch.push((key.to_vec(), Some(row.encode())));
        }
        Ok(())
    })?;
    tracing::warn!(replicas = batch.len(), "marked replicas on abandoned devices as lost");
    if batch.is_empty() { Ok(()) } else { catalog.write(batch) }
}

/// Deletes lost replicas' chunk rows on missing devices, so that they do not prevent the store from opening.
fn write_off(catalog: &dyn Catalog, gone: &BTreeSet<u16>) -> Result<(), CatalogError> {
    let mut lost = BTreeMap::new();
    let mut batch = Batch::new();
    catalog.scan(rows::REPLICA_PREFIX, &mut |key, row| {
        if let Some(row) = ReplicaRow::decode(row).ok().filter(|row| row.lost) {
            lost.insert(rows::parse_replica_key(key)?, row);
        }
        Ok(())
    })?;
    catalog.scan(rows::CHUNK_PREFIX, &mut |key, row| {
        let place = ChunkRow::decode(row).ok().and_then(|row| row.place);
        let (replica, ..) = rows::parse_chunk_key(key)?;
        if let Some(row) = lost.get_mut(&replica)
            && place.is_some_and(|place| gone.contains(&place.device))
        {
            batch.push((key.to_vec(), None));
            // The deleted rows would read as holes, so the replica must not be salvaged either.
            if row.left.take().is_some() || row.lacks.is_empty() {
                row.lacks = vec![(0, u32::MAX)];
                batch.push((rows::replica_key(replica), Some(row.encode())));
            }
        }
        Ok(())
    })?;
    if batch.is_empty() { Ok(()) } else { catalog.write(batch) }
}

/// Opens a device's directory. Whether a dead disk stops the server depends on the catalog, so [`open_devices`] decides that.
fn open_disk(path: &Path) -> Result<Arc<dyn Disk>, DiskError> {
    let read_only = RealDisk::read_only(path);
    match RealDisk::open(path) {
        Err(_) if is_dead(&read_only) => Ok(Arc::new(read_only)),
        opened => Ok(Arc::new(opened?)),
    }
}

fn open_devices(
    catalog: &dyn Catalog,
    config: &StoreConfig,
    (disks, time, execution): (&[Arc<dyn Disk>], &Arc<dyn HostTime>, Execution),
    marker: &Marker,
    used: &SlotsInUse,
) -> Result<Vec<Device>, OpenError> {
    let mut names = name_devices(catalog, config)?;
    let mut gone = BTreeSet::new();
    for (&id, name) in names.iter().filter(|(id, _)| used.contains_key(id)) {
        let place = config.devices.iter().position(|device| device.name == *name);
        // A dead disk may work again, so its rows stay unless the operator lists it in `given_up`.
        let is_gone = |disk: &dyn Disk| {
            !is_there(disk).unwrap_or(true) || config.given_up.contains(name) && is_dead(disk)
        };
        if place.is_none_or(|place| is_gone(&*disks[place])) {
            gone.insert(id);
        }
    }
    let left;
    let used = if gone.is_empty() {
        used
    } else {
        let is_given_up = |id: &&u16| config.given_up.contains(&names[*id]);
        let given_up: BTreeSet<u16> = gone.iter().filter(is_given_up).copied().collect();
        if !given_up.is_empty() {
            mark_replicas_lost(catalog, &given_up)?;
        }
        write_off(catalog, &gone)?;
        left = index::survey(catalog)?.used;
        &left
    };
    for (id, name) in &names {
        let configured = config.devices.iter().any(|device| device.name == *name);
        if used.contains_key(id) && !configured {
            return Err(OpenError::DeviceMissing { device: name.clone() });
        }
    }
    // A device in `given_up` gets a new id, so that its old slot file is refused if the file reappears.
    let is_replaced = |&(id, name): &(&u16, &String)| {
        gone.contains(id) && !used.contains_key(id) && config.given_up.contains(name)
    };
    let retire = |(&id, name)| (rows::device_key(id), Some(format!("{name} (given up)").into()));
    let retired: Batch = names.iter().filter(is_replaced).map(retire).collect();
    if !retired.is_empty() {
        catalog.write(retired)?;
        names = name_devices(catalog, config)?;
    }
    let none = BTreeSet::new();
    let mut devices = Vec::with_capacity(config.devices.len());
    for (device, disk) in config.devices.iter().zip(disks) {
        let id = names.iter().find(|(_, name)| **name == device.name).map_or(0, |(id, _)| *id);
        let spec = DeviceSpec {
            name: &device.name,
            tier: device.tier,
            id,
            store: marker.store,
            capacity_bytes: device.capacity_bytes,
            limits: device.limits.into(),
            used: used.get(&id).unwrap_or(&none),
            time,
            execution,
            has_stand_in: config.devices.iter().filter(|other| other.tier >= device.tier).count()
                > 1,
        };
        // The server starts despite a dead device only if that device holds no chunks and another device works.
        let is_dispensable =
            || spec.used.is_empty() && disks.iter().any(|other| !is_dead(&**other));
        devices.push(match Device::open(&**disk, &spec) {
            Err(_) if is_dead(&**disk) && is_dispensable() => Device::dead(&spec),
            opened => opened?,
        });
    }
    devices.sort_by_key(|device| (device.tier, device.id));
    Ok(devices)
}

/// Returns device names by id, assigning ids to new devices.
fn name_devices(
    catalog: &dyn Catalog,
    config: &StoreConfig,
) -> Result<BTreeMap<u16, String>, CatalogError> {
    let mut names = BTreeMap::new();
    catalog.scan(rows::DEVICE_PREFIX, &mut |key, row| {
        names.insert(rows::parse_device_key(key)?, String::from_utf8_lossy(row).into_owned());
        Ok(())
    })?;
    let mut batch = Vec::new();
    for device in &config.devices {
        if !names.values().any(|name| *name == device.name) {
            let id = names.last_key_value().map_or(1, |(last, _)| last + 1);
            names.insert(id, device.name.clone());
            batch.push((rows::device_key(id), Some(device.name.clone().into_bytes())));
        }
    }
    if !batch.is_empty() {
        catalog.write(batch)?;
    }
    Ok(names)
}
