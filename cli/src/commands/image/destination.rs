//! The target of an export. A regular file gets its name only once it is complete and durable.

use std::{
    fs::{self, File, Permissions},
    io::{self, Seek as _, SeekFrom},
    os::{
        fd::AsFd as _,
        unix::fs::{FileTypeExt as _, OpenOptionsExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, linkat};
use tempfile::{Builder, TempPath};

use super::{descriptor_path, raw::Layout, users::find_writer};

pub(super) const STDOUT: &str = "/dev/stdout";
const PARTIAL_PREFIX: &str = "tidewater-partial-";
/// An image holds a volume's data, so only its owner may read it.
const MODE: u32 = 0o600;

pub(super) struct Destination {
    pub(super) file: File,
    /// The size of a block device.
    pub(super) capacity_bytes: Option<u64>,
    /// `None` for a pipe or a device, which is written in place.
    staging: Option<Staging>,
}

struct Staging {
    path: PathBuf,
    /// `None` if the file has no name yet, so that a crash leaves nothing.
    partial: Option<TempPath>,
    overwrites: bool,
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

impl Destination {
    pub(super) fn open(path: &Path, overwrites: bool) -> io::Result<Self> {
        if path == Path::new(STDOUT) {
            let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            if file.metadata()?.is_file() {
                // A shell has created the file. This fails if it belongs to another user, who then decides.
                drop(file.set_permissions(Permissions::from_mode(MODE)));
            }
            return Self::in_place(file);
        }
        if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let existing = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {
                return Self::staged(std::path::absolute(path)?, overwrites);
            }
            existing => existing?,
        };
        if !existing.is_file() && !existing.file_type().is_block_device() {
            return Self::in_place(File::options().write(true).open(path)?);
        }
        if !overwrites {
            let message = "it already exists; --overwrite replaces its contents";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        if existing.is_file() {
            // The writer would continue on the replaced file, and its data would be lost when it closes that file.
            if let Some(writer) = find_writer(&File::open(path)?) {
                let message =
                    format!("it is in use by {writer}; stop that user, or choose another name");
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
            return Self::staged(fs::canonicalize(path)?, true);
        }
        // `O_EXCL` fails if the device is mounted.
        Self::in_place(File::options().write(true).custom_flags(libc::O_EXCL).open(path)?)
    }

    fn in_place(mut file: File) -> io::Result<Self> {
        let mut capacity_bytes = None;
        if file.metadata()?.file_type().is_block_device() && file.stream_position()? == 0 {
            capacity_bytes = Some(file.seek(SeekFrom::End(0))?);
            file.rewind()?;
        }
        Ok(Self { file, capacity_bytes, staging: None })
    }

    fn staged(path: PathBuf, overwrites: bool) -> io::Result<Self> {
        let directory = directory_of(&path);
        let unnamed =
            File::options().write(true).mode(MODE).custom_flags(libc::O_TMPFILE).open(directory);
        let (file, partial) = match unnamed {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                let mode = Permissions::from_mode(MODE);
                let named =
                    Builder::new().prefix(PARTIAL_PREFIX).permissions(mode).tempfile_in(directory);
                let (file, partial) = named?.into_parts();
                (file, Some(partial))
            }
            unnamed => (unnamed?, None),
        };
        Ok(Self {
            file,
            capacity_bytes: None,
            staging: Some(Staging { path, partial, overwrites }),
        })
    }

    pub(super) fn is_new_file(&self) -> bool {
        self.staging.is_some()
    }

    pub(super) fn layout(&self) -> Layout {
        match (&self.staging, self.capacity_bytes) {
            (Some(_), _) => Layout::Sparse,
            (None, Some(_)) => Layout::Device,
            (None, None) => Layout::Stream,
        }
    }

    pub(super) fn finish(self) -> io::Result<()> {
        if self.is_new_file() || self.capacity_bytes.is_some() {
            self.file.sync_all()?;
        }
        let Some(Staging { path, partial, overwrites }) = self.staging else { return Ok(()) };
        let partial = if let Some(partial) = partial {
            partial
        } else {
            let from = descriptor_path(&self.file)?;
            let link = |to: &Path| Ok(linkat(CWD, &from, CWD, to, AtFlags::SYMLINK_FOLLOW)?);
            Builder::new()
                .prefix(PARTIAL_PREFIX)
                .make_in(directory_of(&path), link)?
                .into_temp_path()
        };
        if overwrites {
            partial.persist(&path)?;
        } else {
            partial.persist_noclobber(&path)?;
        }
        File::open(directory_of(&path))?.sync_all()
    }
}
