//! The saved progress of a set-up or a join. It is written before each step that depends on it, so that an
//! interrupted command can be resumed.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tidewater_base::failure::Failure;

use super::{
    files::{self, PRIVATE},
    settings::configured_host_name,
    token::new_secret,
};

/// This machine's place in the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Admission {
    /// Empty until a set-up has initialised the cluster.
    pub(super) cluster: String,
    pub(super) endpoints: Vec<String>,
    /// 0 if the machine runs no meta node.
    pub(super) meta_id: u64,
    /// This machine's address on the route to the meta leader.
    pub(super) address: IpAddr,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    pub(super) is_witness: bool,
    /// Whether the cluster was set up with `--expose-metrics`.
    #[serde(default)]
    pub(super) exposes_metrics: bool,
}

/// The file `setup.json` or `join-ID.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Progress {
    #[serde(skip)]
    path: PathBuf,
    /// Distinguishes this machine from any other holder of the token.
    pub(super) claim: Vec<u8>,
    /// A join sets it once the TLS directory is complete, and a set-up before it creates any file.
    pub(super) admission: Option<Admission>,
    pub(super) finished: bool,
    /// Set while `join --address` changes the host's address.
    #[serde(default)]
    pub(super) is_moving: bool,
    /// The `--ca` of a set-up.
    pub(super) ca: Option<PathBuf>,
    /// The `--console-listen` of a set-up.
    pub(super) console: Option<SocketAddr>,
}

impl Progress {
    pub(super) fn load(directory: &Path, stem: &str) -> Result<Self, Failure> {
        let path = directory.join(format!("{stem}.json"));
        let Some(text) = files::read(&path)? else {
            return Ok(Self { path, claim: new_secret(), ..Self::default() });
        };
        let stored: Self =
            serde_json::from_str(&text).map_err(|error| files::failed("read", &path, error))?;
        Ok(Self { path, ..stored })
    }

    /// The finished set-ups and joins in a configuration directory.
    pub(super) fn finished(directory: &Path) -> Vec<(Self, Admission)> {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let loaded = names.filter_map(|name| {
            let stem = name
                .strip_suffix(".json")
                .filter(|stem| *stem == "setup" || stem.starts_with("join-"))?;
            let progress = Self::load(directory, stem).ok().filter(|progress| progress.finished)?;
            let admission = progress.admission.clone()?;
            Some((progress, admission))
        });
        loaded.collect()
    }

    /// The finished command that has made this machine a host of a cluster.
    pub(super) fn of_server(directory: &Path) -> Option<(Self, Admission)> {
        let host = configured_host_name(directory);
        let finished = Self::finished(directory).into_iter();
        let servers =
            finished.filter(|(_, found)| found.meta_id != 0 || host.as_ref() == Some(&found.name));
        servers.max_by_key(|(_, found)| found.meta_id)
    }

    pub(super) fn store(&self) -> Result<(), Failure> {
        let text = serde_json::to_string(self).expect("plain fields serialize");
        files::write(&self.path, &text, PRIVATE, None)
    }
}
