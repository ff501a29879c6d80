//! The host's record of its mounts and devices: a directory for each under `/run`.
//!
//! A server or keeper of a later release continues from these files, so they only ever gain fields. See
//! docs/internals/mounts.md.

use std::{
    fs::{self, DirBuilder, File},
    io,
    num::NonZeroUsize,
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use tidewater_proto::atomic_file::{self, Options, Temporary};

use crate::{link, request::Holder, target::Target};

const ROOT: &str = "/run/tidewater-mounts";
const TEXT_BYTES_MAX: usize = 1024;

/// The files of an entry, besides the lock of each [`Role`].
pub(crate) mod file {
    pub(super) const RECORD: &str = "record.json";
    /// The path of the binary from which processes are restarted.
    pub(crate) const BINARY: &str = "binary";
    /// The state of [`Open::resumable`](tidewater_client::Open::resumable).
    pub(crate) const ATTACHMENT: &str = "attachment";
    /// The id of the attachment, which changes with each new server.
    pub(crate) const SESSION: &str = "session";
    /// Changes whenever the idle time of a raw device starts again. An idle detach holds its lock.
    pub(crate) const RENEWED: &str = "renewed";
    pub(crate) const OVERLAY: &str = "overlay";
    /// An encrypted volume's master key or a backup's ticket, or a link to it. Always in memory.
    pub(crate) const KEY: &str = "key";
    /// The size to which the device and its file system have grown.
    pub(crate) const GROWN: &str = "grown";
    /// Why the last attempt to grow has failed, or blank.
    pub(crate) const NOT_GROWN: &str = "not-grown";
    /// Why the mount's I/O fails, or blank.
    pub(crate) const LOST: &str = "lost";
    /// Why the mount's I/O waits, or blank.
    pub(crate) const STALLED: &str = "stalled";
    /// Why a write has failed, or blank. The kernel may have reported that to nobody.
    pub(crate) const WRITE_FAILED: &str = "write-failed";
    /// The error number of that write.
    pub(crate) const WRITE_ERRNO: &str = "write-errno";
    /// Its modification time is that of the last trim.
    pub(crate) const TRIMMED: &str = "trimmed";
    /// Exists once every write is durable, and only the detach is left.
    pub(crate) const FLUSHED: &str = "flushed";
    /// Exists once the processes must no longer restart each other.
    pub(crate) const STOPPED: &str = "stopped";
    /// `CLOSED`, or why the volume was not closed. Its readers open it before the entry is removed.
    pub(crate) const RESULT: &str = "result";
    /// Locked by the helper that freezes the file system, and not empty while it may be frozen.
    pub(crate) const FROZEN: &str = "frozen";
}

/// The first argument of the [helper](crate::run_helper) that replaces a dead server.
pub const SERVER_ROLE: &str = "__serve";

pub(crate) const CLOSED: &str = "closed";

/// Everything that a new server needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "stored, so it only gains fields")]
pub(crate) struct Record {
    /// The volume's name when it was attached.
    pub(crate) volume: String,
    pub(crate) volume_id: u64,
    pub(crate) cluster: String,
    pub(crate) endpoints: Vec<String>,
    pub(crate) tls_directory: Option<PathBuf>,
    pub(crate) instance: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) holder: Option<Holder>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) threads: Option<NonZeroUsize>,
    #[serde(default)]
    pub(crate) is_movable: bool,
    #[serde(default)]
    pub(crate) waits_for_space: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) link: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) detach_idle: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keep_while_locked: Option<PathBuf>,
    pub(crate) target: Target,
    /// Whether the kernel lets a new server continue.
    pub(crate) can_hand_over: bool,
    /// A backup has no cluster and no attachment.
    #[serde(default)]
    pub(crate) is_backup: bool,
}

