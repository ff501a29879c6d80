//! Freezes a mounted file system for a snapshot, and always thaws it again.
//!
//! A helper process holds the freeze. It thaws when its caller says so or dies, and after [`FROZEN_MAX`] at the
//! latest. If the helper itself is killed, the mount's server thaws.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::{
    control::Mount,
    error::{Context as _, Error, Result},
    helper::{self, Task},
    registry::{Entry, file},
    sys::{ioctl, outlive_caller},
};

// From linux/fs.h.
const FIFREEZE: u32 = 0xc004_5877;
const FITHAW: u32 = 0xc004_5878;
const FROZEN_MAX: Duration = Duration::from_secs(30);

/// A frozen file system. Dropping it thaws the file system in the background.
#[derive(Debug)]
pub struct Frozen(Child);

impl Mount {
    /// Writes out the file system's cache, and blocks its writers for at most 30 seconds. `helper` is as in
    /// [`Options::new`](crate::Options::new).
    pub fn freeze(&self, helper: fn() -> Command) -> Result<Frozen> {
        let mut command = Task::Freeze(self.entry.clone()).command(helper);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("start the mount helper")?;
        if child.stdout.as_mut().is_some_and(|frozen| frozen.read_exact(&mut [0]).is_ok()) {
            return Ok(Frozen(child));
        }
        helper::check(&child.wait_with_output()?)?;
        Err(Error::Helper("the mount helper exited without freezing".to_owned()))
    }
}

impl Frozen {
    /// Thaws the file system.
    ///
    /// # Errors
    ///
    /// Fails if it did not stay frozen until now.
    pub fn thaw(self) -> Result<()> {
        helper::check(&self.0.wait_with_output()?)
    }
}

/// Returns the locked marker file, and the root of the file system.
fn open(entry: &Entry) -> Result<(File, File)> {
    let target = entry.record()?.target;
    let directory = target.usage.directory.unwrap_or_default();
    let marker = entry.open(file::FROZEN)?;
    if marker.try_lock().is_err() {
        let reason = format!("another command has frozen {}", directory.display());
        return Err(Error::with_hint(reason, "try again when that command has finished"));
    }
    Ok((marker, target.source.open_mounted(&directory)?))
}

/// The work of [`Task::Freeze`].
pub(crate) fn hold(entry: &Entry) -> Result<()> {
    outlive_caller();
    let (marker, root) = open(entry)?;
    marker.set_len(1)?;
    let held = ioctl(&root, FIFREEZE, 0).context("freeze the file system").and_then(|_| {
        let in_time = await_caller();
        ioctl(&root, FITHAW, 0).context("thaw the file system")?;
        let limit = FROZEN_MAX.as_secs();
        in_time.then_some(()).ok_or(Error::Helper(format!("the freeze ended after {limit} s")))
    });
    marker.set_len(0)?;
    held
}

/// Reports the freeze, and returns whether the caller closed the standard input in time.
fn await_caller() -> bool {
    let input = io::stdin();
    let mut output = io::stdout();
    let limit = Timespec { tv_sec: FROZEN_MAX.as_secs().cast_signed(), tv_nsec: 0 };
    output.write_all(b"\n").and_then(|()| output.flush()).is_ok()
        && rustix::event::poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&limit)) == Ok(1)
}

/// The work of [`Task::Thaw`]. It fails while the helper that froze the file system lives.
pub(crate) fn thaw_abandoned(entry: &Entry) -> Result<()> {
    let (marker, root) = open(entry)?;
    if marker.metadata()?.len() > 0 {
        // This fails if the helper was killed just before it froze.
        drop(ioctl(&root, FITHAW, 0));
    }
    Ok(marker.set_len(0)?)
}
