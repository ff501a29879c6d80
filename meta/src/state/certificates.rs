#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The public records of the cluster's issuer. They hold no private key, so backups and witnesses may have them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidewater_proto::tls::{
    Identity, Role,
    pki::{Line, Terms},
};

use super::table::{Single, tables};

tables! {
    /// The issuer's certificate, followed by the CAs above it, in PEM.
    issuer: Single => String = 116,
    lines: String => LineRow = 117,
    /// The entries that the issuer's next revocation list adds.
    next_list: Single => ListOrder = 118,
}

/// How long an expired certificate stays listed.
const LISTED_SECONDS: i64 = 30 * 24 * 60 * 60;

/// The contents of the latest certificate of a line of renewals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LineRow {
    pub(crate) name: String,
    pub(crate) uris: Vec<String>,
    pub(crate) hosts: Vec<String>,
    pub(crate) public_key: Vec<u8>,
    pub(crate) serial: Vec<u8>,
    pub(crate) from_seconds: i64,
    pub(crate) until_seconds: i64,
    /// The servers that have presented a certificate of the line, such as `s1` and `m1`.
    pub(crate) users: BTreeSet<String>,
}

impl LineRow {
    /// A server's row stays listed, because its host's other certificates are revoked through it.
    pub(crate) fn is_listed(&self, now_seconds: i64) -> bool {
        self.until_seconds >= now_seconds - LISTED_SECONDS || !self.users.is_empty()
    }

    pub(crate) fn role(&self) -> Option<Role> {
        let uris = self.uris.iter().map(String::as_str);
        Identity::from_uris(&self.name, uris).ok().map(|identity| identity.role)
    }

    /// The line of the server certificate with which this one is revoked.
    pub(crate) fn host(&self) -> Option<Line> {
        Terms::from_uris(&self.uris).host
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListOrder {
    pub(crate) number: u64,
    pub(crate) serials: BTreeSet<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    SetIssuer {
        name: String,
        chain: String,
    },
    /// Replaces the row of a line, but keeps its users.
    Record {
        line: String,
        row: Box<LineRow>,
    },
    OrderList(ListOrder),
}

impl Tables {
    pub(crate) fn has_issuer(&self) -> bool {
        self.issuer.contains(&Single)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = (Line, &LineRow)> {
        self.lines.iter().filter_map(|(line, row)| Some((Line::parse(line)?, row)))
    }
}
