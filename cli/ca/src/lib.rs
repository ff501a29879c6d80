//! A certificate authority in a directory. It issues and revokes certificates without contacting the cluster.

mod authority;
mod chain;
mod serial;
mod signer;

use serde::Serialize;

pub use authority::{Authority, Delegation, Draft, Selection, read_lists};
pub use serial::parse as parse_serial;

/// A certificate, as printed.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// Name of the holder.
    pub name: String,
    /// A role, `ca` or `unknown`.
    pub role: &'static str,
    /// Volumes granted to a program. A read-only grant ends in ` (read-only)`.
    pub volumes: Vec<String>,
    /// Other programs for which a program may act.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<String>,
    /// In hexadecimal.
    pub serial: String,
    /// The line of renewals, or empty if it is unknown.
    #[serde(skip)]
    pub line: String,
    /// In RFC 3339; empty if the CA has no record of the certificate.
    pub expires: String,
    /// `valid`, `replaced`, `expired` or `revoked`.
    pub state: &'static str,
    /// After `cert revoke`, whether the cluster has the new list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<bool>,
}
