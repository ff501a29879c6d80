//! Settings documents: what a cluster needs besides its volumes' data, kept for the day on which it is lost.
//!
//! Each cluster has a directory of its own. A document never changes, and only its cluster's backup service deletes it.

pub(crate) mod keeper;
mod plan;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidewater_proto::rpc;

pub(crate) use self::keeper::Keeper;
pub use self::plan::{Omission, Omitted, Plan, Planned};
use crate::{Error, ErrorKind, Repository, format, repository::damaged, store::file_name};

const SETTINGS: &str = "settings";
/// Rewritten every few minutes, as a sign that the cluster is still running.
const HEARTBEAT: &str = "alive";
const FORMAT: u32 = 1;
/// A reply of the meta leader has at most 64 MiB, and is more compact than JSON.
const DOCUMENT_BYTES_MAX: u64 = 256 << 20;
const HASH_DIGITS: usize = 16;

/// A cluster's settings at one point of its log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Document {
    format: u32,
    /// How often the cluster's log had gone back before this document.
    generation: u64,
    /// The settings.
    pub settings: rpc::ClusterSettings,
}

/// A listed document. Versions sort oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    generation: u64,
    index: u64,
    /// `GENERATION-INDEX-HASH`.
    pub id: String,
    pub(crate) path: String,
    /// Unix time by the clock of the store.
    stored_ms: u64,
}

/// The documents of one cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Versions {
    /// Oldest first.
    pub all: Vec<Version>,
    /// When the cluster's backup service last wrote here, by the clock of the store.
    pub active_ms: u64,
}

impl Document {
    /// The listed volumes, settings and certificates.
    pub fn contents(&self) -> &rpc::SettingsContents {
        static EMPTY: rpc::SettingsContents = rpc::SettingsContents {
            volumes: Vec::new(),
            settings: Vec::new(),
            certificates: Vec::new(),
        };
        self.settings.contents.as_ref().unwrap_or(&EMPTY)
    }
}

impl Version {
    fn parse(path: &str, stored_ms: u64) -> Option<Self> {
        let id = file_name(path).strip_suffix(".json")?;
        let [generation, index, hash] = id.split('-').collect::<Vec<_>>()[..] else { return None };
        let (generation, index) = (generation.parse().ok()?, index.parse().ok()?);
        let is_hash = hash.len() == HASH_DIGITS && hash.bytes().all(|c| c.is_ascii_hexdigit());
        is_hash.then(|| Self {
            generation,
            index,
            id: id.to_owned(),
            path: path.to_owned(),
            stored_ms,
        })
    }
}

impl Repository {
    fn short_hash(&self, data: &[u8]) -> String {
        self.cipher.name(data).to_hex()[..HASH_DIGITS].to_owned()
    }

    pub(crate) fn settings_directory(&self, cluster: &str) -> String {
        format!("{SETTINGS}/{}", self.short_hash(cluster.as_bytes()))
    }

    /// Lists the documents of every cluster that has any.
    pub async fn settings_versions(&self) -> Result<Vec<Versions>, Error> {
        self.versions_under(SETTINGS).await
    }

    pub(crate) async fn versions_under(&self, directory: &str) -> Result<Vec<Versions>, Error> {
        let mut clusters = BTreeMap::<_, Versions>::new();
        for file in self.store.list(directory).await? {
            let Some((parent, _)) = file.path.rsplit_once('/') else { continue };
            let stored_ms = file.modified_ms.max(0).cast_unsigned();
            let versions = clusters.entry(parent.to_owned()).or_default();
            versions.active_ms = versions.active_ms.max(stored_ms);
            versions.all.extend(Version::parse(&file.path, stored_ms));
        }
        clusters.retain(|_, versions| !versions.all.is_empty());
        for versions in clusters.values_mut() {
            versions.all.sort();
        }
        Ok(clusters.into_values().collect())
    }

    /// Reads a document, and checks it against its name.
    pub async fn settings(&self, Version { id, path, .. }: &Version) -> Result<Document, Error> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let stored = self.record(path, DOCUMENT_BYTES_MAX).await?;
        let stored = stored.ok_or_else(|| damaged(path, "missing"))?;
        if !id.ends_with(&self.short_hash(&stored)) {
            return Err(damaged(path, "corrupt"));
        }
        let corrupt = |cause| damaged(path, &format!("corrupt: {cause}"));
        if serde_json::from_slice::<Header>(&stored).map_err(corrupt)?.format > FORMAT {
            let message = format!("{path} was written by a later release");
            return Err(Error::new(ErrorKind::Conflict, message).hint("upgrade this program"));
        }
        let document: Document = serde_json::from_slice(&stored).map_err(corrupt)?;
        // A copy under a later index, or in another cluster's directory, would pass for the newest document.
        if self.settings_path(&document, &stored) != *path {
            return Err(damaged(path, "not where it was written"));
        }
        Ok(document)
    }

    fn settings_path(&self, document: &Document, stored: &[u8]) -> String {
        let Document { generation, settings, .. } = document;
        let directory = self.settings_directory(&settings.cluster);
        format!("{directory}/{generation}-{}-{}.json", settings.index, self.short_hash(stored))
    }

    async fn put_settings(&self, document: &Document) -> Result<(), Error> {
        let stored = format::json(document);
        self.put_record(&self.settings_path(document, &stored), stored).await
    }
}
