#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Placeholder for the tiering rows and commands. Table tags 40 to 49 are reserved for them.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    placeholder: Single => () = 40,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {}
