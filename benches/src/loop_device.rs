//! Block devices on files. They need root.

use std::{fs::File, path::Path, process::Command};

use anyhow::{Context as _, ensure};

/// A loop device with direct I/O, until it is dropped.
pub(crate) struct LoopDevice(String);

impl LoopDevice {
    /// Creates the sparse file `image`, and a device on it.
    pub(crate) fn create(image: &Path, bytes: u64) -> anyhow::Result<Self> {
        File::create(image)?.set_len(bytes)?;
        let mut losetup = Command::new("losetup");
        losetup.args(["--find", "--show", "--direct-io=on"]).arg(image);
        let ran = losetup.output().context("cannot run losetup")?;
        ensure!(ran.status.success(), "losetup: {}", String::from_utf8_lossy(&ran.stderr));
        Ok(Self(String::from_utf8(ran.stdout)?.trim().to_owned()))
    }

    pub(crate) fn path(&self) -> &str {
        &self.0
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        drop(Command::new("losetup").args(["--detach", &self.0]).status());
    }
}
