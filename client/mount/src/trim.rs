//! Returns the free space of a mounted file system to the cluster.

use std::{path::Path, time::Duration};

use tidewater_proto::geometry::CHUNK_BYTES;

use crate::{
    control::{Mount, ServerState},
    error::{Context as _, Result},
    helper::Task,
    registry::file,
    sys::ioctl,
    target::Target,
};

// From linux/fs.h.
const FITRIM: u32 = 0xc018_5879;
/// The bytes trimmed per call. The file system is closed between calls, so that an unmount waits for at most one call.
const RANGE_BYTES: u64 = 16 << 30;

impl Mount {
    /// Discards the free space of the file system, which is mounted or bound at `path`. Does nothing within `interval`
    /// of the last attempt, or if the mount is read-only or has the option `nodiscard`.
    pub fn trim_if_due(&self, path: &Path, interval: Duration) -> Result<()> {
        let usage = &self.record.target.usage;
        let mut options = usage.options.iter().flat_map(|options| options.split(','));
        let is_exempt = usage.kind.is_none() || self.read_only || options.any(|o| o == "nodiscard");
        let last = self.entry.path(file::TRIMMED).metadata().and_then(|found| found.modified());
        let is_recent = last.is_ok_and(|last| last.elapsed().is_ok_and(|age| age < interval));
        if is_exempt || is_recent || self.state != ServerState::Serving {
            return Ok(());
        }
        let target = self.record.target.clone();
        let bytes = self.device_bytes().unwrap_or(0);
        let trimmed = Task::Trim { target, path: path.to_path_buf(), bytes }.output();
        drop(self.entry.write(file::TRIMMED, ""));
        trimmed.map(drop)
    }
}

/// The work of [`Task::Trim`].
pub(crate) fn run(target: &Target, path: &Path, bytes: u64) -> Result<()> {
    for start in (0..bytes).step_by(RANGE_BYTES as usize) {
        let root = target.source.open_mounted(path)?;
        // `struct fstrim_range`. The minimum length is one chunk, because discarding a smaller extent cannot free a chunk.
        let mut range = [start, RANGE_BYTES, CHUNK_BYTES];
        match ioctl(&root, FITRIM, (&raw mut range).expose_provenance()) {
            // The file system is smaller than its device.
            Err(error) if start > 0 && error.raw_os_error() == Some(libc::EINVAL) => break,
            trimmed => trimmed.context("trim the file system")?,
        };
    }
    Ok(())
}
