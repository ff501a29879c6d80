//! The block device of a mount server, without a file system on it.

use std::time::Duration;

use anyhow::Context as _;
use tidewater_launcher::{Cluster, wait_until};

use crate::{
    features::tidewater,
    fio::{Device, has_exited},
};

const EXIT_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Mount<'a> {
    cluster: &'a Cluster,
    path: String,
    /// The mount server's process id.
    pub(super) server: u32,
}

impl<'a> Mount<'a> {
    pub(super) fn attach(cluster: &'a Cluster, volume: &str) -> anyhow::Result<Self> {
        let attached = tidewater(cluster, &["volume", "device", "attach", volume])?;
        let path = attached["device"].as_str().context("the attached volume has no device")?;
        let server = attached["serverPid"].as_u64().context("the device has no server")?;
        Ok(Self { cluster, path: path.to_owned(), server: server as u32 })
    }

    /// The first `bytes` of the device.
    pub(super) fn device(&self, bytes: u64) -> Device {
        Device {
            engine: vec!["--ioengine=libaio".to_owned(), format!("--filename={}", self.path)],
            variables: Vec::new(),
            bytes,
            servers: self.cluster.pids(),
            scratch: self.cluster.directory().to_path_buf(),
        }
    }

    /// Also waits for the server to exit, so that an instrumented binary has written its profile.
    pub(super) fn detach(self) -> anyhow::Result<()> {
        tidewater(self.cluster, &["volume", "device", "detach", &self.path])?;
        Ok(wait_until("the mount server to exit", EXIT_TIMEOUT, || {
            has_exited(self.server).then_some(()).ok_or_else(|| "still running".to_owned())
        })?)
    }
}

impl Drop for Mount<'_> {
    /// After a failure, the mount's processes would otherwise outlive the cluster.
    fn drop(&mut self) {
        if !has_exited(self.server) {
            drop(tidewater(self.cluster, &["volume", "device", "detach", "--force", &self.path]));
        }
    }
}