/// The stored form of a [`Record`].
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Stored<R> {
    Plain(R),
    /// Earlier releases cannot parse this form. They would ignore a new field, and then apply a partition's writes to
    /// the start of its volume.
    Nested {
        version_2: R,
    },
    /// Likewise for a logical volume, in whose place release 0.4.0 would serve the entire volume.
    Logical {
        version_3: R,
    },
}

/// One of the two processes of a mount. Each holds the lock on its file, and writes its process id there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Server,
    Keeper,
}

impl Role {
    pub(crate) const BOTH: [Self; 2] = [Self::Server, Self::Keeper];

    /// The first argument of a process with this role. The second is the entry's directory.
    pub(crate) fn argument(self) -> &'static str {
        match self {
            Self::Server => SERVER_ROLE,
            Self::Keeper => "__keep",
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Keeper => "keeper",
        }
    }
}

/// The process that holds a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    /// `None` if the process is in another PID namespace, or has only just started.
    pub(crate) pid: Option<Pid>,
    /// Whether it has finished starting.
    pub(crate) is_ready: bool,
}

fn pid_namespace() -> String {
    fs::read_link("/proc/self/ns/pid").unwrap_or_default().display().to_string()
}

/// The directory of one mount or device. Its path is never used again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry(PathBuf);

impl Entry {
    pub(crate) fn at(directory: &Path) -> Self {
        Self(directory.to_path_buf())
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.0
    }

    /// Creates an entry for `identity` and returns it with the server's lock. Returns `None` if a running
    /// entry has that identity.
    pub(crate) fn claim(identity: &str) -> io::Result<Option<(Self, File)>> {
        let root = Path::new(ROOT);
        let _root = lock_root(root)?;
        let prefix = root.join(&blake3::hash(identity.as_bytes()).to_hex()[..24]);
        let has_identity = |entry: &Self| entry.0.with_extension("") == prefix;
        if current(root)?.iter().any(|entry| has_identity(entry) && entry.is_running()) {
            return Ok(None);
        }
        Self::create(&prefix).map(Some)
    }

    /// Creates an entry that excludes no other, and returns it with the server's lock.
    pub(crate) fn create_unclaimed() -> io::Result<(Self, File)> {
        Self::create_in(Path::new(ROOT))
    }

    /// Creates an entry in the directory of a shared server, and returns it with the server's lock.
    pub(crate) fn create_in(root: &Path) -> io::Result<(Self, File)> {
        let _root = lock_root(root)?;
        Self::create(&root.join("mount"))
    }

    fn create(prefix: &Path) -> io::Result<(Self, File)> {
        let entry = Self(prefix.with_extension(format!("{:016x}", rand::random::<u64>())));
        fs::create_dir(&entry.0)?;
        let lock = entry.open(Role::Server.name())?;
        lock.lock()?;
        // A full `/run` must not keep a later server from starting or from reporting its result.
        let texts = [file::RESULT, file::LOST, file::WRITE_FAILED, file::SESSION, file::RENEWED];
        for name in Role::BOTH.map(Role::name).into_iter().chain(texts) {
            entry.overwrite(name, "")?;
        }
        Ok((entry, lock))
    }

    /// The entries that have finished starting.
    pub(crate) fn all() -> io::Result<Vec<(Self, Record)>> {
        Self::all_in(Path::new(ROOT))
    }

    pub(crate) fn all_in(root: &Path) -> io::Result<Vec<(Self, Record)>> {
        let _root = lock_root(root)?;
        let with_record = |entry: Self| entry.record().ok().map(|record| (entry, record));
        Ok(current(root)?.into_iter().filter_map(with_record).collect())
    }

