//! Opens the file, device or pipe that an import reads, and keeps QEMU from writing to it meanwhile.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read, Seek as _, SeekFrom},
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::Path,
    time::SystemTime,
};

use super::{
    file_failure,
    format::{HEAD_BYTES, TAIL_BYTES},
    unsuitable,
    users::find_writer,
};
use crate::failure::Failure;

pub(super) const STDIN: &str = "/dev/stdin";

/// The bytes of an image that follow its head.
pub(super) enum Source {
    /// A regular file, or a block device. The image starts at its offset 0.
    File {
        file: File,
        is_regular: bool,
        size_bytes: u64,
        allocated_bytes: u64,
    },
    Stream(Box<dyn Read + Send>),
}

pub(super) struct Input {
    pub(super) head: Vec<u8>,
    /// The last bytes of a regular file.
    pub(super) tail: Vec<u8>,
    pub(super) source: Source,
}

/// Keeps QEMU from writing to an image, and detects other writers, such as a download that is still running.
pub(super) struct Guard {
    file: File,
    version: Option<(u64, SystemTime)>,
}

/// The length and the modification time of a regular file.
fn version_of(file: &File) -> io::Result<Option<(u64, SystemTime)>> {
    let metadata = file.metadata()?;
    Ok(metadata.is_file().then_some((metadata.len(), metadata.modified()?)))
}

impl Guard {
    pub(super) fn check_unchanged(&self, path: &Path) -> Result<(), Failure> {
        let version = version_of(&self.file).map_err(|error| file_failure("read", path, &error))?;
        if version == self.version {
            return Ok(());
        }
        Err(unsuitable(path, "has changed during the import")
            .hint("wait until its writer has finished, and import it again"))
    }
}

impl Input {
    /// Fails if the image is in use.
    pub(super) fn open(path: &Path) -> Result<(Self, Guard), Failure> {
        let unreadable = |error| file_failure("read", path, &error);
        let in_use = |user: &str| {
            unsuitable(path, format!("is in use by {user}"))
                .hint("a copy would be inconsistent; stop its user, or import a snapshot of it")
        };
        // Linux refuses to open a block device exclusively while it is mounted.
        let is_device = path.metadata().is_ok_and(|found| found.file_type().is_block_device());
        let flags = if is_device { libc::O_EXCL } else { 0 };
        let open = || File::options().read(true).custom_flags(flags).open(path);
        let file = if path != Path::new(STDIN) {
            open()
        } else if is_device
            && open().is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
        {
            Err(io::ErrorKind::ResourceBusy.into())
        } else {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        };
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => in_use("a mount or another device"),
            _ => unreadable(error),
        })?;
        if file.is_terminal() {
            return Err(unreadable(io::Error::other("it is a terminal")));
        }
        let version = version_of(&file).map_err(unreadable)?;
        let guard = Guard { file: file.try_clone().map_err(unreadable)?, version };
        let input = Self::of_file(file).map_err(unreadable)?;
        if matches!(input.source, Source::File { .. })
            && let Some(writer) = find_writer(&guard.file)
        {
            return Err(in_use(&writer));
        }
        Ok((input, guard))
    }

    pub(super) fn of_file(mut file: File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let is_regular = metadata.is_file();
        if !(is_regular || metadata.file_type().is_block_device()) || file.stream_position()? != 0 {
            return Self::of_stream(Box::new(file));
        }
        let size_bytes = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        let mut head = Vec::new();
        let mut tail = Vec::new();
        (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
        if let Some(offset) = size_bytes.checked_sub(TAIL_BYTES).filter(|_| is_regular) {
            tail.resize(TAIL_BYTES as usize, 0);
            file.read_exact_at(&mut tail, offset)?;
        }
        let allocated_bytes =
            if is_regular { size_bytes.min(metadata.blocks() * 512) } else { size_bytes };
        Ok(Self {
            head,
            tail,
            source: Source::File { file, is_regular, size_bytes, allocated_bytes },
        })
    }

    pub(super) fn of_stream(mut reader: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut head = Vec::new();
        reader.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        Ok(Self { head, tail: Vec::new(), source: Source::Stream(reader) })
    }

    /// Returns a reader of the entire image.
    pub(super) fn into_reader(self) -> impl Read + Send {
        let rest: Box<dyn Read + Send> = match self.source {
            Source::File { file, .. } => Box::new(file),
            Source::Stream(reader) => reader,
        };
        io::Cursor::new(self.head).chain(rest)
    }

    /// The image's length, unless it is a stream.
    pub(super) fn size_bytes(&self) -> Option<u64> {
        match self.source {
            Source::File { size_bytes, .. } => Some(size_bytes),
            Source::Stream(_) => None,
        }
    }

    /// The space that the image takes on its disk, or 0 for a stream.
    pub(super) fn allocated_bytes(&self) -> u64 {
        match self.source {
            Source::File { allocated_bytes, .. } => allocated_bytes,
            Source::Stream(_) => 0,
        }
    }

    pub(super) fn is_device(&self) -> bool {
        matches!(self.source, Source::File { is_regular: false, .. })
    }
}
