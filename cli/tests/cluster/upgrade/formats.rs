//! The formats in each archive. Together, the archives must contain every released format.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::Value;
use tidewater_chunkserver::store::catalog::{
    Catalog as _, RocksCatalog,
    rows::{MARKER_KEY, Marker},
};
use tidewater_proto::feature_level;

use crate::markdown::files;

struct Archive {
    commit: &'static str,
    chunkserver: u32,
    repositories: &'static [u64],
    manifests: &'static [u64],
}

/// The archive of each feature level from 0.
const ARCHIVES: [Archive; 6] = [
    Archive { commit: "a992f4f", chunkserver: 5, repositories: &[], manifests: &[] },
    Archive { commit: "5b81c25", chunkserver: 6, repositories: &[1], manifests: &[1] },
    Archive { commit: "ace16241", chunkserver: 7, repositories: &[1], manifests: &[1] },
    Archive { commit: "3f1e868b", chunkserver: 7, repositories: &[1, 2], manifests: &[1] },
    Archive { commit: "ed793d38", chunkserver: 8, repositories: &[1], manifests: &[1, 2] },
    Archive { commit: "ad77266c", chunkserver: 9, repositories: &[1], manifests: &[1, 2] },
];

const _: () = assert!(
    ARCHIVES.len() >= feature_level::SUPPORTED as usize,
    "archive a cluster of the last release before adding a feature level"
);

pub(super) fn directory_version(server: &Path) -> u32 {
    let catalog = RocksCatalog::open_read_only(&server.join("catalog")).unwrap();
    Marker::decode(&catalog.get(MARKER_KEY).unwrap().expect("a marker row")).unwrap().version
}

/// Returns `None` for an encrypted file.
fn json_format(path: &Path) -> Option<u64> {
    serde_json::from_slice::<Value>(&fs::read(path).unwrap()).ok()?["format"].as_u64()
}

/// Checks the formats of an unpacked archive. Must run before the servers start, because they convert their directories.
pub(super) fn assert_released(commit: &str, directory: &Path) {
    let archive =
        ARCHIVES.iter().find(|archive| archive.commit == commit).expect("a listed archive");
    assert_eq!(directory_version(&directory.join("chunkserver-1")), archive.chunkserver);

    let mut repositories = BTreeSet::new();
    let mut manifests = BTreeSet::new();
    for path in files(directory, "json") {
        if path.ends_with("repository.json") {
            repositories.extend(json_format(&path));
        } else if path.parent().unwrap().ends_with("backups") {
            manifests.extend(json_format(&path));
        }
    }
    assert!(repositories.iter().eq(archive.repositories), "{repositories:?}");
    assert!(manifests.iter().eq(archive.manifests), "{manifests:?}");
}
