#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Placeholder for the failover rows and commands. Table tags 50 to 59 are reserved for them.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    placeholder: Single => () = 50,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {}
