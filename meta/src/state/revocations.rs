#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The published certificate revocation lists.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    published: Single => Published = 115,
}

/// Every published list. The leader verifies and merges lists before it proposes them, so `apply` parses nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Published {
    /// The lists and the certificates of their issuers.
    pub(crate) pem: String,
    /// Identifies `pem`. Never 0.
    pub(crate) hash: u64,
    /// The number of certificates that the lists name.
    pub(crate) revoked: u32,
}

/// Replaces the published lists, unless they have changed since the leader merged them into `lists`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Publish {
    pub(crate) expected_hash: u64,
    pub(crate) lists: Published,
}

impl Tables {
    /// Identifies the published lists, or is 0 if there are none.
    pub(crate) fn hash(&self) -> u64 {
        self.published.get(&Single).map_or(0, |lists| lists.hash)
    }

    pub(crate) fn pem(&self) -> &str {
        self.published.get(&Single).map_or("", |lists| lists.pem.as_str())
    }
}
