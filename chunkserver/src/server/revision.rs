//! Remembers how far the metadata has advanced, so that meta nodes from before a restore cannot command this server.
//!
//! Such nodes have the same cluster id, and would retire replicas that the restored cluster uses. A restore raises the
//! revision by far more than [`REVISION_LAG_MAX`], so they recognise the gap and refuse to serve.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tidewater_proto::lineage::REVISION_LAG_MAX;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::store::identity::replace_file;

const FILE: &str = "revision.json";
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Stored {
    revision: u64,
    /// A corrupt revision could make every meta node refuse the server.
    checksum: u64,
}

fn checksum(revision: u64) -> u64 {
    xxh3_64(&revision.to_le_bytes())
}

/// A missing or corrupt file reads as 0, and the next heartbeat replaces it.
fn read(directory: &Path) -> u64 {
    let bytes = fs::read(directory.join(FILE)).unwrap_or_default();
    let stored = serde_json::from_slice::<Stored>(&bytes).ok();
    stored.filter(|s| s.checksum == checksum(s.revision)).map_or(0, |s| s.revision)
}

/// A revision that the metadata has reached. It advances in large steps, so the file is rarely written.
#[derive(Default)]
pub(super) struct KnownRevision {
    directory: PathBuf,
    /// The file's value at start-up.
    loaded: u64,
    revision: watch::Sender<u64>,
}

impl KnownRevision {
    pub(super) fn load(directory: &Path) -> Self {
        let loaded = read(directory);
        Self { directory: directory.to_path_buf(), loaded, revision: watch::Sender::new(loaded) }
    }

    pub(super) fn get(&self) -> u64 {
        *self.revision.borrow()
    }

    pub(super) fn observe(&self, revision: u64) {
        if revision.saturating_sub(self.get()) > REVISION_LAG_MAX {
            self.revision.send_replace(revision);
        }
    }

    /// Stores each new value, without delaying heartbeats on a slow disk. Never returns.
    pub(super) async fn persist(&self) {
        let mut revisions = self.revision.subscribe();
        let mut stored = self.loaded;
        while let Ok(revision) = revisions.wait_for(|&known| known != stored).await.map(|r| *r) {
            match self.write(revision).await {
                Ok(()) => stored = revision,
                Err(error) => {
                    tracing::warn!(%error, "cannot store the metadata's revision; retrying");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn write(&self, revision: u64) -> io::Result<()> {
        let directory = self.directory.clone();
        let stored = Stored { revision, checksum: checksum(revision) };
        let written = spawn_blocking(move || replace_file(&directory, FILE, &stored)).await?;
        written.map_err(io::Error::other)
    }
}
