//! The volume and snapshot operations of each store under test.

use std::{path::Path, process::Command};

use anyhow::{Context as _, ensure};
use tidewater_launcher::{Cluster, ExportSpec};

use crate::{compare::Ceph, features::tidewater, fio::Device, health::check_redundancy};

pub(super) enum Store<'a> {
    Tidewater(Box<Cluster>),
    Ceph(Box<Ceph>),
    Peer { program: &'a Path, scratch: &'a Path },
}

impl Store<'_> {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Tidewater(_) => "Tidewater",
            Self::Ceph(_) => "Ceph",
            Self::Peer { .. } => "peer",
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
            Self::Peer { program, .. } => call(program, words).map(drop),
        }
    }

    /// Runs `work` on the first `bytes` of a volume.
    pub(super) fn on_device<T>(
        &mut self,
        volume: &str,
        bytes: u64,
        work: impl FnOnce(&Device) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let device = |engine, scratch: &Path| Device {
            engine,
            variables: Vec::new(),
            bytes,
            servers: Vec::new(),
            scratch: scratch.to_path_buf(),
        };
        match self {
            Self::Tidewater(cluster) => {
                let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)])?;
                let uri = cluster.nbd_unix_uri(gateway, volume);
                let uri = uri.context("the socket's path is too long")?;
                let engine = vec!["--ioengine=nbd".to_owned(), format!("--uri={uri}")];
                let servers = cluster.pids();
                let result = work(&Device { servers, ..device(engine, cluster.directory()) });
                check_redundancy(cluster)?;
                cluster.stop(gateway)?;
                // The next run must not pay for this one's writes.
                cluster.destage()?;
                result
            }
            Self::Ceph(ceph) => work(&ceph.image(volume, bytes)),
            Self::Peer { program, scratch } => {
                let options = call(program, &["fio", volume])?;
                work(&device(options.split_whitespace().map(str::to_owned).collect(), scratch))
            }
        }
    }
}

fn call(program: &Path, words: &[&str]) -> anyhow::Result<String> {
    let ran = Command::new(program).args(words).output().context("cannot run --peer")?;
    ensure!(ran.status.success(), "--peer {words:?}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}