    /// The last component of the directory.
    pub(crate) fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().display().to_string()
    }

    /// The name of the step that writes the entry's files, for an error.
    pub(crate) fn recording(&self) -> String {
        format!("record the mount in {}", self.0.display())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Opens a file, and creates it if necessary. Fails once the entry is removed.
    pub(crate) fn open(&self, name: &str) -> io::Result<File> {
        File::options().read(true).write(true).create(true).truncate(false).open(self.path(name))
    }

    pub(crate) fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    /// Why the mount is lost, if it is.
    pub(crate) fn lost(&self) -> Option<String> {
        self.text(file::LOST)
    }

    /// What [`Self::overwrite`] has written, unless that is blank.
    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.read(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// Replaces a file atomically.
    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> io::Result<()> {
        let options = Options { temporary: Temporary::Random, sync: false, ..Options::default() };
        atomic_file::replace(&self.path(name), contents, options)
    }

    pub(crate) fn record(&self) -> io::Result<Record> {
        match serde_json::from_slice(&fs::read(self.path(file::RECORD))?)? {
            Stored::Plain(record)
            | Stored::Nested { version_2: record }
            | Stored::Logical { version_3: record } => Ok(record),
        }
    }

    pub(crate) fn set_record(&self, record: &Record) -> io::Result<()> {
        let stored = if record.target.usage.logical_volume.is_some() {
            Stored::Logical { version_3: record }
        } else if record.is_backup || record.target.usage.partition.is_some() {
            Stored::Nested { version_2: record }
        } else {
            Stored::Plain(record)
        };
        self.write(file::RECORD, serde_json::to_vec(&stored)?)
    }

    /// Records this process as the holder of `role`.
    pub(crate) fn announce(&self, role: Role, is_ready: bool) -> io::Result<()> {
        let line = format!("{} {} {}", std::process::id(), pid_namespace(), u8::from(is_ready));
        self.overwrite(role.name(), &line)
    }

    /// Writes a short text in place, padded with spaces. Only the first call needs free space.
    pub(crate) fn overwrite(&self, name: &str, text: &str) -> io::Result<()> {
        let text = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
        let padded = [text.as_bytes(), &[b' '; TEXT_BYTES_MAX][text.len()..]].concat();
        self.open(name)?.write_all_at(&padded, 0)
    }

    /// The file of `role`, if a process holds its lock.
    fn held(&self, role: Role) -> Option<File> {
        File::open(self.path(role.name())).ok().filter(|lock| lock.try_lock_shared().is_err())
    }

    pub(crate) fn process(&self, role: Role) -> Option<Process> {
        let line = io::read_to_string(self.held(role)?).unwrap_or_default();
        let words: Vec<_> = line.split_whitespace().collect();
        let pid = match words[..] {
            [pid, namespace, _] if namespace == pid_namespace() => pid.parse().ok(),
            _ => None,
        };
        Some(Process { pid: pid.and_then(Pid::from_raw), is_ready: words.get(2) == Some(&"1") })
    }

    pub(crate) fn is_running(&self) -> bool {
        Role::BOTH.into_iter().any(|role| self.held(role).is_some())
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.path(file::STOPPED).exists() || !self.path(file::RECORD).exists()
    }

    pub(crate) fn remove(&self) {
        if let Ok(record) = self.record() {
            drop(link::withdraw(&record.target.source));
        }
        // Without the record, no process is restarted.
        drop(fs::remove_file(self.path(file::RECORD)));
        drop(fs::read_link(self.path(file::KEY)).and_then(fs::remove_file));
        drop(fs::remove_dir_all(&self.0));
    }
}

fn lock_root(root: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    let root = File::open(root)?;
    root.lock().map(|()| root)
}

/// Lists the entries, and removes those that have neither a process nor a device. The root must be locked.
fn current(root: &Path) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<_> =
        fs::read_dir(root)?.flatten().map(|found| Entry(found.path())).collect();
    entries.retain(|entry| {
        let source = entry.record().ok().map(|record| record.target.source);
        let has_device = || source.as_ref().is_some_and(|source| source.device().is_some());
        // If another tool has released the device, remove its link: the caller's new device could get the same number.
        if let Some(source) = &source
            && link::is_published(source)
            && !has_device()
        {
            drop(link::withdraw(source));
        }
        let is_current = entry.is_running() || has_device();
        if !is_current {
            entry.remove();
        }
        is_current
    });
    Ok(entries)
}
