//! A store that the user has started, known only by its fio options and process ids.

use std::path::Path;

use anyhow::{Context as _, ensure};
use tidewater_launcher::ScratchDir;

use super::Options;
use crate::fio::Device;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PeerArgs {
    /// The fio options that reach the volume of a running store, for `--only peer`. The benchmark overwrites the
    /// volume, which must be as large as --prefill
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true, requires = "peer_pids")]
    peer_fio: Option<String>,
    /// The process ids of that store's servers, separated by commas
    #[arg(long, value_name = "PIDS", value_delimiter = ',', requires = "peer_fio")]
    peer_pids: Vec<u32>,
}

impl PeerArgs {
    /// Checks the flags before any server starts. `is_wanted` says whether `--only` names the peer.
    pub(crate) fn check(&self, is_wanted: bool) -> anyhow::Result<()> {
        ensure!(is_wanted == self.peer_fio.is_some(), "--only peer and --peer-fio need each other");
        ensure!(
            !is_wanted || self.engine().any(|option| option.contains("-ioengine")),
            "--peer-fio must name an engine, as in \"--ioengine=io_uring --filename=/dev/nbd0\""
        );
        for pid in &self.peer_pids {
            let exists = Path::new(&format!("/proc/{pid}")).exists();
            ensure!(exists, "--peer-pids names process {pid}, which is not running");
        }
        Ok(())
    }

    fn engine(&self) -> impl Iterator<Item = &str> {
        self.peer_fio.iter().flat_map(|options| options.split_whitespace())
    }

    /// Fills the peer's volume, unless it is a clone and inherits its data. The device keeps its results in `scratch`.
    pub(super) fn prepare(
        &self,
        options: &Options,
        scratch: &ScratchDir,
        is_clone: bool,
    ) -> anyhow::Result<Device> {
        let device = Device {
            engine: self.engine().map(str::to_owned).collect(),
            variables: Vec::new(),
            bytes: options.prefill_bytes,
            servers: self.peer_pids.clone(),
            scratch: scratch.path().to_path_buf(),
        };
        if !is_clone {
            device.fill().context("cannot fill the peer's volume; check --peer-fio")?;
        }
        Ok(device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_used_only_if_it_is_selected_and_complete() {
        let check = |fio: Option<&str>, pid, is_wanted| {
            let args = PeerArgs { peer_fio: fio.map(str::to_owned), peer_pids: vec![pid] };
            args.check(is_wanted).map_err(|error| error.to_string())
        };
        let fio = Some(" -ioengine=null  --thread");
        let pid = std::process::id();
        assert_eq!(check(fio, pid, true), Ok(()));
        for (result, reason) in [
            (check(fio, pid, false), "--only peer"),
            (check(None, pid, true), "--peer-fio"),
            (check(Some("/dev/nbd0"), pid, true), "an engine"),
            (check(fio, u32::MAX, true), "not running"),
        ] {
            assert!(result.expect_err(reason).contains(reason), "{reason}");
        }
    }
}
