//! Stores the key slots of all encrypted volumes, and reports them to restored or rebuilt metadata.
//!
//! A slot is useless without its key file or passphrase, but a volume is unreadable without its slots.

use std::{
    collections::BTreeMap,
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tidewater_proto::rpc;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::environment::Control;
use crate::store::identity::replace_file;

const FILE: &str = "key-slots.json";
/// The least time between two rewrites of the file, and between attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// A volume's slots take up to 32 KiB.
const VOLUMES_PER_REPORT: usize = 64;

/// The key slots of each encrypted volume, by volume id.
type Rows = BTreeMap<u64, rpc::VolumeKeys>;

#[derive(Serialize, Deserialize)]
struct Stored {
    volumes: Rows,
    checksum: u64,
}

fn checksum(rows: &Rows) -> u64 {
    xxh3_64(&serde_json::to_vec(rows).expect("the rows are serialisable"))
}

/// Returns the rows, and whether the file is intact, if the file exists. A damaged file has no rows.
fn read(directory: &Path) -> (Rows, Option<bool>) {
    let path = directory.join(FILE);
    let stored = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return (Rows::new(), None),
        bytes => bytes.ok().and_then(|bytes| serde_json::from_slice::<Stored>(&bytes).ok()),
    };
    match stored {
        Some(stored) if stored.checksum == checksum(&stored.volumes) => {
            (stored.volumes, Some(true))
        }
        _ => {
            tracing::warn!(path = %path.display(), "the key slots are unreadable or corrupt");
            (Rows::new(), Some(false))
        }
    }
}

/// The server's copy of the slots.
#[derive(Default)]
pub(super) struct KeyStore {
    directory: PathBuf,
    /// The cluster's version of the slots, from the last heartbeat reply.
    version: watch::Sender<u64>,
}

impl KeyStore {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_path_buf(), version: watch::Sender::new(0) }
    }

    pub(super) fn observe(&self, version: u64) {
        self.version.send_if_modified(|known| std::mem::replace(known, version) != version);
    }

    /// Updates the file whenever the version changes. Never returns.
    pub(super) async fn follow(&self, control: &dyn Control) {
        let mut versions = self.version.subscribe();
        let mut stored = 0;
        let mut has_failed = false;
        let differs = |version: u64, stored: u64| version != 0 && version != stored;
        while let Ok(version) = versions.wait_for(|&v| differs(v, stored)).await.map(|v| *v) {
            match self.update(control).await {
                Ok(()) => (stored, has_failed) = (version, false),
                Err(_) if has_failed => {}
                Err(error) => {
                    has_failed = true;
                    tracing::warn!(error, "cannot store the volumes' key slots; retrying");
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn load(&self) -> (Rows, Option<bool>) {
        let directory = self.directory.clone();
        spawn_blocking(move || read(&directory)).await.unwrap_or((Rows::new(), Some(false)))
    }

    async fn update(&self, control: &dyn Control) -> Result<(), Box<dyn Error>> {
        let mut volumes = self.load().await.0;
        let mut is_changed = false;
        loop {
            let generations = volumes.iter().map(|(&id, row)| (id, row.generation)).collect();
            let reply = control.sync_keys(rpc::SyncKeysRequest { generations }).await?;
            if reply.changed.is_empty() && reply.purged.is_empty() {
                break;
            }
            is_changed = true;
            for id in &reply.purged {
                volumes.remove(id);
            }
            volumes.extend(reply.changed.into_iter().map(|row| (row.volume, row)));
        }
        if is_changed {
            let directory = self.directory.clone();
            let write = move || {
                replace_file(&directory, FILE, &Stored { checksum: checksum(&volumes), volumes })
            };
            spawn_blocking(write).await??;
        }
        Ok(())
    }

    /// The requests that report the stored slots. They must precede the last request of the server's report.
    pub(super) async fn reports(&self, server: u64, run: u64) -> Vec<rpc::ReportCopiesRequest> {
        let (rows, keys_intact) = self.load().await;
        let rows: Vec<_> = rows.into_values().collect();
        let report = |keys: &[rpc::VolumeKeys]| rpc::ReportCopiesRequest {
            server,
            run,
            keys: keys.to_vec(),
            ..rpc::ReportCopiesRequest::default()
        };
        // The verdict follows the slots, so that a partial report does not count as intact.
        let verdict =
            keys_intact.is_some().then(|| rpc::ReportCopiesRequest { keys_intact, ..report(&[]) });
        rows.chunks(VOLUMES_PER_REPORT).map(report).chain(verdict).collect()
    }
}
