//! The volume and snapshot operations of each store under test.

use std::{path::Path, process::Command, thread, time::Duration};

use anyhow::{Context as _, ensure};
use tidewater_launcher::{Cluster, Daemon, ExportSpec};

use crate::{compare::Ceph, features::tidewater, fio::Device, health::check_redundancy};

pub(super) const TIDEWATER: &str = "Tidewater";
/// A chunkserver counts a volume as a user of its device for up to 5 s after the last request.
const CONTENTION_WAIT: Duration = Duration::from_secs(6);

pub(super) enum Store<'a> {
    Tidewater(Box<Cluster>),
    Ceph(Box<Ceph>),
    Peer(Peer<'a>),
}

/// A running store that a program manages.
pub(super) struct Peer<'a> {
    program: &'a Path,
    scratch: &'a Path,
    pids: Vec<u32>,
}

impl<'a> Store<'a> {
    pub(super) fn peer(program: &'a Path, scratch: &'a Path) -> Self {
        // Older peer programs lack `pids`, so an error or other output only omits their costs.
        let pids = call(program, &["pids"]).ok().and_then(|output| parse_pids(&output));
        if pids.is_none() {
            eprintln!(
                "warning: --peer printed no process ids for `pids`, so its costs are omitted"
            );
        }
        Self::Peer(Peer { program, scratch, pids: pids.unwrap_or_default() })
    }

    /// The servers' process ids. Empty for a peer that does not report them.
    pub(super) fn pids(&self) -> Vec<u32> {
        match self {
            Self::Tidewater(cluster) => cluster.pids(),
            Self::Ceph(ceph) => ceph.pids(),
            Self::Peer(peer) => peer.pids.clone(),
        }
    }

    /// Applies the changes that Tidewater would otherwise keep in its journal until later writes displace them.
    pub(super) fn destage(&self) -> anyhow::Result<()> {
        if let Self::Tidewater(cluster) = self {
            cluster.destage()?;
        }
        Ok(())
    }

    /// Waits until the volumes of earlier steps no longer share the devices, which would limit direct reads.
    pub(super) fn await_no_contention(&self) {
        if let Self::Tidewater(_) = self {
            thread::sleep(CONTENTION_WAIT);
        }
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Tidewater(_) => TIDEWATER,
            Self::Ceph(_) => "Ceph",
            Self::Peer(_) => "peer",
        }
    }

    /// Runs one of the commands that the help of `--peer` lists.
    pub(super) fn manage(&self, words: &[&str]) -> anyhow::Result<()> {
        let volume = words[1];
        let snapshot = &format!("{}@s", words[1]);
        let size = || format!("{}G", words[2]);
        match self {
            Self::Tidewater(cluster) => {
                let run = |args: &[&str]| tidewater(cluster, args).map(drop);
                match words[0] {
                    "create" => run(&["volume", "create", volume, "--size", &size()]),
                    "snapshot" => run(&["snapshot", "create", snapshot]),
                    "unsnapshot" => run(&["snapshot", "delete", snapshot, "--confirm", volume]),
                    "clone" => run(&["snapshot", "clone", snapshot, words[2]]),
                    _ => {
                        let id = tidewater(cluster, &["volume", "show", volume])?["id"].to_string();
                        run(&["volume", "delete", volume, "--yes"])?;
                        run(&["volume", "trash", "purge", &id, "--confirm", volume])
                    }
                }
            }
            // Images have the default features, because the object map speeds up clones.
            Self::Ceph(ceph) => match words[0] {
                "create" => ceph.rbd(&["create", "--size", &size(), volume]),
                "snapshot" => ceph.rbd(&["snap", "create", snapshot]),
                "unsnapshot" => ceph.rbd(&["snap", "rm", snapshot]),
                "clone" => ceph.rbd(&["clone", snapshot, words[2]]),
                _ => ceph.rbd(&["rm", volume]),
            },
            Self::Peer(peer) => call(peer.program, words).map(drop),
        }
    }

    /// Runs `work` on the first `bytes` of a volume.
    pub(super) fn on_device<T>(
        &mut self,
        volume: &str,
        bytes: u64,
        work: impl FnOnce(&Device) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        match self {
            Self::Tidewater(cluster) => {
                let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)])?;
                let result = work(&nbd_device(cluster, gateway, volume, bytes)?);
                check_redundancy(cluster)?;
                cluster.stop(gateway)?;
                result
            }
            Self::Ceph(ceph) => work(&ceph.image(volume, bytes)),
            Self::Peer(peer) => work(&peer.device(volume, bytes)?),
        }
    }
}

/// The first `bytes` of a gateway's export.
pub(super) fn nbd_device(
    cluster: &Cluster,
    gateway: Daemon,
    volume: &str,
    bytes: u64,
) -> anyhow::Result<Device> {
    let uri = cluster.nbd_unix_uri(gateway, volume).context("the socket's path is too long")?;
    Ok(Device {
        engine: vec!["--ioengine=nbd".to_owned(), format!("--uri={uri}")],
        variables: Vec::new(),
        bytes,
        servers: cluster.pids(),
        scratch: cluster.directory().to_path_buf(),
    })
}

impl Peer<'_> {
    /// The first `bytes` of a volume.
    pub(super) fn device(&self, volume: &str, bytes: u64) -> anyhow::Result<Device> {
        let options = call(self.program, &["fio", volume])?;
        Ok(Device {
            engine: options.split_whitespace().map(str::to_owned).collect(),
            variables: Vec::new(),
            bytes,
            servers: self.pids.clone(),
            scratch: self.scratch.to_path_buf(),
        })
    }
}

/// Calls a peer's program, and returns its output.
pub(super) fn call(program: &Path, words: &[&str]) -> anyhow::Result<String> {
    let ran = Command::new(program).args(words).output().context("cannot run --peer")?;
    ensure!(ran.status.success(), "--peer {words:?}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}

fn parse_pids(output: &str) -> Option<Vec<u32>> {
    let words = output.split_whitespace();
    let pids: Vec<_> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    (!pids.is_empty()).then_some(pids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_of_numbers_counts_as_process_ids() {
        assert_eq!(parse_pids("7 8\n9\n"), Some(vec![7, 8, 9]));
        assert_eq!(parse_pids("\n"), None);
        assert_eq!(parse_pids("expected 2 arguments"), None);
    }
}
