//! The directory of `tidewater up`: one ordinary configuration file, log and data directory per process.
//!
//! Existing files are kept, so the operator can edit them. Paths in them are relative to the directory.

use std::{
    fs::{self, File, TryLockError},
    io,
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tidewater_base::{
    config::{
        self, ChunkserverFile, DeviceFile, GatewayFile, JournalFile, MetaFile, check_plaintext,
        required,
    },
    failure::{Code, Failure},
    file_system::{check_free_space, check_on_disk},
};
use tidewater_proto::{
    atomic_file,
    units::{ByteSize, counted},
};

use super::{
    Options,
    names::{self, config_path, name},
};
use crate::Daemon;

const DEFAULT_META: ([u8; 4], u16) = ([127, 0, 0, 1], 7400);
const DEFAULT_NBD: ([u8; 4], u16) = ([127, 0, 0, 1], 10_809);
const DEFAULT_SERVERS: usize = 3;
const SERVERS_MAX: usize = 15;
const PORTS_PER_SERVER: usize = 10;
/// Smaller than a chunkserver's default, because each server fills its journal before it first serves.
const JOURNAL_BYTES: u64 = 128 << 20;
/// The space that an empty server takes: its journal, and the files that RocksDB preallocates.
const EMPTY_SERVER_BYTES: u64 = 256 << 20;
const CAPACITY_MIN: u64 = 256 << 20;
const LOCK_FILE: &str = "up.lock";

/// A locked directory whose configuration files all exist.
pub struct Layout {
    /// Absolute path of the directory.
    pub directory: PathBuf,
    /// Address of the meta node.
    pub meta: SocketAddr,
    /// Address for NBD clients.
    pub nbd: SocketAddr,
    /// Each chunkserver with its control address, oldest first.
    pub(super) chunkservers: Vec<(Daemon, SocketAddr)>,
    _lock: File,
}

impl Layout {
    /// Locks the directory, makes it the working directory and writes any missing configuration.
    pub fn prepare(args: &Options) -> Result<Self, Failure> {
        if args.listen.is_some_and(|a| a.ip().is_unspecified() || a.port() == 0) {
            return Err(Failure::new(Code::Usage, "--listen needs a specific address and port")
                .hint("other servers and clients connect to this address"));
        }
        check_on_disk(&args.dir)?;
        let unusable = |error| failed(&args.dir, &error);
        fs::create_dir_all(&args.dir).map_err(unusable)?;
        let directory = args.dir.canonicalize().map_err(unusable)?;
        std::env::set_current_dir(&directory).map_err(unusable)?;
        let lock = lock(&directory)?;
        let meta = meta(args)?;
        let chunkservers = chunkservers(args, meta)?;
        let nbd = gateway(args, meta)?;
        // Otherwise the readiness probes could mistake another cluster for this one.
        check_free(meta, "--listen")?;
        check_free(nbd, "--nbd-listen")?;
        Ok(Self { directory, meta, nbd, chunkservers, _lock: lock })
    }
}

fn check_free(address: SocketAddr, flag: &str) -> Result<(), Failure> {
    std::net::TcpListener::bind(address).map(drop).map_err(|error| {
        Failure::new(Code::Usage, format!("cannot listen on {address}: {error}")).hint(format!(
            "stop the program that uses this port; a new cluster can choose another with {flag}"
        ))
    })
}

pub(super) fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Code::Usage, format!("cannot use {}: {error}", path.display()))
        .hint("choose a writable directory on a disk")
}

fn lock(directory: &Path) -> Result<File, Failure> {
    let path = directory.join(LOCK_FILE);
    let shown = directory.display();
    if !path.exists() && !config_path(Daemon::Meta(0)).exists() {
        let mut entries = fs::read_dir(directory).map_err(|e| failed(directory, &e))?.flatten();
        let is_foreign = |name: &str| name != "lost+found" && !name.starts_with('.');
        if entries.any(|entry| is_foreign(&entry.file_name().to_string_lossy())) {
            return Err(Failure::new(Code::Usage, format!("{shown} contains other files"))
                .hint("give a new or empty directory, or one that `tidewater up` created"));
        }
    }
    let file = File::options().create(true).append(true).open(&path);
    let file = file.map_err(|error| failed(&path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Failure::new(Code::Conflict, format!("a cluster is already running in {shown}")))
        }
        Err(TryLockError::Error(error)) => Err(failed(&path, &error)),
    }
}

fn meta(args: &Options) -> Result<SocketAddr, Failure> {
    let daemon = Daemon::Meta(0);
    if !config_path(daemon).exists() {
        let listen = args.listen.unwrap_or_else(|| DEFAULT_META.into());
        server_address(listen, SERVERS_MAX - 1, 1)?;
        // Check the address before saving it, because it cannot be changed later.
        check_plaintext(&[listen])?;
        check_free(listen, "--listen")?;
        let file = MetaFile {
            id: Some(1),
            data_dir: Some(name(daemon).into()),
            listen: Some(listen),
            ..MetaFile::default()
        };
        write(daemon, &file)?;
    }
    let saved = required(config::read::<MetaFile>(&config_path(daemon))?.listen, "listen")?;
    if args.listen.is_some_and(|listen| listen != saved) {
        return Err(Failure::new(Code::Usage, format!("this cluster was created at {saved}"))
            .hint("omit --listen; the address is part of the cluster's membership"));
    }
    Ok(saved)
}

