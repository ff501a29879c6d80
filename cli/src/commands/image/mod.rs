//! `volume import` and `volume export`.
//!
//! This process copies raw data itself. For other formats, it serves the volume to qemu-img on a private NBD socket.

mod destination;
pub(super) mod export;
mod format;
pub(super) mod import;
mod input;
mod length;
mod live;
mod live_source;
mod manifest;
mod qcow2;
mod qemu;
mod raw;
mod sharing;
mod unpack;
mod users;

use std::{
    fmt::Display,
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use crate::failure::{Code, Failure};

/// Chunks that are queued or transferred at a time.
const CONCURRENCY: usize = 16;
/// Chunks of a pipe that are buffered for each resize and check of the free space.
/// A volume cannot shrink, so it must not grow ahead of the data.
const GROWTH_CHUNKS: usize = 64;

fn file_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    let code = match error.kind() {
        io::ErrorKind::NotFound => Code::NotFound,
        io::ErrorKind::AlreadyExists | io::ErrorKind::ResourceBusy => Code::Conflict,
        _ => Code::Other,
    };
    Failure::new(code, format!("cannot {action} {}: {error}", path.display()))
}

fn unsuitable(path: &Path, problem: impl Display) -> Failure {
    Failure::new(Code::Usage, format!("{} {problem}", path.display()))
}

/// A short path without special characters, by which this process and its children can open `file`.
fn descriptor_path(file: &File) -> io::Result<PathBuf> {
    Ok(fs::canonicalize("/proc/self/fd")?.join(file.as_raw_fd().to_string()))
}
