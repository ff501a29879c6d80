//! The saved progress of `tidewater join`. It is written before each step that depends on it, so that an
//! interrupted join can be resumed.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tidewater_base::failure::Failure;

use super::{
    files::{self, PRIVATE},
    token::{Token, new_secret},
};

/// What the cluster's first reply says about this machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Admission {
    pub(super) cluster: String,
    pub(super) endpoints: Vec<String>,
    /// 0 if the machine runs no meta node.
    pub(super) meta_id: u64,
    /// This machine's address on the route to the meta leader.
    pub(super) address: IpAddr,
}

/// The file `join-ID.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Progress {
    #[serde(skip)]
    path: PathBuf,
    /// Distinguishes this machine from any other holder of the token.
    pub(super) claim: Vec<u8>,
    /// Set once the TLS directory is complete.
    pub(super) admission: Option<Admission>,
    pub(super) finished: bool,
}

impl Progress {
    pub(super) fn load(directory: &Path, token: &Token) -> Result<Self, Failure> {
        let path = directory.join(format!("join-{}.json", token.id()));
        let Some(text) = files::read(&path)? else {
            return Ok(Self { path, claim: new_secret(), admission: None, finished: false });
        };
        let stored: Self =
            serde_json::from_str(&text).map_err(|error| files::failed("read", &path, error))?;
        Ok(Self { path, ..stored })
    }

    pub(super) fn store(&self) -> Result<(), Failure> {
        let text = serde_json::to_string(self).expect("plain fields serialize");
        files::write(&self.path, &text, PRIVATE, None)
    }
}