fn server_address(meta: SocketAddr, slot: usize, offset: usize) -> Result<SocketAddr, Failure> {
    let port = usize::from(meta.port()) + PORTS_PER_SERVER * (slot + 1) + offset;
    let too_high =
        |_| Failure::new(Code::Usage, format!("{meta} leaves no ports for chunkservers"));
    Ok(SocketAddr::new(meta.ip(), u16::try_from(port).map_err(too_high)?))
}

fn chunkservers(args: &Options, meta: SocketAddr) -> Result<Vec<(Daemon, SocketAddr)>, Failure> {
    let existing = names::chunkserver_indexes().map_err(|error| failed(&args.dir, &error))?;
    let next = existing.last().map_or(0, |last| last + 1);
    let default = if existing.is_empty() { DEFAULT_SERVERS } else { existing.len() };
    let Some(added) = args.servers.map_or(default, usize::from).checked_sub(existing.len()) else {
        let message = format!("this cluster has {}", counted(existing.len(), "chunkserver"));
        return Err(Failure::new(Code::Usage, message).hint(
            "to shrink it, drain and remove a server, then delete its configuration file and directory",
        ));
    };
    let mut servers = Vec::new();
    let mut promised = 0_u64;
    for index in existing {
        let daemon = Daemon::Chunkserver(index);
        names::finish_rename(daemon)?;
        let file = config::read::<ChunkserverFile>(&config_path(daemon))?;
        let capacity: u64 = file.device.iter().filter_map(|d| d.capacity).map(|size| size.0).sum();
        promised += capacity.saturating_sub(allocated_bytes(Path::new(&name(daemon))));
        servers.push((daemon, required(file.listen, "listen")?));
    }
    if added == 0 {
        return Ok(servers);
    }
    // A new cluster also starts its meta node.
    let starting = added + usize::from(servers.is_empty());
    let purpose = format!("starting {}", counted(added, "new chunkserver"));
    let directory = std::env::current_dir().map_err(|error| failed(&args.dir, &error))?;
    check_free_space(&directory, starting as u64 * EMPTY_SERVER_BYTES, &purpose)?;
    let capacity = capacity(args, promised, added as u64)?;
    let is_free = |&slot: &usize| {
        !server_address(meta, slot, 0).is_ok_and(|address| servers.iter().any(|s| s.1 == address))
    };
    let slots: Vec<_> = (0..SERVERS_MAX).filter(is_free).take(added).collect();
    for (index, slot) in (next..).zip(slots) {
        let daemon = Daemon::Chunkserver(index);
        let listen = server_address(meta, slot, 0)?;
        let device =
            DeviceFile { path: "d0".into(), capacity: Some(capacity), ..Default::default() };
        let file = ChunkserverFile {
            data_dir: Some(name(daemon).into()),
            meta: vec![meta.to_string()],
            listen: Some(listen),
            shard_listen: vec![server_address(meta, slot, 1)?],
            journal: JournalFile { size: Some(ByteSize(JOURNAL_BYTES)) },
            device: vec![device],
            ..ChunkserverFile::default()
        };
        write(daemon, &file)?;
        servers.push((daemon, listen));
    }
    Ok(servers)
}

/// Capacity of each new server. The servers share one file system, and all refuse new data if that fills up, so
/// the default divides the space that is not `promised` to other servers and leaves one share unused.
fn capacity(args: &Options, promised: u64, added: u64) -> Result<ByteSize, Failure> {
    let found = rustix::fs::statvfs(".").map_err(|error| failed(&args.dir, &error.into()))?;
    let free = (found.f_bavail * found.f_frsize).saturating_sub(promised + added * JOURNAL_BYTES);
    let capacity = args.capacity.unwrap_or(ByteSize((free / (added + 1)) >> 20 << 20));
    if capacity.0 < CAPACITY_MIN {
        let least = ByteSize(CAPACITY_MIN);
        let message = format!("a new chunkserver needs at least {least}, but would get {capacity}");
        return Err(Failure::new(Code::Usage, message).hint("free disk space, or set --capacity"));
    }
    Ok(capacity)
}

fn allocated_bytes(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

fn gateway(args: &Options, meta: SocketAddr) -> Result<SocketAddr, Failure> {
    let daemon = Daemon::Gateway(0);
    let path = config_path(Daemon::Gateway(0));
    let mut file = if path.exists() {
        config::read(&path)?
    } else {
        GatewayFile { meta: vec![meta.to_string()], export_all: true, ..GatewayFile::default() }
    };
    let listen = args.nbd_listen.or(file.listen).unwrap_or_else(|| DEFAULT_NBD.into());
    if file.listen.replace(listen) != Some(listen) {
        if !file.allow_plaintext && file.tls.is_unset() {
            check_plaintext(&[listen])?;
        }
        write(daemon, &file)?;
    }
    Ok(listen)
}

/// Replaces a configuration file atomically and durably.
pub(super) fn write<T: serde::Serialize>(daemon: Daemon, value: &T) -> Result<(), Failure> {
    let path = config_path(daemon);
    let text = toml::to_string(value).map_err(anyhow::Error::from)?;
    atomic_file::replace(&path, text, atomic_file::Options { mode: 0o600, ..Default::default() })
        .map_err(|error| failed(&path, &error))
}
